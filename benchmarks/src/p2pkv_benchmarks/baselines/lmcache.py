"""Baseline: LMCache's peer-to-peer sharing over NIXL. One LMCache server uses another as its P2P adapter.

The servers are connected as LMCache's coordinator would connect them, but no coordinator runs. The timed operation is a
prefetch into the reader's memory, including the lookup at the peer: the work needed before an engine can copy the
blocks. The reader drops the blocks after each get.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from p2pkv_benchmarks.baselines.child import (
    GET_TIMEOUT_S,
    BaselineWorkload,
    HostBuffer,
    block,
    free_port,
    load,
    main,
    serve,
)
from p2pkv_benchmarks.baselines.pair import Baseline
from p2pkv_benchmarks.harness.child import answer, requests
from p2pkv_benchmarks.harness.raw_nixl import NETWORK

BASELINE: Final = Baseline(
    "lmcache",
    "lmcache",
    "nixl",
    "Install LMCache and NIXL alongside p2pkv or in P2PKV_VLLM_PYTHON's environment; `make bench-rivals` does this.",
    env=NETWORK | {"LMCACHE_LOG_LEVEL": "ERROR", "LMCACHE_TRACK_USAGE": "false", "DO_NOT_TRACK": "1"},
    engine=True,
    busy_waits=True,
)
SERVER: Final = "lmcache.v1.multiprocess.server"
PARTS: Final = "lmcache.v1.distributed"
SPARE_BYTES: Final = 16 << 20


class LmcacheServer:
    """An LMCache server with capacity for ``blocks`` blocks, readable by its peers."""

    def __init__(self, host: str, block_bytes: int, blocks: int) -> None:
        self.api, config, torch = load(f"{PARTS}.api"), load(f"{PARTS}.config"), load("torch")
        self.layout = self.api.MemoryLayoutDesc([torch.Size([block_bytes])], [torch.uint8])
        memory = config.L1MemoryManagerConfig(blocks * block_bytes + SPARE_BYTES, use_lazy=False, shm_name="")
        port = free_port(host)
        self._running = load(SERVER).run_cache_server(
            load("lmcache.v1.multiprocess.config").MPServerConfig(host=host, port=port),
            config.StorageManagerConfig(config.L1ManagerConfig(memory), config.EvictionConfig("noop")),
            load("lmcache.v1.mp_observability.config").ObservabilityConfig(enabled=False),
            return_engine=True,
            start_prometheus_http_server=False,
        )
        self.storage = self._running[1].storage_manager
        in_memory = self.api.MemoryTags(self.api.MemorySegment.DRAM, self.api.MemoryResidency.LOCAL)
        channel = f"{host}:{free_port(host)}"
        load(f"{PARTS}.transfer_channel").initialize_transfer_channel_context(
            "nixl", self.storage.get_l1_manager_by_tags(in_memory).get_l1_memory_desc(), channel, channel
        )
        self.addresses = f"tcp://{host}:{port} {channel}"

    def key(self, number: int) -> Any:
        """Return the key of block ``number``."""
        return self.api.ObjectKey(number.to_bytes(8, "big"), "bench", 0)


def bytes_of(stored: Any) -> memoryview:
    """Return a view of the bytes of an LMCache memory object."""
    return memoryview(stored.tensor.numpy())


def holder(host: str, shape: BaselineWorkload) -> None:
    """Run the holder process: store the blocks in LMCache, then serve them until standard input closes."""
    server = LmcacheServer(host, shape.block_bytes, shape.ring_blocks)
    keys = [server.key(number) for number in range(shape.ring_blocks)]
    reserved = server.storage.reserve_write(keys, server.layout)
    for number, key in enumerate(keys):
        bytes_of(reserved[key])[:] = block(shape.block_bytes, number)
    server.storage.finish_write(keys, load(f"{PARTS}.storage_manager").l1_owners_of(reserved))
    answer(server.addresses)
    for _ in requests():
        pass


def reader(host: str, shape: BaselineWorkload, addresses: str) -> None:
    """Run the reader process, which prefetches blocks from the holder."""
    size = shape.block_bytes
    server, memory = LmcacheServer(host, size, 3 * shape.batch), HostBuffer(shape.batch * size)  # half may be in flight
    storage, api = server.storage, server.api
    storage.add_l2_adapter(load(f"{PARTS}.l2_adapters.p2p_l2_adapter").P2PL2AdapterConfig(*addresses.split()))

    def read(numbers: Sequence[int]) -> bool:
        keys = list(map(server.key, numbers))
        handle = storage.submit_prefetch_task(api.PrefetchTaskSpec([api.GroupedObjectKeys(keys, 0, server.layout)]))
        finished = storage.wait_prefetch_status(handle, GET_TIMEOUT_S)
        return bool(finished and storage.query_prefetch_status(handle).l2_hit_count == len(keys))

    def copy_out(numbers: Sequence[int]) -> None:
        keys, found = storage.unsafe_read(list(map(server.key, numbers)))
        for i, stored in enumerate(found):
            memory.view[i * size : (i + 1) * size] = bytes_of(stored)
        storage.finish_read_prefetched(keys)
        storage.clear()

    serve(shape, memory, read, copy_out)


if __name__ == "__main__":
    main(SERVER, holder, reader)
