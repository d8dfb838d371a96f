"""Restricts the loads of vLLM's offloading scheduler to the prefix that is usable in every KV cache group.

Up to 0.35, vLLM starts to load each chunk as soon as a tier reports it. It therefore loads all full-attention chunks
before it learns that the state checkpoint or the sliding window at their end is missing. All versions cut a hit to the
room that the CPU pool happens to have.

This module splits the lookup in two. A dry run of vLLM's own search asks all tiers what they hold, and loads nothing.
Once the pool has room for the resulting hit (``pool_space``), vLLM's tiering manager loads its chunks. Reusing vLLM's
search keeps its rules, which differ between versions: the last token, draft models, partial tails and per-request
limits. vLLM also still sees where the full-attention hit ends, which is where it saves the missing checkpoint.
"""

from __future__ import annotations

import itertools
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any, Final

from vllm.v1.kv_offload.base import LookupResult, OffloadKey, ReqContext, get_offload_group_idx
from vllm.v1.request import RequestStatus

from p2pkv.connectors.vllm.common.hints import wants_prefetch
from p2pkv.connectors.vllm.common.prompt_sources import is_prefilled_remotely, prompt_sources
from p2pkv.connectors.vllm.tier.internals import HAS_ACCESS_MODE, SchedulerHooks, context_of, register_tail
from p2pkv.connectors.vllm.tier.pool_space import PoolSpace
from p2pkv.connectors.vllm.tier.restore import PooledChunks
from p2pkv.wire.token_sources import TokenSource

HIT: Final = LookupResult.HIT
HIT_PENDING: Final = LookupResult.HIT_PENDING
MISS: Final = LookupResult.MISS
RETRY: Final = LookupResult.RETRY

ATTEMPTS_MAX: Final = 4
"""Maximum number of searches per request and step for a hit that fits in vLLM's CPU tier. Each search scans the prompt.
The last one considers only the chunks that the CPU tier already holds.
"""

RECHECK_KEYS_MAX: Final = 1024
"""Maximum number of misses per KV cache group that a waiting request looks up again. A full-attention group has one."""

TierLookup = Callable[[OffloadKey, ReqContext], LookupResult]


class PlannedTier:
    """The methods of ``P2PKVTier`` that the planner calls. Other tiers are asked through vLLM's ``lookup``."""

    def peek(self, key: OffloadKey, req_context: ReqContext, *, at_any_cost: bool = False) -> LookupResult:
        """Look up a chunk without counting it as a hit."""
        raise NotImplementedError

    def confirm_misses(self, misses: Mapping[int, Sequence[OffloadKey]], req_context: ReqContext) -> bool:
        """Return whether a request may go on without these chunks, which are given by group."""
        return True

    def slot_wait_s(self, tokens: int) -> float:
        """Return how long a hit of ``tokens`` tokens may wait for room in a stalled CPU pool."""
        return 0.0

    def prefetch(self, keys: Sequence[OffloadKey], req_context: ReqContext) -> None:
        """Fetch chunks of one group to this node."""

    def restore(self, chunks: PooledChunks) -> None:
        """Store those of the CPU pool's chunks that the tier has lost."""

    def loaded_keys(self, req_context: ReqContext) -> set[OffloadKey]:
        """Return the chunks that the tier has loaded for a waiting request."""
        return set()

    def record_hit(self, start: int, end: int, req_context: ReqContext) -> None:
        """Record that the tier's chunks save the prefill of the tokens from ``start`` to ``end``."""

    def record_saved(self, start: int, end: int, req_context: ReqContext) -> None:
        """Record that a request now runs on the tokens from ``start`` to ``end``, which the engine's caches lacked."""

    def record_prompt(self, request_id: str, sources: Mapping[TokenSource, int]) -> None:
        """Record the sources of a prompt that vLLM has scheduled for the first time."""

    def record_own_hit(self, cached_tokens: int, req_context: ReqContext) -> None:
        """Record the cached part of a prompt if it needed no lookup. Call this before :meth:`record_prompt`."""

    def record_no_room(self, chunks: int) -> None:
        """Record that cached chunks are recomputed because the CPU pool had no room for them."""


@dataclass(slots=True)
class _Progress:
    """The planner's state for one request."""

    status: Any  # vLLM's RequestOffloadState
    slots: int  # the limit on the hit's chunks
    wants_prefetch: bool
    awaited: OffloadKey | None = None  # the last chunk of the hit that is being written to the CPU tier
    gpu_tokens: int = 0  # the length of the GPU cache's hit when the wait began
    requested: set[OffloadKey] = field(default_factory=set)  # chunks that vLLM's manager has found, and so counted
    hit_recorded: bool = False  # vLLM repeats the lookup while the request waits for GPU pages
    slot_wait_s: float | None = None  # set while the request waits for room in the CPU tier
    hit_end: int = 0  # in tokens, including the GPU cache's hit
    saved_from: int | None = None  # where the hit would end without p2pkv, if p2pkv has loaded chunks for it
    copied_end: int = 0  # of the copy to the GPU; 0 if another child of a MultiConnector loads the prefix


class _DryRun:
    """One search for a request's hit. Replaces the scheduler's tiering manager and event tracker during the search.

    Args:
        status: vLLM's ``RequestOffloadState``.
        primary: the lookup function of the CPU tier.
        secondary: the lookup functions of the other tiers, in vLLM's order.
        excluded: keys to report as misses.
    """

    def __init__(
        self, status: Any, primary: TierLookup, secondary: Sequence[TierLookup], excluded: set[OffloadKey]
    ) -> None:
        self._status = status
        self._primary = primary
        self._secondary = secondary
        self._excluded = excluded
        self._groups = {group.group_idx: group for group in status.config.kv_group_configs}
        self._tails_unlisted = set(self._groups) if status.config.supports_partial_tail else set()
        self.found: dict[OffloadKey, LookupResult] = {}  # each with the CPU tier's result
        self.misses: defaultdict[int, list[OffloadKey]] = defaultdict(list)  # by group
        self.pending = False
        self.events: list[tuple[str, tuple[Any, ...]]] = []  # calls to the tracker, whose last argument is the key

    def lookup(self, key: OffloadKey, context: ReqContext) -> LookupResult:
        """Return HIT if any tier has the chunk, without loading it."""
        if key in self._excluded:
            return MISS
        if (in_primary := self._primary(key, context)) is not MISS:
            self.found[key] = in_primary
            return HIT
        if self._tails_unlisted:
            self._list_tails(key, context)
        result = MISS
        for lookup in self._secondary:
            answer = lookup(key, context)
            if answer is HIT:
                self.found[key] = MISS
                return HIT
            if answer is RETRY:
                result = RETRY
        if result is RETRY:
            self.pending = True
        elif len(misses := self.misses[get_offload_group_idx(key)]) < RECHECK_KEYS_MAX:
            misses.append(key)
        return result

    def record_lookup(self, *arguments: Any) -> None:
        self.events.append(("record_lookup", arguments))

    def record_partial_lookup(self, *arguments: Any) -> None:
        self.events.append(("record_partial_lookup", arguments))

    def chunks_of(self, tokens: int) -> tuple[list[list[OffloadKey]], list[list[OffloadKey]]]:
        """Return the keys that vLLM reads for a hit of ``tokens`` tokens beyond the GPU cache's hit: one list for each
        full-attention group, and one for each other group.
        """
        status = self._status
        start = status.num_locally_computed_tokens
        end = start + tokens
        full: list[list[OffloadKey]] = []
        windowed: list[list[OffloadKey]] = []
        if not tokens:
            return full, windowed
        for group, state in zip(self._groups.values(), status.group_states, strict=True):
            first, stop = start // group.tokens_per_chunk, -(-end // group.tokens_per_chunk)
            if (window := group.load_window_size_in_chunks(end)) is not None:
                first = max(first, stop - window)
            if status.partial_tail_boundary is None:
                keys = state.offload_keys[first:stop]
            else:
                keys = [*state.offload_keys[first : stop - 1], register_tail(status, group.group_idx, end)]
            (full if window is None else windowed).append([key for key in keys if key in self.found])
        return full, windowed

    def _list_tails(self, key: OffloadKey, context: ReqContext) -> None:
        """If ``key`` is a partial tail, add the shorter tails that vLLM will try next to the request's known keys.

        vLLM creates these keys one at a time, so the tier would otherwise need one query for each.
        """
        group, position = get_offload_group_idx(key), context.get_offload_key_position
        if group not in self._tails_unlisted or not position(key) % self._groups[group].tokens_per_chunk:
            return
        self._tails_unlisted.remove(group)
        checkpoints = (
            position(each)
            for each in self.found
            if self._groups[get_offload_group_idx(each)].requires_cow_source and position(each) < position(key)
        )
        start = min(checkpoints, default=self._status.num_locally_computed_tokens)
        for end in range(position(key), start, -self._status.config.tokens_per_hash):
            register_tail(self._status, group, end)


class LoadPlanner:
    """Replaces the lookup of vLLM's offloading scheduler. Runs on the scheduler thread, under vLLM's lock.

    Args:
        scheduler: vLLM's ``OffloadingConnectorScheduler``, which may still be under construction.
        slots: the capacity of the CPU tier in chunks.
    """

    def __init__(self, scheduler: Any, slots: int) -> None:
        self._vllm = SchedulerHooks(scheduler, self._lookup, self._on_copy)
        self._slots = slots
        self._requests: dict[str, _Progress] = {}

    @cached_property
    def _own_tiers(self) -> list[PlannedTier]:
        return [tier for tier in self._vllm.manager.secondary_tiers if isinstance(tier, PlannedTier)]

    @cached_property
    def _space(self) -> PoolSpace:
        return PoolSpace(self._vllm.manager.primary_tier, self._withdraw, self._is_reused)

    def _is_queued(self, request_id: str) -> bool:
        progress = self._requests.get(request_id)
        return progress is not None and progress.status.req.status in (RequestStatus.WAITING, RequestStatus.PREEMPTED)

    def _withdraw(self, context: ReqContext) -> None:
        if self._is_queued(context.req_id):  # an admitted request needs vLLM's pins for its copy to the GPU
            self._vllm.commit([], context)

    def end_step(self, scheduled: Iterable[str], preempted: Iterable[str]) -> None:
        """End a scheduler step, given the requests that it scheduled for the first time and those that it preempted."""
        for request_id in scheduled:
            self._record_prompt(request_id)
            if (progress := self._requests.get(request_id)) is not None:
                self._restore(progress)
                self._space.forget(request_id)
                self._requests[request_id] = _Progress(progress.status, self._slots, False, hit_end=progress.hit_end)
        for request_id in preempted:
            self.forget(request_id)
        for request_id in self._space.holders:
            if not self._is_queued(request_id):
                self._space.release(request_id)
        self._space.end_step(time.monotonic())

    def divert_reused(self, keys: Iterable[OffloadKey], context: ReqContext, tier: PlannedTier) -> set[OffloadKey]:
        """Return those chunks of a store job that its request did not compute, and offer them to ``tier.restore``.

        vLLM stores a hit in the GPU cache again if the CPU tier has evicted it. The cell usually has such chunks, and a
        second copy would displace the last copies of others.
        """
        reused = [key for key in keys if self._is_reused(context, key)]
        for _, group in itertools.groupby(reused, get_offload_group_idx):
            tier.restore(PooledChunks(list(group), context, partial(self._is_pooled, context)))
        return set(reused)

    def _is_reused(self, context: ReqContext, key: OffloadKey) -> bool:
        progress = self._requests.get(context.req_id)
        return progress is not None and 0 < (context.get_offload_key_position(key) or 0) <= progress.hit_end

    def _is_pooled(self, context: ReqContext, key: OffloadKey) -> bool:
        return self._vllm.manager.primary_tier.lookup(key, context) is HIT

    def forget(self, request_id: str) -> None:
        """Drop a request's state, and unpin its chunks."""
        self._requests.pop(request_id, None)
        self._space.forget(request_id)

    def reset(self) -> None:
        """Unpin all chunks. Call this before vLLM clears its CPU tier."""
        for request_id in list(self._requests):
            self.forget(request_id)

    def _lookup(self, status: Any, search: Callable[[], int | None]) -> int | None:
        """Return the number of tokens beyond the GPU cache's hit that are ready in the CPU tier, or None to defer the
        request while it waits for a lookup, for room or for a load.
        """
        context = context_of(status)
        if (progress := self._requests.get(context.req_id)) is None:
            progress = self._requests[context.req_id] = _Progress(status, self._slots, wants_prefetch(context.kv_hints))
        self._space.visit(context.req_id)
        if progress.gpu_tokens == status.num_locally_computed_tokens and self._still_waits(progress, context):
            return None
        progress.awaited, progress.slot_wait_s, progress.gpu_tokens = None, None, status.num_locally_computed_tokens
        if progress.wants_prefetch:
            if not self._prefetch(status, search):
                return None
            progress.wants_prefetch = False
        if (tokens := self._plan(status, search, progress)) is not None:
            progress.hit_end, progress.copied_end = progress.gpu_tokens + tokens, 0
        if tokens == 0:
            self._space.release(context.req_id)
        return tokens

    def _still_waits(self, progress: _Progress, context: ReqContext) -> bool:
        """Return whether a request is known to wait for its load or for room, which saves a scan of its prompt."""
        if progress.awaited is not None:
            return self._vllm.manager.primary_tier.lookup(progress.awaited, context) is HIT_PENDING
        if progress.slot_wait_s is None:
            return False
        return self._space.blocked and not self._space.is_stalled(progress.slot_wait_s, time.monotonic())

    def _plan(self, status: Any, search: Callable[[], int | None], progress: _Progress) -> int | None:
        """Find the longest hit that fits in the CPU tier, and start to load it."""
        manager, context = self._vllm.manager, context_of(status)
        excluded: set[OffloadKey] = set()
        for attempt in range(1, ATTEMPTS_MAX + 1):
            secondary = self._secondary_lookups(context) if attempt < ATTEMPTS_MAX else []
            run = _DryRun(status, manager.primary_tier.lookup, secondary, excluded)
            tokens, junction = self._search(status, search, run)
            if tokens is None:
                return None
            full, windowed = run.chunks_of(tokens)
            keys = list(itertools.chain(*full, *windowed))
            if len(keys) <= progress.slots and self._waits_for_room(keys, tokens, run, context, progress):
                return None
            if len(keys) > progress.slots:
                excluded.add(_first_without_room(full, windowed, progress.slots))
                continue
            if attempt == 1 and run.misses:
                manager.lookup(next(iter(run.misses.values()))[0], context)  # for the miss counts in vLLM's own metrics
            result = self._load(keys, run, context, progress, excluded)
            if result is RETRY:
                return None
            if result is HIT:
                if not all(tier.confirm_misses(run.misses, context) for tier in self._own_tiers):
                    return None
                if tokens and not progress.hit_recorded:
                    self._record_hit(status, search, tokens, progress)
                status.req.shared_prefix_boundary = junction
                return tokens
        status.partial_tail_boundary = None
        return 0

    def _waits_for_room(
        self, keys: list[OffloadKey], tokens: int, run: _DryRun, context: ReqContext, progress: _Progress
    ) -> bool:
        """Reserve room for a hit, and return whether its request must wait for it. If the request has waited for too
        long, lower ``progress.slots`` to what fits.
        """
        tier, absent = self._own_tiers[0], sum(run.found[key] is MISS for key in keys)
        wait_s = tier.slot_wait_s(tokens)
        overdue = progress.slots < self._slots or self._space.is_stalled(wait_s, time.monotonic())
        if self._space.reserve(context, keys, absent, urgent=overdue):
            return False
        if overdue:
            tier.record_no_room(lacking := absent - self._space.available)
            progress.slots = len(keys) - lacking
        else:
            progress.slot_wait_s = wait_s
        return not overdue

    def _restore(self, progress: _Progress) -> None:
        """Offer the tiers those chunks of a scheduled request that were in the CPU tier before the request arrived."""
        status, context = progress.status, context_of(progress.status)
        limit = status.req.num_tokens if status.max_offload_tokens is None else status.max_offload_tokens
        is_pooled = partial(self._is_pooled, context)
        for group, state in zip(status.config.kv_group_configs, status.group_states, strict=True):
            size, end = group.tokens_per_chunk, progress.hit_end
            window = group.load_window_size_in_chunks(end)
            keys = list(state.offload_keys[0 if window is None else max(0, end // size - window) : limit // size])
            if status.config.supports_partial_tail and end % size and end <= limit:
                keys.append(register_tail(status, group.group_idx, end))
            for tier in self._own_tiers:
                loaded = tier.loaded_keys(context)
                if pooled := [key for key in keys if key not in loaded and is_pooled(key)]:
                    tier.restore(PooledChunks(pooled, context, is_pooled))

    def _record_hit(self, status: Any, search: Callable[[], int | None], tokens: int, progress: _Progress) -> None:
        """Tell the tier which part of a hit of ``tokens`` tokens vLLM would have recomputed without its chunks."""
        context, start, tail = context_of(status), status.num_locally_computed_tokens, status.partial_tail_boundary
        for tier in self._own_tiers:
            if loaded := tier.loaded_keys(context):
                run = _DryRun(status, self._vllm.manager.primary_tier.lookup, [], loaded)
                without, _ = self._search(status, search, run)
                status.partial_tail_boundary = tail
                tier.record_hit(start + (without or 0), start + tokens, context)
                progress.hit_recorded = True
                # A request that resumes, or that another engine has prefilled, has already been counted.
                # Lookups precede scheduling, so the flag of a remote prefill is still set.
                is_counted = status.req.num_preemptions or is_prefilled_remotely(status.req.kv_transfer_params)
                if not is_counted:
                    progress.saved_from = start + (without or 0)
                return

    def _on_copy(self, request_id: str, tokens: int) -> None:
        if (progress := self._requests.get(request_id)) is not None:
            progress.copied_end = progress.gpu_tokens + tokens

    def _record_prompt(self, request_id: str) -> None:
        """Report a scheduled request's savings and the sources of its prompt."""
        progress = self._requests.get(request_id)
        saved_tokens = 0 if progress is None else self._record_saved(progress)
        request = self._vllm.request(request_id)
        if request is None:
            return
        tier = self._own_tiers[0]
        sources = prompt_sources(request, {TokenSource.ANY_TIER: saved_tokens})
        if progress is not None:
            cached_tokens = sources.total() - sources[TokenSource.COMPUTED]
            tier.record_own_hit(cached_tokens, context_of(progress.status))
        tier.record_prompt(request_id, sources)

    def _record_saved(self, progress: _Progress) -> int:
        """Report and return a request's saved tokens. Its hit and the GPU cache's may have changed as it waited."""
        if progress.saved_from is None:
            return 0
        start = max(progress.saved_from, progress.gpu_tokens)
        if start >= progress.copied_end:
            return 0
        self._own_tiers[0].record_saved(start, progress.copied_end, context_of(progress.status))
        return progress.copied_end - start

    def _search(self, status: Any, search: Callable[[], int | None], run: _DryRun) -> tuple[int | None, int]:
        """Run vLLM's search without side effects. Return the hit in tokens, or None if a lookup is pending, and the
        position at which vLLM would save a checkpoint for later prompts.
        """
        request, junction = status.req, status.req.shared_prefix_boundary
        try:
            with self._vllm.searching(run):
                tokens = search()
            # vLLM settles for whole chunks while a tail's lookup is pending. That would load a second checkpoint.
            undecided = run.pending and status.config.supports_partial_tail
            return None if undecided else tokens, request.shared_prefix_boundary
        finally:
            request.shared_prefix_boundary = junction

    def _load(
        self, keys: list[OffloadKey], run: _DryRun, context: ReqContext, progress: _Progress, excluded: set[OffloadKey]
    ) -> LookupResult:
        """Look up a hit's chunks through vLLM's manager, which loads those that the CPU tier lacks.

        Returns:
            HIT if all chunks are ready, RETRY if the request must wait, and MISS if a chunk cannot be loaded. That
            chunk is added to ``excluded``.
        """
        lookup, result = self._vllm.manager.lookup, HIT
        for key in keys:
            if key in progress.requested and run.found[key] is HIT:
                continue
            result = lookup(key, context)
            if result is HIT_PENDING:
                progress.awaited = key
            elif result is not HIT:
                progress.requested.discard(key)
                excluded.add(key)
                break
            progress.requested.add(key)
        if progress.awaited is not None and not self._vllm.commit(keys[: keys.index(progress.awaited) + 1], context):
            excluded.add(progress.awaited)
            progress.awaited, result = None, MISS
        # The tracker keeps an entry until the CPU tier evicts the chunk, so it must not see the other keys.
        for method, arguments in run.events:
            if arguments[-1] in progress.requested:
                getattr(self._vllm.events, method)(*arguments)
        return result if progress.awaited is None else RETRY

    def _prefetch(self, status: Any, search: Callable[[], int | None]) -> bool:
        """Prefetch the usable prefix to this node, including the chunks that are faster to recompute. Return False if a
        lookup is pending.
        """
        context = context_of(status)
        secondary = self._secondary_lookups(context, at_any_cost=True)
        run = _DryRun(status, self._vllm.manager.primary_tier.lookup, secondary, set())
        tokens, _ = self._search(status, search, run)
        if tokens is None:
            return False
        for tier, keys in itertools.product(self._own_tiers, itertools.chain(*run.chunks_of(tokens))):
            tier.prefetch(keys, context)
        return True

    def _secondary_lookups(self, context: ReqContext, *, at_any_cost: bool = False) -> list[TierLookup]:
        """Return a lookup function for each secondary tier from which vLLM would load the request's chunks."""
        manager = self._vllm.manager
        if self._vllm.loads_suspended:
            return []
        lookups: list[TierLookup] = []
        for tier in manager.secondary_tiers:
            readable = not HAS_ACCESS_MODE or tier.access_mode.can_read
            if not (readable and context.load_tier_filter.allows(tier.medium, tier.locality)):
                continue
            if tier not in self._own_tiers:
                lookups.append(tier.lookup)
            else:
                lookups.append(partial(tier.peek, at_any_cost=True) if at_any_cost else tier.peek)
        return lookups


def _first_without_room(full: list[list[OffloadKey]], windowed: list[list[OffloadKey]], slots: int) -> OffloadKey:
    """Return the key before which a hit must end so that its chunks, including the windows, fit in ``slots`` slots."""
    if not full:
        return windowed[0][-1]
    room = max(0, slots - sum(map(len, windowed)))
    coarsest = min(full, key=len)
    return coarsest[len(coarsest) * room // sum(map(len, full))]
