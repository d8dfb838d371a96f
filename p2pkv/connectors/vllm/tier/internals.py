"""The offloading tier's uses of vLLM's private parts, and the differences between the supported vLLM versions.

No other module of this package patches vLLM, reads its private attributes or searches the call stack. ``self_test``
checks at startup that vLLM behaves as this module assumes.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, Final

from vllm.distributed.kv_transfer.kv_connector.v1.offloading.common import OffloadingConnectorMetadata
from vllm.distributed.kv_transfer.kv_connector.v1.offloading_connector import OffloadingConnector
from vllm.v1.core.kv_cache_utils import get_block_hash
from vllm.v1.core.sched.interface import SchedulerInterface
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.kv_offload.base import (
    OffloadingManager,
    OffloadKey,
    ReqContext,
    RequestOffloadingContext,
    get_offload_block_hash,
    get_offload_group_idx,
    make_offload_key,
)
from vllm.v1.kv_offload.tiering import base as tiering
from vllm.v1.kv_offload.tiering.manager import TieringOffloadingManager

from p2pkv.connectors.link.checks import CheckFailed, checking
from p2pkv.connectors.vllm.common.introspection import find_in_callers
from p2pkv.connectors.vllm.common.step_order import call_before_steps, worker_connectors
from p2pkv.connectors.vllm.common.versions import RELEASE
from p2pkv.connectors.vllm.tier.window_scan import ScanLimiter

RequestContext: Final = getattr(tiering, "SecondaryTierRequestContext", RequestOffloadingContext)
"""The return type of a tier's ``on_new_request``, which changed in vLLM 0.35."""

HAS_ACCESS_MODE: Final = hasattr(tiering.SecondaryTierManager, "access_mode")
"""Whether vLLM can configure a tier as read-only or write-only (0.35 and later)."""

DEFERS_RELEASE: Final = "deferred_release" in {field.name for field in dataclasses.fields(tiering.JobResult)}
"""Whether vLLM (0.34 and later) can defer freeing a failed load's destination memory while that memory may still be
written to.
"""

COMMITS_HITS: Final = hasattr(TieringOffloadingManager, "commit_hits")
"""Whether loads start in the tiering manager's ``commit_hits`` (vLLM 0.36 and later) instead of its ``lookup``."""

HIT_SOURCES: Final[dict[str, Any]] = {"local": None, "peer": None}
"""The labels of a tier's hits in vLLM's metrics (0.32 and later)."""
if RELEASE >= (0, 32):
    from vllm.v1.metrics.cache_hit_source import CacheHitSource

    HIT_SOURCES.update(local=CacheHitSource.HOST, peer=CacheHitSource.P2P)


# --- objects that vLLM does not pass to a tier ---


def find_kv_cache_config() -> KVCacheConfig | None:
    """Search the call stack for the vLLM scheduler's ``KVCacheConfig``. Return None if it is not found."""
    return find_in_callers("kv_cache_config", lambda it: isinstance(it, KVCacheConfig))


def find_offloading_scheduler() -> Any | None:
    """Search the call stack for vLLM's ``OffloadingConnectorScheduler``. Return None if it is not found."""
    return find_in_callers(
        "self", lambda it: any(cls.__name__ == "OffloadingConnectorScheduler" for cls in type(it).__mro__)
    )


def find_engine_scheduler() -> Any | None:
    """Search the call stack for the vLLM engine's scheduler. Return None if it is not found."""
    return find_in_callers("self", lambda it: isinstance(it, SchedulerInterface))


def sibling_connectors() -> list[str]:
    """Search the call stack for an enclosing ``MultiConnector``, and return the names of its child connectors.

    Returns an empty list if the connector is not part of a ``MultiConnector``.
    """

    def is_multi(config: Any) -> bool:
        transfer = getattr(config, "kv_transfer_config", None)
        return transfer is not None and transfer.kv_connector == "MultiConnector"

    if (config := find_in_callers("vllm_config", is_multi)) is None:
        return []
    return [child.get("kv_connector") for child in config.kv_transfer_config.kv_connector_extra_config["connectors"]]


def accelerator_was_reset() -> bool:
    """Return whether the cache reset in progress also cleared vLLM's GPU prefix cache.

    vLLM does not clear the GPU prefix cache while requests are running. If unknown, the result is False, which is safe.
    """
    return find_in_callers("reset_successful", lambda it: isinstance(it, bool)) is True


# --- requests and jobs ---


def context_of(status: Any) -> ReqContext:
    """Return the context of the request that vLLM's ``RequestOffloadState`` describes."""
    return status.make_req_context() if COMMITS_HITS else status.req_context


def positions_in(context: ReqContext) -> Mapping[OffloadKey, int]:
    """Map each of a request's offload keys to the token position at which its chunk ends. May scan the prompt."""
    if COMMITS_HITS:
        return {key: context.get_offload_key_position(key) for key in context.get_prefix_keys(None)}
    positions: Mapping[OffloadKey, int] = context._offload_key_positions
    return positions


def register_tail(status: Any, group: int, end: int) -> OffloadKey:
    """Return the key of the partial chunk that ends at token ``end``, and add it to the request's known keys."""
    if COMMITS_HITS:
        return status.register_boundary_key(group, end)
    key = make_offload_key(status.req.block_hashes[end // status.config.tokens_per_hash - 1], group)
    status.req_context.set_offload_key_position(key, end)
    return key


def allocate_slots(job: tiering.TransferJob) -> bool:
    """Give a load job its slots in the CPU pool. Return False if there is no room, or vLLM has canceled the job."""
    return not COMMITS_HITS or bool(job.materialize())


def make_store_job(parent: Any, keys: Sequence[OffloadKey], context: ReqContext) -> tiering.TransferJob:
    """Pin chunks that are ready in the CPU pool, and return the job that stores them."""
    if COMMITS_HITS:
        return parent.claim_hits(keys, context, promote=False).job
    return parent.create_store_job(keys, context)


# --- the CPU pool ---


def pooled_hashes(scheduler: Any) -> list[bytes] | None:
    """Return the block hashes that are in the CPU pool or may enter it, or None if its policy does not show them."""
    policy = getattr(scheduler.manager.primary_tier, "_policy", None)
    chunks = getattr(policy, "chunks", None)
    if not isinstance(chunks, dict):
        return None
    hashes = list(map(get_offload_block_hash, list(chunks)))  # a copy, because vLLM may have a second thread
    for status in list(scheduler._req_status.values()):
        hashes += status.req.block_hashes
    return hashes


def available_slots(primary: Any) -> int:
    """Return the number of the CPU pool's slots that are free or evictable."""
    if COMMITS_HITS:
        return int(primary.get_num_available_chunks())
    return int(primary._get_num_free_chunks() + primary._num_evictable_cache_chunks)


def call_before_stores(primary: Any, callback: Callable[[Collection[OffloadKey], ReqContext], bool]) -> None:
    """Make the CPU pool invoke ``callback`` before each store from the GPU, and skip the store if it returns False."""
    prepare_store = primary.prepare_store

    def hooked(keys: Collection[OffloadKey], req_context: ReqContext, *arguments: Any, **named: Any) -> Any:
        return prepare_store(keys if callback(keys, req_context) else [], req_context, *arguments, **named)

    primary.prepare_store = hooked


def store_before_steps(worker: Any) -> CheckFailed | None:
    """Make a worker copy pages to the CPU pool before the next step zeroes them for another request. Runs as an RPC,
    and so returns its failure.
    """
    try:
        with checking("step_order"):
            (connector,) = (each for each in worker_connectors() if isinstance(each, OffloadingConnector))
            call_before_steps(worker, OffloadingConnectorMetadata, connector.handle_preemptions)  # idempotent
    except CheckFailed as failure:
        return failure
    return None


# --- the offloading scheduler ---


def install_identity(scheduler: Any, identity: Any) -> None:
    """Make the offloading scheduler pass each new request to a ``BlockIdentity`` before it reads the block hashes."""
    on_new_request = scheduler.on_new_request

    def hooked(request: Any) -> Any:
        identity.on_new_request(request)
        return on_new_request(request)

    scheduler.on_new_request, scheduler.p2pkv_identity = hooked, identity


@contextlib.contextmanager
def pending_flushes_set_aside(scheduler: Any) -> Iterator[None]:
    """Permit a cache reset before the workers have received the previous one, on which vLLM asserts up to 0.33."""
    pending: set[int] = getattr(scheduler, "_current_batch_jobs_to_flush", set())
    earlier = pending.copy()
    pending.clear()
    try:
        yield
    finally:
        pending.update(earlier)


def suspend_loads_after_resets(engine: Any, scheduler: Any) -> None:
    """Refuse loads until the workers have finished the copies that a cache reset has dropped, as later vLLMs do.

    Up to 0.32, vLLM frees their slots in the CPU pool at once, so a late copy could overwrite a newly loaded chunk.
    It also crashes if a request that the reset has preempted starts a load in the next step.
    """
    if hasattr(OffloadingManager, "on_reset_flushed"):
        return
    reset, update = scheduler.reset_cache, scheduler.update_connector_output
    match, has_work = scheduler.get_num_new_matched_tokens, scheduler.has_pending_push_work
    pending: dict[int, int] = {}  # by job, the workers that have not finished it

    def hooked_reset() -> None:
        pending.update((number, job.pending_count) for number, job in scheduler._jobs.items())
        scheduler.manager._promotions_held = bool(pending)
        reset()

    def hooked_update(output: Any) -> Any:
        if pending and (report := output.kv_connector_worker_meta) is not None:
            for number, workers in report.completed_jobs.items():
                if (left := pending.pop(number, 0) - workers) > 0:
                    pending[number] = left
            scheduler.manager._promotions_held = bool(pending)
        return update(output)

    def hooked_match(request: Any, *arguments: Any, **named: Any) -> Any:
        is_preempted = request.request_id in engine.reset_preempted_req_ids
        return (None, False) if is_preempted else match(request, *arguments, **named)

    scheduler.get_num_new_matched_tokens = hooked_match
    scheduler.reset_cache, scheduler.update_connector_output = hooked_reset, hooked_update
    scheduler.has_pending_push_work = lambda: bool(pending) or has_work()


def defer_lookups_while(scheduler: Any, is_deferred: Callable[[], bool]) -> None:
    """Make the offloading scheduler postpone all requests to a later step while ``is_deferred`` returns True."""
    match = scheduler.get_num_new_matched_tokens

    def hooked(*arguments: Any, **named: Any) -> Any:
        return (None, False) if is_deferred() else match(*arguments, **named)

    scheduler.get_num_new_matched_tokens = hooked


def installed_identity(scheduler: Any) -> Any | None:
    """Return the ``BlockIdentity`` that another p2pkv tier of this offloading scheduler has installed, if any."""
    return getattr(scheduler, "p2pkv_identity", None)


def install_doubt(scheduler: Any, doubt: Any) -> None:
    """Make the offloading scheduler pass each step's result to a ``Doubt``, and fail the stores of the requests that
    have used a doubtful page. Their chunks then reach neither the CPU pool nor any tier.
    """
    update = scheduler.update_connector_output

    def hooked(output: Any) -> Any:
        doubt.on_step_output(output)  # a step's stores complete in a later step
        if not doubt.requests:
            return update(output)
        manager, doubtful = scheduler.manager, {request.request_id for request in doubt.requests}
        complete_store = manager.complete_store

        def complete(keys: Any, context: ReqContext, *, success: bool = True, **named: Any) -> Any:
            return complete_store(keys, context, success=success and context.req_id not in doubtful, **named)

        manager.complete_store = complete
        try:
            return update(output)
        finally:
            manager.complete_store = complete_store

    scheduler.update_connector_output = hooked


def skip_reallocated_states(engine: Any, scheduler: Any) -> None:
    """Keep the offloading scheduler from storing a recurrent state whose page already belongs to another request.

    vLLM offers a state that was completed during decoding only in the next step, which may free and reuse its page.
    """
    build = scheduler.build_connector_meta

    def has_state(request_id: str, page: int, tokens: int) -> bool:
        pool, request = engine.kv_cache_manager.block_pool, engine.requests.get(request_id)
        if request is None or (cached := pool.blocks[page].block_hash) is None:
            return False
        count = tokens // pool.hash_block_size
        return get_block_hash(cached) in request.block_hashes[count - 1 : count]

    def hooked(planned: Any) -> Any:
        if (pages := planned.kv_connector_block_state) is not None:
            for request_id, states in pages.boundary_state_offloads.items():
                states[:] = [state for state in states if has_state(request_id, *state[1:])]
        return build(planned)

    scheduler.build_connector_meta = hooked


def forget_freed_pages_on_reset(engine: Any, scheduler: Any) -> None:
    """Keep the offloading scheduler from storing pages that left a request's attention window before a cache reset.

    Up to 0.32, vLLM stops tracking such a page once it is stored. After a reset, it stores running requests again from
    their beginnings, although the page may hold other KV by then.
    """
    reset = scheduler.reset_cache

    def hooked() -> None:
        for request_id, status in scheduler._req_status.items():
            held_by_group = engine.kv_cache_manager.get_block_ids(request_id)
            for group, state in zip(scheduler.config.kv_group_configs, status.group_states, strict=True):
                if group.sliding_window_size_in_chunks is None:
                    continue
                held_pages = held_by_group[group.group_idx]
                for position, page in enumerate(state.block_ids):
                    is_held = position < len(held_pages) and held_pages[position] == page
                    if not is_held:
                        state.block_ids[position] = 0  # the null page, which is never stored
        reset()

    scheduler.reset_cache = hooked


def skip_incomplete_chunks(scheduler: Any) -> None:
    """Keep the offloading scheduler from storing a chunk of which some pages have left the attention window.

    vLLM stores it under the complete chunk's key, although a hit that ends earlier reads the missing pages.
    """
    build = scheduler.build_connector_meta

    def is_complete(key: OffloadKey, context: ReqContext) -> bool:
        config, status = scheduler.config, scheduler._req_status[context.req_id]
        for group, state in zip(config.kv_group_configs, status.group_states, strict=True):
            is_windowed = group.sliding_window_size_in_chunks is not None and not group.requires_cow_source
            if is_windowed and group.group_idx == get_offload_group_idx(key):
                last = (context.get_offload_key_position(key) - 1) // group.tokens_per_block
                return all(state.block_ids[last - last % config.blocks_per_chunk : last + 1])  # 0 is the null page
        return True

    def hooked(planned: Any) -> Any:
        manager, prepare_store = scheduler.manager, scheduler.manager.prepare_store
        if scheduler.config.blocks_per_chunk == 1:
            return build(planned)

        def prepare(keys: Collection[OffloadKey], context: ReqContext, **named: Any) -> Any:
            return prepare_store([key for key in keys if is_complete(key, context)], context, **named)

        manager.prepare_store = prepare
        try:
            return build(planned)
        finally:
            manager.prepare_store = prepare_store

    scheduler.build_connector_meta = hooked


class SchedulerHooks:
    """Replaces the lookup of vLLM's ``OffloadingConnectorScheduler``, which may still be under construction.

    Args:
        lookup: the replacement. It receives vLLM's ``RequestOffloadState`` and a function that runs vLLM's own search.
        on_copy: receives a request's ID and the number of tokens that vLLM starts to copy to the GPU for it.
    """

    def __init__(
        self,
        scheduler: Any,
        lookup: Callable[[Any, Callable[[], int | None]], int | None],
        on_copy: Callable[[str, int], None],
    ) -> None:
        self._scheduler, search, update = scheduler, scheduler._lookup, scheduler.update_state_after_alloc
        self._scans = ScanLimiter(scheduler._maximal_prefix_lookup, scheduler._sliding_window_lookup)

        def replacement(status: Any, *arguments: Any, **named: Any) -> int | None:
            scheduler.manager._maybe_process_finished_jobs()
            return lookup(status, lambda: search(status, *arguments, **named))

        def after_alloc(request: Any, blocks: Any, num_external_tokens: int, *arguments: Any, **named: Any) -> Any:
            if num_external_tokens:
                on_copy(request.request_id, num_external_tokens)
            return update(request, blocks, num_external_tokens, *arguments, **named)

        scheduler._lookup, scheduler.update_state_after_alloc = replacement, after_alloc
        scheduler._maximal_prefix_lookup, scheduler._sliding_window_lookup = self._scans.prefix, self._scans.window

    @property
    def manager(self) -> Any:
        """vLLM's ``TieringOffloadingManager``."""
        return self._scheduler.manager

    @property
    def events(self) -> Any:
        """vLLM's tracker of KV events."""
        return self._scheduler._events_tracker

    def request(self, request_id: str) -> Any:
        """Return vLLM's ``Request``, or None if the scheduler no longer tracks it."""
        status = self._scheduler._req_status.get(request_id)
        return None if status is None else status.req

    @property
    def loads_suspended(self) -> bool:
        """Whether loads are refused until the workers have confirmed a cache reset."""
        return bool(getattr(self.manager, "_promotions_held", False))

    @contextlib.contextmanager
    def searching(self, stand_in: Any) -> Iterator[None]:
        """Direct the calls that vLLM's search makes to the manager and the event tracker to ``stand_in``."""
        scheduler, saved = self._scheduler, (self.manager, self.events)
        if self.events.self_describing_enabled:  # otherwise it records nothing
            scheduler._events_tracker = stand_in
        scheduler.manager = stand_in
        self._scans.begin()
        try:
            yield
        finally:
            scheduler.manager, scheduler._events_tracker = saved

    def commit(self, keys: Sequence[OffloadKey], context: ReqContext) -> bool:
        """Start the loads of a hit whose keys the manager has looked up, and return whether vLLM accepted them. An
        empty list withdraws an earlier hit.
        """
        if not COMMITS_HITS:
            return True
        accepted = self.manager.commit_hits(keys, context) is not None
        # vLLM would allocate the slots only after this step's stores, and recompute the hit if those took the room.
        self.manager._flush_pending_promotions()
        return accepted
