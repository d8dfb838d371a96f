"""The startup checks of ``P2PKVConnector`` that run in the scheduler's process, before the first request."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

from vllm import SamplingParams
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorTransferResults
from vllm.v1.core.kv_cache_utils import get_block_hash, get_group_id
from vllm.v1.core.sched.output import CachedRequestData, KVConnectorBlockState, NewRequestData, SchedulerOutput
from vllm.v1.outputs import KVConnectorOutput
from vllm.v1.request import Request

from p2pkv.connectors.link.checks import CheckFailed, checking
from p2pkv.connectors.vllm.paged.internals import (
    EngineCore,
    hook_allocations,
    hook_block_pool,
    hook_free_queue,
    move_to_head,
    skips_loads,
)
from p2pkv.connectors.vllm.paged.lead import Lead

FIELDS: Final = {
    SchedulerOutput: "scheduled_new_reqs scheduled_cached_reqs num_scheduled_tokens preempted_req_ids "
    "total_num_scheduled_tokens finished_req_ids scheduled_encoder_inputs kv_connector_metadata "
    "kv_connector_block_state free_encoder_mm_hashes",
    NewRequestData: "req_id num_computed_tokens",
    CachedRequestData: "req_ids num_computed_tokens",
    KVConnectorBlockState: "boundary_state_offloads",
    KVConnectorOutput: "finished_recving failed_recving invalid_block_ids kv_connector_worker_meta",
    KVConnectorTransferResults: "finished_recving failed_recving",
}
"""The fields of vLLM's messages that the connector uses in every step."""
REQUEST_FIELDS: Final = (
    "request_id", "block_hashes", "num_tokens", "num_prompt_tokens", "num_computed_tokens", "priority",
    "num_preemptions", "num_in_flight_tokens",
    "kv_transfer_params", "kv_hints", "shared_prefix_boundary",
)  # fmt: skip


def check_scheduler(core: EngineCore, manager: Any) -> None:
    """Check the connector's assumptions about vLLM's scheduler and its ``KVCacheManager``.

    Raises:
        CheckFailed: one of them does not hold.
    """
    if not core.recomputes_failed_loads:
        raise CheckFailed("failure_policy", "vLLM's scheduler would fail a request whose load fails")
    with checking("scheduler_fields"):
        _check_fields()
    with checking("block_pool"):
        _check_block_pool(manager)


def check_free_queue(manager: Any) -> None:
    """Check that a :class:`Lead` predicts which pages vLLM's ``KVCacheManager`` reuses. Only late saves depend on that.

    Raises:
        CheckFailed: it does not.
    """
    with checking("block_pool"):
        pool = manager.block_pool
        has_one_pool = all(group.block_pool is pool for group in manager.coordinator.single_type_managers)
        _expect(has_one_pool, "keeps its KV cache groups in several pools")
        _check_lead(pool)
        with _trial_request(manager) as request:
            _check_freed_checkpoints(manager, request)


def _check_lead(pool: Any) -> None:
    _expect(not pool.get_cached_block(os.urandom(32), [0]), "found a page for an unknown hash")
    queue = pool.free_block_queue
    lead = Lead(queue)
    remove_hooks = hook_free_queue(queue, lead)
    taken = []
    try:
        hits = [pool.blocks[page] for page in lead.first(1, set())]
        pool.touch(hits)
        taken += hits
        predicted = lead.first(2, set())
        allocated = pool.get_new_blocks(len(predicted))
        taken += allocated
        _expect(_ids(allocated) == predicted, "does not reuse pages in the order of its free queue")
        _expect(lead.size(set()) == 0, "reused a page without calling popleft_n")
        lead.extend(1, set())
    finally:
        pool.free_blocks(taken)
        remove_hooks()
    head = itertools.islice(queue.iter_blocks_after(None), len(taken))
    _expect(_ids(head) == lead.first(len(taken), set()), "put a page first without calling prepend_n")
    move_to_head(queue, taken[-1:])
    _expect(next(queue.iter_blocks_after(None)) is taken[-1], "does not let a page move to the head of its free queue")


def _check_freed_checkpoints(manager: Any, request: Request) -> None:
    """Check that a window or state that a running request leaves behind waits in the queue like other cached pages.

    If vLLM reused it first, the request itself would overwrite it, and a running request cannot wait for a save.
    """
    pool = manager.block_pool
    allocated = manager.allocate_slots(request, max(1, request.num_tokens - 1), has_scheduled_reqs=False)
    _expect(allocated is not None, "has no pages for a prompt of one block")
    own = [block for blocks in manager.get_blocks(request.request_id).blocks for block in blocks if not block.is_null]
    cached = [block for block in own if block.block_hash is not None]
    for group in manager.coordinator.single_type_managers:
        group.remove_skipped_blocks(request.request_id, 2 * manager.max_model_len)
    cached_pages = _ids(cached)
    for block in cached:
        if not block.ref_cnt:
            following = itertools.islice(pool.free_block_queue.iter_blocks_after(block), len(cached))
            is_last = block.block_hash is not None and _ids(following) <= cached_pages
            _expect(is_last, "reuses a cached window or recurrent state before older pages")
    manager.free(request)
    pool.evict_blocks(cached_pages)
    move_to_head(pool.free_block_queue, [block for block in cached if not block.ref_cnt])


@contextlib.contextmanager
def _trial_request(manager: Any) -> Iterator[Request]:
    """Yield a request of one block that no worker sees. Its hashes are random, so no real request hits its pages."""
    pool = manager.block_pool
    request = _request(min(manager.coordinator.scheduler_block_size + 1, manager.max_model_len))
    request.block_hashes = [os.urandom(32) for _ in range(request.num_tokens // pool.hash_block_size)]
    try:
        yield request
    finally:
        manager.free(request)
        manager.take_new_block_ids()  # or the first step would zero these pages, possibly after a load into them
        pool.take_events()  # subscribers must not learn of these blocks


def _request(tokens: int, **sampling: Any) -> Request:
    params = SamplingParams(max_tokens=1, **sampling)
    return Request(request_id="p2pkv-check", prompt_token_ids=[0] * tokens, sampling_params=params, pooling_params=None)


def _check_fields() -> None:
    request = _request(2)
    missing = [f"Request.{name}" for name in REQUEST_FIELDS if not hasattr(request, name)]
    for kind, names in FIELDS.items():
        present = {*dir(kind), *(each.name for each in dataclasses.fields(kind))}
        missing += [f"{kind.__name__}.{name}" for name in names.split() if name not in present]
    if missing:
        raise CheckFailed("scheduler_fields", f"vLLM has no {', '.join(missing)}")
    if skips_loads(request) or not skips_loads(_request(2, prompt_logprobs=1)):
        raise CheckFailed("scheduler_fields", "the connector cannot tell which requests must compute their prompt")


class _Recorder:
    """A ``PoolListener`` that records the IDs of the pages that it is given."""

    def __init__(self) -> None:
        self.allocated: set[int] = set()
        self.hashed: set[int] = set()
        self.unhashed: set[int] = set()
        self.freed: set[int] = set()
        self.was_reset = False

    def on_allocated(self, blocks: Sequence[Any]) -> None:
        self.allocated |= _ids(blocks)

    def on_hashed(self, request: Any, blocks: Sequence[Any]) -> None:
        self.hashed |= _ids(blocks)
        groups = {get_group_id(block.block_hash) for block in blocks if block.block_hash is not None}
        _expect(len(groups) <= 1, "cached the pages of several KV cache groups in one call of cache_full_blocks")

    def on_unhashed(self, blocks: Sequence[Any]) -> None:
        self.unhashed |= _ids(blocks)

    def on_freed(self, blocks: Sequence[Any]) -> None:
        self.freed |= _ids(blocks)

    def on_reset(self, reset: Callable[[], bool]) -> bool:
        self.was_reset = True
        return reset()


def _ids(blocks: Iterable[Any]) -> set[int]:
    return {block.block_id for block in blocks}


def _expect(holds: object, otherwise: str) -> None:
    if not holds:
        raise CheckFailed("block_pool", f"vLLM {otherwise}")


def _check_block_pool(manager: Any) -> None:
    """Take a request's pages through their whole life in the engine's own pool, and compare what the hooks report with
    what happened.
    """
    recorder = _Recorder()
    with _trial_request(manager) as request:
        remove_hooks = hook_block_pool(manager.block_pool, recorder)
        try:
            _check_page_life(manager, request, recorder)
        finally:
            remove_hooks()


def _check_page_life(manager: Any, request: Request, recorder: _Recorder) -> None:
    pool = manager.block_pool
    free_pages = pool.get_num_free_blocks()
    allocated = manager.allocate_slots(request, request.num_tokens, has_scheduled_reqs=False)
    _expect(allocated is not None, "has no pages for a prompt of one block")
    groups = [[each for each in own if not each.is_null] for own in manager.get_blocks(request.request_id).blocks]
    blocks = list(itertools.chain(*groups))
    _expect(_ids(blocks) <= recorder.allocated, "allocated a page without calling get_new_blocks")
    _expect(all(pool.blocks[each.block_id] is each for each in blocks), "does not index its pages by their IDs")

    hashed = [each for each in blocks if each.block_hash is not None]
    states = {page for offers in manager.take_boundary_state_offloads().values() for _, page, _ in offers}
    for number, (own, group) in enumerate(zip(groups, manager.coordinator.single_type_managers, strict=True)):
        for block in own:
            if block.block_hash is None or block.block_hash_num_tokens % group.block_size:
                continue
            _expect(block.block_id in recorder.hashed | states, "cached a page without calling cache_full_blocks")
            key = request.block_hashes[block.block_hash_num_tokens // pool.hash_block_size - 1]
            labeled = (get_group_id(block.block_hash), get_block_hash(block.block_hash))
            _expect(labeled == (number, key), "does not label a page with its group and the hash of its last token")

    pool.touch(blocks)  # as for the destination of a stalled read
    manager.free(request)
    pinned = pool.get_num_free_blocks() <= free_pages - len(blocks)
    _expect(pinned, "freed a page that the connector had pinned")
    pool.free_blocks(blocks)
    _expect(_ids(blocks) <= recorder.freed, "freed a page without calling append_n or prepend_n")

    _check_hit(manager, request)

    recorder.unhashed.clear()
    hashed = [each for each in hashed if each.block_hash is not None]
    pool.evict_blocks(_ids(hashed))
    _expect(_ids(hashed) <= recorder.unhashed, "evicted a page without calling _remove_cached_block_hashes")
    manager.reset_prefix_cache()
    _expect(recorder.was_reset, "reset its prefix cache without calling the pool's reset_prefix_cache")


def _check_hit(manager: Any, cached: Request) -> None:
    """Repeat a request whose pages are cached, and check that the hooks attribute all of its pages to it."""
    request = _request(cached.num_tokens)
    request.block_hashes = cached.block_hashes
    reported: set[int] = set()

    def record(owner: Any, hit: Sequence[Any], new: Sequence[Any], had_pages: bool) -> None:
        if owner is request and not had_pages:
            reported.update(_ids(hit), _ids(new))

    manager.new_step_starts()  # recurrent state cannot be hit in the step that computes it
    hit_blocks, hit_tokens, *_ = manager.get_computed_blocks(request)
    if hit_tokens % manager.coordinator.scheduler_block_size:
        return  # a partial hit would queue a copy for the first real step
    remove_hooks = hook_allocations(manager, record)
    try:
        new_tokens = request.num_tokens - hit_tokens
        manager.allocate_slots(
            request, new_tokens, hit_tokens, hit_blocks, delay_cache_blocks=True, has_scheduled_reqs=False
        )
        held = itertools.chain(*manager.get_blocks(request.request_id).blocks)
        held_pages = _ids(block for block in held if not block.is_null)
    finally:
        remove_hooks()
        manager.free(request)
    _expect(held_pages <= reported, "gave a request a cached page without calling touch")
