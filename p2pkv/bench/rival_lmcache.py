"""LMCache's peer-to-peer sharing over NIXL: two of its servers, one with the other as its P2P adapter.

They are connected as its coordinator would connect them, but none runs. Timed is a prefetch into the reader's own
memory, with the look-up at the peer: what has to be done before an engine can copy. Then the blocks are dropped there.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from p2pkv.bench.child import answer, requests
from p2pkv.bench.raw_nixl import NETWORK
from p2pkv.bench.rival_child import GET_S, Memory, Shape, block, free_port, load, main, serve
from p2pkv.bench.rival_pair import Rival

RIVAL: Final = Rival(
    "lmcache",
    "lmcache",
    "nixl",
    "It needs LMCache and NIXL beside p2pkv, or where P2PKV_VLLM_PYTHON says: `make bench-rivals` sees to that.",
    env=NETWORK | {"LMCACHE_LOG_LEVEL": "ERROR", "LMCACHE_TRACK_USAGE": "false", "DO_NOT_TRACK": "1"},
    engine=True,
    spins=True,
)
SERVER: Final = "lmcache.v1.multiprocess.server"
PARTS: Final = "lmcache.v1.distributed"
SPARE_BYTES: Final = 16 << 20


class Server:
    """A server with room for so many blocks, which others can read."""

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
        """The name of a block."""
        return self.api.ObjectKey(number.to_bytes(8, "big"), "bench", 0)


def bytes_of(stored: Any) -> memoryview:
    """Of one of its memory objects."""
    return memoryview(stored.tensor.numpy())


def holder(host: str, shape: Shape) -> None:
    """Store the ring, and stay."""
    server = Server(host, shape.block_bytes, shape.ring_blocks)
    keys = [server.key(number) for number in range(shape.ring_blocks)]
    reserved = server.storage.reserve_write(keys, server.layout)
    for number, key in enumerate(keys):
        bytes_of(reserved[key])[:] = block(shape.block_bytes, number)
    server.storage.finish_write(keys, load(f"{PARTS}.storage_manager").l1_owners_of(reserved))
    answer(server.addresses)
    for _ in requests():
        pass


def reader(host: str, shape: Shape, addresses: str) -> None:
    """Have blocks of the ring prefetched."""
    size = shape.block_bytes
    server, memory = Server(host, size, 3 * shape.batch), Memory(shape.batch * size)  # half may be in flight
    storage, api = server.storage, server.api
    storage.add_l2_adapter(load(f"{PARTS}.l2_adapters.p2p_l2_adapter").P2PL2AdapterConfig(*addresses.split()))

    def read(numbers: Sequence[int]) -> bool:
        keys = list(map(server.key, numbers))
        handle = storage.submit_prefetch_task(api.PrefetchTaskSpec([api.GroupedObjectKeys(keys, 0, server.layout)]))
        ended = storage.wait_prefetch_status(handle, GET_S)
        return bool(ended and storage.query_prefetch_status(handle).l2_hit_count == len(keys))

    def hand_over(numbers: Sequence[int]) -> None:
        keys, found = storage.unsafe_read(list(map(server.key, numbers)))
        for i, stored in enumerate(found):
            memory.view[i * size : (i + 1) * size] = bytes_of(stored)
        storage.finish_read_prefetched(keys)
        storage.clear()

    serve(shape, memory, read, hand_over)


if __name__ == "__main__":
    main(SERVER, holder, reader)
