"""vLLM's own ``p2p`` tier over NIXL: two of its managers, each over memory like an engine's host tier.

No engine runs. Both are stepped as a scheduler steps them, but with next to no pause, and the holder's host tier is a
table. The request names its source, as llm-d's router does. Timed are the look-up at that source and the load.
"""

from __future__ import annotations

import itertools
import select
import sys
import time
from collections.abc import Collection, Sequence
from types import SimpleNamespace
from typing import Any, Final

from p2pkv.bench.child import answer
from p2pkv.bench.raw_nixl import NETWORK
from p2pkv.bench.rival_child import LOOK_S, Memory, Shape, block, free_port, load, main, serve, until
from p2pkv.bench.rival_pair import Rival

RIVAL: Final = Rival(
    "vllm",
    "vllm",
    "nixl",
    "It needs vLLM and NIXL beside p2pkv, or where P2PKV_VLLM_PYTHON says: `make bench-rivals` sees to that.",
    env=NETWORK | {"VLLM_LOGGING_LEVEL": "ERROR", "VLLM_LOGGING_STREAM": "ext://sys.stderr"},
    engine=True,
    spins=True,
)
MANAGER: Final = "vllm.v1.kv_offload.tiering.p2p.manager"


class Tier:
    """The tier over so many blocks of memory. It is its own parent, which has every block in the slot of its number."""

    def __init__(self, host: str, block_bytes: int, blocks: int) -> None:
        self.base, self._tiering = load("vllm.v1.kv_offload.base"), load("vllm.v1.kv_offload.tiering.base")
        self.memory, self.port = Memory(blocks * block_bytes), free_port(host)
        self._jobs = itertools.count()
        view = self.memory.view.cast("B", (blocks, block_bytes))
        self.manager = load(MANAGER).P2PSecondaryTierManager(spec_of_an_engine(), view, host=host, port=self.port)

    def step(self) -> list[Any]:
        """What a scheduler does once a step; returns the jobs that have ended."""
        self.manager.on_schedule_end(self.base.ScheduleEndContext((), ()))
        ended = list(self.manager.get_finished_jobs())
        self.manager.serve_external_requests(self)
        return ended

    def job(self, keys: Collection[bytes], slots: Sequence[int], request: Any, *, promotion: bool) -> Any:
        """A transfer of these blocks."""
        return self._tiering.TransferJob(next(self._jobs), keys, load("numpy").array(slots), promotion, request)

    def on_new_request(self, request: Any) -> Any:
        """Of a parent."""
        return self.base.RequestOffloadingContext()

    def lookup(self, key: bytes, request: Any) -> Any:
        """Of a parent."""
        return self.base.LookupResult.HIT

    def create_store_job(self, keys: Collection[bytes], request: Any) -> Any:
        """Of a parent."""
        return self.job(keys, [int.from_bytes(key, "big") for key in keys], request, promotion=False)

    def on_request_finished(self, request: Any) -> None:
        """Of a parent."""


def spec_of_an_engine() -> SimpleNamespace:
    """What the tier reads of an engine's, to tell whether a peer's is the same."""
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


def holder(host: str, shape: Shape) -> None:
    """Hold the ring, and answer."""
    size = shape.block_bytes
    tier = Tier(host, size, shape.ring_blocks)
    for number in range(shape.ring_blocks):
        tier.memory.view[number * size : (number + 1) * size] = block(size, number)
    answer(f"{host} {tier.port}")
    while not select.select([sys.stdin], [], [], 10 * LOOK_S)[0]:
        tier.step()


def reader(host: str, shape: Shape, source: str) -> None:
    """Load blocks of the ring, a request for each get."""
    tier = Tier(host, shape.block_bytes, shape.batch)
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
            if until(looked_up) != {results.HIT}:
                return False
            manager.submit_load(tier.job(keys, range(len(keys)), request, promotion=True))
            return all(result.success for result in until(tier.step))
        finally:
            manager.on_request_finished(request)

    serve(shape, tier.memory, read)


if __name__ == "__main__":
    main(MANAGER, holder, reader)
