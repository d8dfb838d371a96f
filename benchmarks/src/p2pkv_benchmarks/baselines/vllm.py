"""Benchmark baseline for vLLM's built-in ``p2p`` offloading tier over NIXL.

Two of vLLM's tier managers run over plain host memory, without an engine. One manager serves blocks, and the other
reads them. The benchmark drives both managers as vLLM's scheduler would, but with almost no pause between steps. On the
serving side, a fixed table of blocks replaces vLLM's host memory tier.

Each request names its source peer, as requests from llm-d's router do. The timed interval covers the lookup at the
source peer and the transfer of the blocks.
"""

from __future__ import annotations

import itertools
import select
import sys
import time
from collections.abc import Collection, Sequence
from types import SimpleNamespace
from typing import Any, Final

from p2pkv_benchmarks.baselines.child import (
    POLL_INTERVAL_S,
    BaselineWorkload,
    HostBuffer,
    block,
    free_port,
    load,
    main,
    poll_until,
    serve,
)
from p2pkv_benchmarks.baselines.pair import Baseline
from p2pkv_benchmarks.harness.child import answer
from p2pkv_benchmarks.harness.raw_nixl import NETWORK

BASELINE: Final = Baseline(
    "vllm",
    "vllm",
    "nixl",
    "Install vLLM and NIXL alongside p2pkv or in P2PKV_VLLM_PYTHON's environment; `make bench-rivals` does this.",
    env=NETWORK | {"VLLM_LOGGING_LEVEL": "ERROR", "VLLM_LOGGING_STREAM": "ext://sys.stderr"},
    engine=True,
    busy_waits=True,
)
MANAGER: Final = "vllm.v1.kv_offload.tiering.p2p.manager"


class VllmP2pTier:
    """Runs vLLM's ``p2p`` offloading tier on a plain host buffer, with block N stored in slot N of the buffer.

    This class also stands in for vLLM's host memory tier, which the ``p2p`` tier calls to serve blocks to peers.
    """

    def __init__(self, host: str, block_bytes: int, blocks: int) -> None:
        self.base, self._tiering = load("vllm.v1.kv_offload.base"), load("vllm.v1.kv_offload.tiering.base")
        self.memory, self.port = HostBuffer(blocks * block_bytes), free_port(host)
        self._jobs = itertools.count()
        view = self.memory.view.cast("B", (blocks, block_bytes))
        self.manager = load(MANAGER).P2PSecondaryTierManager(engine_spec(), view, host=host, port=self.port)

    def step(self) -> list[Any]:
        """Do the tier's work for one scheduler step, and return the finished jobs."""
        self.manager.on_schedule_end(self.base.ScheduleEndContext((), ()))
        finished = list(self.manager.get_finished_jobs())
        self.manager.serve_external_requests(self)
        return finished

    def job(self, keys: Collection[bytes], slots: Sequence[int], request: Any, *, promotion: bool) -> Any:
        """Create a transfer job for the given blocks and slots."""
        return self._tiering.TransferJob(next(self._jobs), keys, load("numpy").array(slots), promotion, request)

    def on_new_request(self, request: Any) -> Any:
        """Return an empty offloading context for a new request. vLLM's ``p2p`` offloading tier calls this stub in place
        of the host memory tier.
        """
        return self.base.RequestOffloadingContext()

    def lookup(self, key: bytes, request: Any) -> Any:
        """Report every block as a cache hit. vLLM's ``p2p`` offloading tier calls this stub in place of the host memory
        tier.
        """
        return self.base.LookupResult.HIT

    def create_store_job(self, keys: Collection[bytes], request: Any) -> Any:
        """Create a transfer job that sends the given blocks from their fixed slots in the host buffer. vLLM's ``p2p``
        offloading tier calls this stub in place of the host memory tier.
        """
        return self.job(keys, [int.from_bytes(key, "big") for key in keys], request, promotion=False)

    def on_request_finished(self, request: Any) -> None:
        """Do nothing when a request finishes, because this stand-in for vLLM's host memory tier keeps no per-request
        state.
        """


def engine_spec() -> SimpleNamespace:
    """Build the minimal engine spec that vLLM's tier reads to check whether a peer is compatible."""
    sizes = dict.fromkeys(("tp_size", "pp_size", "pcp_size", "dcp_size"), 1)
    config = SimpleNamespace(
        parallel=SimpleNamespace(rank=0, data_parallel_index=0, is_parallelism_agnostic=True, **sizes),
        model=SimpleNamespace(name="bench", dtype="float16"),
        cache=SimpleNamespace(tokens_per_hash=256),
        groups=[],
        canonical_layout=False,
        replicated_layout=False,
    )
    return SimpleNamespace(config=config, blocks_per_chunk=1)


def holder(host: str, shape: BaselineWorkload) -> None:
    """Run the process that holds the benchmark's blocks. Fill vLLM's ``p2p`` offloading tier, then serve the blocks
    until standard input closes.
    """
    size = shape.block_bytes
    tier = VllmP2pTier(host, size, shape.ring_blocks)
    for number in range(shape.ring_blocks):
        tier.memory.view[number * size : (number + 1) * size] = block(size, number)
    answer(f"{host} {tier.port}")
    while not select.select([sys.stdin], [], [], 10 * POLL_INTERVAL_S)[0]:
        tier.step()


def reader(host: str, shape: BaselineWorkload, source: str) -> None:
    """Run the reader process of the vLLM baseline. Each timed read is one vLLM request that loads blocks from the
    process that holds them.
    """
    tier = VllmP2pTier(host, shape.block_bytes, shape.batch)
    manager, results = tier.manager, tier.base.LookupResult
    remote_host, remote_port = source.split()

    def read(numbers: Sequence[int]) -> bool:
        name = str(time.monotonic_ns())
        hint = {"remote_host": remote_host, "remote_port": int(remote_port), "kv_request_id": name}
        request = tier.base.ReqContext(name, {"remote_kv_source": hint})
        keys = [number.to_bytes(8, "big") for number in numbers]

        def looked_up() -> set[Any]:
            tier.step()
            found = {manager.lookup(key, request) for key in keys}
            return set() if results.RETRY in found else found

        manager.on_new_request(request)
        try:
            if poll_until(looked_up) != {results.HIT}:
                return False
            manager.submit_load(tier.job(keys, range(len(keys)), request, promotion=True))
            return all(result.success for result in poll_until(tier.step))
        finally:
            manager.on_request_finished(request)

    serve(shape, tier.memory, read)


if __name__ == "__main__":
    main(MANAGER, holder, reader)
