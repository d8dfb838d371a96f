"""Checks at startup that vLLM's offloading behaves as ``internals`` and ``planner`` assume.

The test loads one prompt through a second instance of vLLM's offloading scheduler, tiering manager and CPU pool, which
have the engine's KV cache groups and chunks of one byte. It touches neither the engine's state nor the agent.
"""

from __future__ import annotations

import copy
import math
import threading
from types import SimpleNamespace
from typing import Any, Final

from vllm.distributed.kv_transfer.kv_connector.v1.offloading_connector import OffloadingConnector
from vllm.sampling_params import SamplingParams
from vllm.v1.kv_offload import base as offload
from vllm.v1.kv_offload.base import LookupResult, OffloadKey, ReqContext, ScheduleEndContext, make_offload_key
from vllm.v1.kv_offload.tiering import base as tiering
from vllm.v1.kv_offload.tiering import manager as managers
from vllm.v1.request import Request

from p2pkv.connectors.link.checks import CheckFailed, checking
from p2pkv.connectors.vllm.tier import internals
from p2pkv.connectors.vllm.tier.planner import LoadPlanner, PlannedTier

PROMPT_CHUNKS: Final = 4
"""The prompt's length in chunks of the coarsest group. A draft model can shorten a hit by one chunk per group type."""


class _FullTier(PlannedTier, tiering.SecondaryTierManager):  # type: ignore[misc]
    """A tier that has every chunk, and finishes each job immediately."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.context: Any = None
        self.parent: Any = None
        self.peeked = False
        self.loaded: list[OffloadKey] = []
        self._finished: list[Any] = []

    def on_new_request(self, req_context: ReqContext) -> Any:
        self.context = req_context
        return internals.RequestContext()

    def peek(self, key: OffloadKey, req_context: ReqContext, *, at_any_cost: bool = False) -> LookupResult:
        self.peeked = True
        return LookupResult.HIT

    def lookup(self, key: OffloadKey, req_context: ReqContext) -> LookupResult:
        return LookupResult.HIT

    def submit_load(self, job_metadata: Any) -> None:
        with checking("transfer_jobs"):
            internals.allocate_slots(job_metadata)
            self.loaded += dict(zip(job_metadata.keys, job_metadata.chunk_ids.tolist(), strict=True))
            self.submit_store(job_metadata)

    def submit_store(self, job_metadata: Any) -> None:
        self._finished.append(
            tiering.JobResult(job_metadata.job_id, True, successful_keys=None, transfer_time=0.0, transfer_bytes=0)
        )

    def get_finished_jobs(self) -> list[Any]:
        finished, self._finished = self._finished, []
        return finished

    def serve_external_requests(self, parent: Any) -> None:
        self.parent = parent

    def drain_jobs(self) -> None:
        pass


def run_self_test(scheduler_type: type, spec: Any, vllm_config: Any, kv_cache_config: Any) -> None:
    """Test vLLM's offloading with an engine's configuration.

    Raises:
        CheckFailed: vLLM does not behave as the tier assumes.
    """
    with checking("tier_interface"):
        cache = spec.config.cache
        sizes = {group.group_id: group.tokens_per_block * cache.blocks_per_chunk for group in spec.config.groups}
        tokens = PROMPT_CHUNKS * math.lcm(*sizes.values())
        hashes = [number.to_bytes(32) for number in range(tokens // cache.tokens_per_hash)]
        positions = {
            make_offload_key(hashes[end // cache.tokens_per_hash - 1], group): end
            for group, size in sizes.items()
            for end in range(size, tokens + 1, size)
        }
        slots = len(positions) + 1
        scheduler = scheduler_type(_small_spec(spec, slots), vllm_config, kv_cache_config)
        manager = scheduler.manager
        primary, (tier,) = manager.primary_tier, manager.secondary_tiers
        request = Request("p2pkv-self-test", [0] * (tokens + 1), SamplingParams(max_tokens=1), None)

    with checking("block_hashes"):
        internals.install_identity(scheduler, SimpleNamespace(on_new_request=lambda it: it.block_hashes.extend(hashes)))
        OffloadingConnector.on_new_request(SimpleNamespace(connector_scheduler=scheduler, scheduler=scheduler), request)
        _require("block_hashes", request.block_hashes, "vLLM adds requests without p2pkv's hook for their hashes")

    with checking("pool_pins"):
        _require("pool_pins", internals.available_slots(primary) == slots, "an empty CPU pool reports used slots")

    with checking("load_plan"):
        LoadPlanner(scheduler, slots)
        early, _ = scheduler.get_num_new_matched_tokens(request, 0)
        _require("load_plan", tier.peeked, "vLLM's lookup bypasses p2pkv's planner")
        for _ in range(2):  # one step starts the load, and the next one finishes it
            manager.on_schedule_end(ScheduleEndContext(*[()] * len(ScheduleEndContext._fields)))
        _require("load_plan", early is None and tier.loaded, "vLLM does not wait for the load of a cached prompt")

    with checking("key_positions"):
        known, position_of = internals.positions_in(tier.context), tier.context.get_offload_key_position
        right = all(known.get(key) == end == position_of(key) for key, end in positions.items())
        _require("key_positions", right, "vLLM's offload keys do not match the prompt's block hashes and positions")

    with checking("pool_pins"):
        trigger = {"trigger": offload.StoreTrigger.ON_COMPUTE} if hasattr(offload, "StoreTrigger") else {}
        manager.prepare_store([make_offload_key(b"\xff" * 32, next(iter(sizes)))], tier.context, **trigger)
        pinned = internals.available_slots(primary) == slots - len(tier.loaded) - 1
        _require("pool_pins", pinned, "a store can evict the chunks of a waiting request from the CPU pool")

    with checking("load_plan"):
        hit, _ = scheduler.get_num_new_matched_tokens(request, 0)
        loaded = max(known[key] for key in tier.loaded)
        _require("load_plan", hit and hit <= loaded, f"vLLM reports a hit of {hit} tokens after a load of {loaded}")

    with checking("transfer_jobs"):
        job = internals.make_store_job(tier.parent, tier.loaded, tier.context)
        _require("transfer_jobs", list(job.keys) == tier.loaded, "vLLM's store job has other chunks than requested")


def _small_spec(spec: Any, slots: int) -> Any:
    """Return a copy of an offloading spec whose manager has a pool of ``slots`` bytes and a :class:`_FullTier`."""
    view = memoryview(bytearray(slots)).cast("B", (slots, 1))
    region = SimpleNamespace(create_kv_memoryview=lambda: view)
    lock = {"lock": threading.Lock()} if internals.COMMITS_HITS else {}
    manager = managers.TieringOffloadingManager(
        primary_tier=managers.CPUPrimaryTierOffloadingManager(num_chunks=slots, mmap_region=region),
        secondary_tiers=[_FullTier(spec, tiering.ParentContext(kv_view=view, **lock) if lock else view, "self-test")],
        **lock,
    )
    small = copy.copy(spec)
    small.get_manager, small.async_init = lambda: manager, False
    if internals.HAS_ACCESS_MODE:
        small.access_mode = tiering.SecondaryTierManager.access_mode  # the default, which permits loads
    return small


def _require(check: str, holds: object, otherwise: str) -> None:
    if not holds:
        raise CheckFailed(check, otherwise)
