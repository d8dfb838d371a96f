"""Restricts the loads of vLLM's offloading scheduler to the prefix that is usable in every KV cache group.

vLLM looks up one group after the other, and starts to load each chunk as soon as a tier reports it. It therefore loads
all full-attention chunks before it learns that the state checkpoint or the sliding window at their end is missing.

This module splits the lookup in two. A dry run of vLLM's own search asks all tiers what they hold, and loads nothing.
Then only the chunks of the resulting hit are looked up through vLLM's tiering manager, which loads them. Reusing vLLM's
search keeps its rules, which differ between versions: the last token, draft models, partial tails and per-request
limits. vLLM also still sees where the full-attention hit ends, which is where it saves the missing checkpoint.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any, Final, Protocol, runtime_checkable

from vllm.logger import init_logger
from vllm.v1.kv_offload.base import LookupResult, OffloadKey, ReqContext, get_offload_group_idx, make_offload_key
from vllm.v1.kv_offload.tiering.manager import TieringOffloadingManager

from p2pkv.connectors.vllm.common.hints import wants_prefetch
from p2pkv.connectors.vllm.common.introspection import positions_in
from p2pkv.connectors.vllm.common.versions import HAS_ACCESS_MODE
from p2pkv.connectors.vllm.tier.window_scan import ScanLimiter

logger = init_logger("vllm.p2pkv")

HIT: Final = LookupResult.HIT
HIT_PENDING: Final = LookupResult.HIT_PENDING
MISS: Final = LookupResult.MISS
RETRY: Final = LookupResult.RETRY

ATTEMPTS_MAX: Final = 4
"""Maximum number of searches per request and step for a hit that fits in vLLM's CPU tier. Each search scans the prompt.
The last one considers only the chunks that the CPU tier already holds.
"""

TierLookup = Callable[[OffloadKey, ReqContext], LookupResult]


@runtime_checkable
class PlannedTier(Protocol):
    """The methods of ``P2PKVTier`` that the planner calls. Other tiers are asked through vLLM's ``lookup``."""

    def peek(self, key: OffloadKey, req_context: ReqContext, *, at_any_cost: bool = False) -> LookupResult: ...

    def expect_loads(self, keys: Sequence[OffloadKey], req_context: ReqContext) -> None: ...

    def prefetch(self, keys: Sequence[OffloadKey], req_context: ReqContext) -> None: ...

    def loaded_keys(self, req_context: ReqContext) -> set[OffloadKey]: ...

    def record_hit(self, start: int, end: int, req_context: ReqContext) -> None: ...


@dataclass(slots=True)
class _Progress:
    """The planner's state for one request. It is kept in vLLM's request context, and is freed with it."""

    wants_prefetch: bool
    awaited: OffloadKey | None = None  # the last chunk of the hit that is being written to the CPU tier
    gpu_tokens: int = 0  # the length of the GPU cache's hit when the wait began
    requested: set[OffloadKey] = field(default_factory=set)  # chunks that vLLM's manager has found, and so counted
    hit_recorded: bool = False  # vLLM repeats the lookup while the request waits for GPU pages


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
        self.first_miss: OffloadKey | None = None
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
        elif self.first_miss is None:
            self.first_miss = key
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
                keys = [*state.offload_keys[first : stop - 1], self._key_at(group.group_idx, end)]
            (full if window is None else windowed).append([key for key in keys if key in self.found])
        return full, windowed

    def _list_tails(self, key: OffloadKey, context: ReqContext) -> None:
        """If ``key`` is a partial tail, add the shorter tails that vLLM will try next to the request's known keys.

        vLLM creates these keys one at a time, so the tier would otherwise need one query for each.
        """
        group, positions = get_offload_group_idx(key), positions_in(context)
        if group not in self._tails_unlisted or not positions.get(key, 0) % self._groups[group].tokens_per_chunk:
            return
        self._tails_unlisted.remove(group)
        checkpoints = (
            positions[each]
            for each in self.found
            if self._groups[get_offload_group_idx(each)].requires_cow_source and positions[each] < positions[key]
        )
        start = min(checkpoints, default=self._status.num_locally_computed_tokens)
        for end in range(positions[key], start, -self._status.config.tokens_per_hash):
            context.set_offload_key_position(self._key_at(group, end), end)

    def _key_at(self, group: int, end: int) -> OffloadKey:
        return make_offload_key(self._status.req.block_hashes[end // self._status.config.tokens_per_hash - 1], group)


def install_planner(scheduler: Any | None, slots: int) -> None:
    """Make vLLM's ``OffloadingConnectorScheduler`` load only usable prefixes, by wrapping its private ``_lookup``.

    ``slots`` is the capacity of the CPU tier in chunks. The scheduler may still be under construction.
    """
    if not (hasattr(scheduler, "_lookup") and hasattr(TieringOffloadingManager, "_maybe_process_finished_jobs")):
        logger.warning(
            "p2pkv: cannot plan loads with this vLLM's offloading scheduler, so chunks may be loaded that the engine "
            "cannot use, and prefetch hints are ignored. Run a vLLM version that p2pkv supports."
        )
    elif scheduler is not None and not isinstance(scheduler._lookup, LoadPlanner):  # one serves all tiers
        scheduler._lookup = LoadPlanner(scheduler, slots)


class LoadPlanner:
    """A replacement for the offloading scheduler's ``_lookup``. Runs on the scheduler thread, under vLLM's lock."""

    def __init__(self, scheduler: Any, slots: int) -> None:
        self._scheduler = scheduler
        self._slots = slots
        self._vllm_lookup = scheduler._lookup
        self._scans = ScanLimiter(scheduler)

    @cached_property
    def _own_tiers(self) -> list[PlannedTier]:
        return [tier for tier in self._scheduler.manager.secondary_tiers if isinstance(tier, PlannedTier)]

    def __call__(self, status: Any, *arguments: Any, **named: Any) -> int | None:
        """Return the number of tokens beyond the GPU cache's hit that are ready in the CPU tier, or None to defer the
        request while a lookup or a load is in flight.
        """
        manager, context = self._scheduler.manager, status.req_context
        manager._maybe_process_finished_jobs()
        if (progress := context.get_state(_Progress)) is None:
            context.set_state(progress := _Progress(wants_prefetch(context.kv_hints)))
        if (
            progress.awaited is not None
            and progress.gpu_tokens == status.num_locally_computed_tokens
            and manager.primary_tier.lookup(progress.awaited, context) is HIT_PENDING
        ):
            return None
        progress.awaited, progress.gpu_tokens = None, status.num_locally_computed_tokens
        search: Callable[[], int | None] = partial(self._vllm_lookup, status, *arguments, **named)
        if progress.wants_prefetch:
            if not self._prefetch(status, search):
                return None
            progress.wants_prefetch = False
        first, *others = status.config.kv_group_configs
        if not others and first.sliding_window_size_in_chunks is None:
            return search()  # it stops at the first miss, so all that it loads is usable
        if (tokens := self._plan(status, search, progress)) is not None:
            progress.requested.clear()
        return tokens

    def _plan(self, status: Any, search: Callable[[], int | None], progress: _Progress) -> int | None:
        """Find the longest hit that fits in the CPU tier, and start to load it."""
        manager, context = self._scheduler.manager, status.req_context
        excluded: set[OffloadKey] = set()
        for attempt in range(1, ATTEMPTS_MAX + 1):
            secondary = self._secondary_lookups(context) if attempt < ATTEMPTS_MAX else []
            run = _DryRun(status, manager.primary_tier.lookup, secondary, excluded)
            tokens, junction = self._search(status, search, run)
            if tokens is None:
                return None
            full, windowed = run.chunks_of(tokens)
            keys = list(itertools.chain(*full, *windowed))
            if len(keys) > self._slots:
                excluded.add(_first_without_room(full, windowed, self._slots))
                continue
            if attempt == 1 and run.first_miss is not None:
                manager.lookup(run.first_miss, context)  # for the miss counts in vLLM's own metrics
            result = self._load(keys, run, context, progress, excluded)
            if result is RETRY:
                return None
            if result is HIT:
                if tokens and not progress.hit_recorded:
                    self._record_hit(status, search, tokens, progress)
                status.req.shared_prefix_boundary = junction
                return tokens
        status.partial_tail_boundary = None
        return 0

    def _record_hit(self, status: Any, search: Callable[[], int | None], tokens: int, progress: _Progress) -> None:
        """Tell the tier which part of a hit of ``tokens`` tokens vLLM would have recomputed without its chunks."""
        context, start, tail = status.req_context, status.num_locally_computed_tokens, status.partial_tail_boundary
        for tier in self._own_tiers:
            if loaded := tier.loaded_keys(context):
                run = _DryRun(status, self._scheduler.manager.primary_tier.lookup, [], loaded)
                without, _ = self._search(status, search, run)
                status.partial_tail_boundary = tail
                tier.record_hit(start + (without or 0), start + tokens, context)
                progress.hit_recorded = True
                return

    def _search(self, status: Any, search: Callable[[], int | None], run: _DryRun) -> tuple[int | None, int]:
        """Run vLLM's search without side effects. Return the hit in tokens, or None if a lookup is pending, and the
        position at which vLLM would save a checkpoint for later prompts.
        """
        scheduler, request = self._scheduler, status.req
        saved = scheduler.manager, scheduler._events_tracker, request.shared_prefix_boundary
        scheduler.manager = run
        if scheduler._events_tracker.self_describing_enabled:  # otherwise it records nothing
            scheduler._events_tracker = run
        self._scans.begin()
        try:
            tokens = search()
            # vLLM settles for whole chunks while a tail's lookup is pending. That would load a second checkpoint.
            undecided = run.pending and status.config.supports_partial_tail
            return None if undecided else tokens, request.shared_prefix_boundary
        finally:
            scheduler.manager, scheduler._events_tracker, request.shared_prefix_boundary = saved

    def _load(
        self, keys: list[OffloadKey], run: _DryRun, context: ReqContext, progress: _Progress, excluded: set[OffloadKey]
    ) -> LookupResult:
        """Look up a hit's chunks through vLLM's manager, which loads those that the CPU tier lacks.

        Returns:
            HIT if all chunks are ready, RETRY if the request must wait, and MISS if a chunk cannot be loaded. That
            chunk is added to ``excluded``.
        """
        if absent := [key for key in keys if run.found[key] is MISS]:
            for tier in self._own_tiers:
                tier.expect_loads(absent, context)
        lookup, result = self._scheduler.manager.lookup, HIT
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
        # The tracker keeps an entry until the CPU tier evicts the chunk, so it must not see the other keys.
        for method, arguments in run.events:
            if arguments[-1] in progress.requested:
                getattr(self._scheduler._events_tracker, method)(*arguments)
        return result if progress.awaited is None else RETRY

    def _prefetch(self, status: Any, search: Callable[[], int | None]) -> bool:
        """Prefetch the usable prefix to this node, including the chunks that are faster to recompute. Return False if a
        lookup is pending.
        """
        context = status.req_context
        secondary = self._secondary_lookups(context, at_any_cost=True)
        run = _DryRun(status, self._scheduler.manager.primary_tier.lookup, secondary, set())
        tokens, _ = self._search(status, search, run)
        if tokens is None:
            return False
        for tier, keys in itertools.product(self._own_tiers, itertools.chain(*run.chunks_of(tokens))):
            tier.prefetch(keys, context)
        return True

    def _secondary_lookups(self, context: ReqContext, *, at_any_cost: bool = False) -> list[TierLookup]:
        """Return a lookup function for each secondary tier from which vLLM would load the request's chunks."""
        manager = self._scheduler.manager
        if getattr(manager, "_promotions_held", False):  # vLLM 0.35, after a cache reset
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
