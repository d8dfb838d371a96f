"""Queries the agent for the cached prefixes of waiting requests. Runs on vLLM's scheduler thread.

The scheduler's agent indexes the whole cell, so it answers for all shards of the engine. A prefix is loaded only if
every KV cache group of every shard has it. If the engine's hits may end inside a block, a second search follows.

The cell changes while a request waits for pages, so its lookup is repeated. vLLM lets later requests overtake one whose
result is unknown, so the previous result stands in while the new one is pending.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Any, Final

import msgspec

from p2pkv.client.connection import Connection
from p2pkv.client.tracing import sampled_context
from p2pkv.connectors.link.prefill_rate import US_MAX, PrefillPace
from p2pkv.connectors.link.verify_reports import is_from_verify
from p2pkv.connectors.pages.pool import SharedPool
from p2pkv.connectors.vllm.common.options import ConnectorOptions
from p2pkv.connectors.vllm.paged.findings import Findings, Span
from p2pkv.connectors.vllm.paged.limits import Limits
from p2pkv.connectors.vllm.paged.partial_hits import PartialHits
from p2pkv.connectors.vllm.paged.partial_search import PartialSearch
from p2pkv.connectors.vllm.paged.relay import ShardAgents
from p2pkv.connectors.vllm.paged.search import GroupBlocks, PrefixSearch
from p2pkv.errors import Busy, P2PKVError
from p2pkv.fetch.plan import SAVING_MIN
from p2pkv.types import Layout, Status
from p2pkv.wire.causes import Cause
from p2pkv.wire.engine import Matched, MatchKeys
from p2pkv.wire.engine_types import BlockOrigin, PrefillRate
from p2pkv.wire.limits import KEYS_MAX
from p2pkv.wire.token_sources import TokenSource

PREFILL_WEIGHT_MAX: Final = 2
"""On a busy engine, a load may take this many times as long as the prefill that it replaces. More would favor the
running requests further, but a waiting load holds its pages, and its own TTFT must stay bounded.
"""
REFRESH_S: Final = 0.25
"""The age at which a waiting request's lookup is repeated. Gossip takes about as long to announce a new block."""

_LOCAL_ONLY: Final = bytes.maketrans(bytes([BlockOrigin.PEER]), bytes([BlockOrigin.NONE]))


@dataclass
class Lookup:
    """The state of one request's prefix lookup, including its pending queries to the agent. Responses may arrive on any
    thread.
    """

    layouts: Sequence[Layout]
    search: PrefixSearch
    findings: Findings
    load_tokens: int
    timeout_s: float  # per response
    arena_only: bool
    repeated: bool  # statistics and the eviction policy see only a request's first lookup
    refresh_at: float
    until: float = 0.0
    have: int = -1  # tokens that the engine had when the search was last advanced
    unsent: dict[int, list[range]] = field(default_factory=dict)
    in_flight: int = 0
    responses: deque[tuple[int, list[range], object]] = field(default_factory=deque)
    abandoned: str = ""  # the reason
    complete: bool = False
    prefill_weight: int = 1  # the number of requests for which the time of its prefill counts
    reported: set[int] = field(default_factory=set)  # the groups whose hit in the engine's own cache the agent knows
    queried: set[int] = field(default_factory=set)  # the groups of which a query has been sent
    partial: PartialSearch | None = None  # while it is set, all queries are its own

    @property
    def end(self) -> int:
        """The length in tokens of the prefix to load, once the lookup is complete."""
        return max(self.search.end, 0 if self.partial is None else self.partial.end)

    def keys_to_load(self, request: Any, group: int, blocks: Sequence[int], end: int) -> list[bytes]:
        """Return the hashes of some of a layout's blocks, for a load that ends at ``end``."""
        layout = self.layouts[group]
        keys = keys_of(request, layout, range(end // layout.block_tokens))
        if self.partial is not None and end == self.partial.end and end % layout.block_tokens:
            keys.append(request.block_hashes[self.partial.last_unit(group)])
        return [keys[at] for at in blocks]

    def tokens_at_peers(self) -> int:
        """Return how many tokens of the prefix come from peers rather than from the local arena."""
        if self.partial is None or not self.partial.end:
            return self.search.tokens_at_peers(self.search.end)
        start = max(self.have, self.partial.start)
        is_at_peer = self.partial.origin == BlockOrigin.PEER
        return self.search.tokens_at_peers(start) + (self.partial.end - start) * is_at_peer

    def sources(self, end: int) -> Counter[TokenSource]:
        """Return the tokens of a load that ends at ``end``, by the fastest tier that held them."""
        if self.partial is None or end != self.partial.end:
            return self.findings.sources(range(self.have, end))
        start = max(self.have, self.partial.start)
        return self.findings.sources(range(self.have, start)) + Counter({self.partial.source: end - start})

    @property
    def pending(self) -> bool:
        return self.in_flight > len(self.responses)

    def receiver(self, group: int, runs: list[range]) -> Callable[[object], None]:
        """Return the callback for the response to a query."""
        responses = self.responses
        return lambda response: responses.append((group, runs, response))

    def time_out(self) -> None:
        """Stop waiting for the agent. If the search of whole blocks has ended, its result stands."""
        if self.partial is None:
            self.abandoned = "timeout"
            return
        self.partial.time_out()
        self.unsent = {}
        self.in_flight = 0
        self.responses = deque()  # late responses go to the previous queue


@dataclass
class _Waiting:
    """The lookups of one waiting request."""

    lookup: Lookup
    step: int  # the last one in which vLLM asked for the result
    refresh: Lookup | None = None
    awaited: Lookup | None = None  # the only refresh for which the request is deferred, so that it cannot starve
    stale_report: int | None = None  # the report in which a shard had no agent when the lookup completed
    counted_as_failed: bool = False


def keys_of(request: Any, layout: Layout, blocks: range | None = None) -> list[bytes]:
    """Return a request's block hashes for the block indexes in ``blocks``. Defaults to all blocks that the request can
    load.
    """
    step = layout.block_tokens // layout.hash_block_tokens
    blocks = range(_loadable_blocks(request, layout)) if blocks is None else blocks
    return list(request.block_hashes[(blocks.start + 1) * step - 1 : blocks.stop * step : step])


def _loadable_blocks(request: Any, layout: Layout) -> int:
    """Return the number of full KV blocks that a request can load. The request's last token is excluded, because vLLM
    must always compute that token.
    """
    hashed_tokens = len(request.block_hashes) * layout.hash_block_tokens
    return int(min(hashed_tokens, request.num_tokens - 1) // layout.block_tokens)


class Lookups:
    """Tracks the cache lookups of the scheduler's waiting requests.

    Args:
        unneeded: one function per KV cache group, by group ID. It takes a prefix length in tokens, and returns the
            number of leading tokens that are outside the group's attention window.
        agents: the agents of the engine's shards, if it has more than one shard.
        alignment_tokens: the granularity of vLLM's scheduler, which also accounts for groups that are not shared.
        partial_hits: given if the engine's hits may end inside a block.
    """

    def __init__(
        self,
        pool: SharedPool,
        options: ConnectorOptions,
        pace: PrefillPace,
        unneeded: Sequence[Callable[[int], int]],
        agents: ShardAgents | None = None,
        alignment_tokens: int = 1,
        partial_hits: PartialHits | None = None,
    ) -> None:
        self._partial_hits = partial_hits
        self._agents = agents
        self._alignment_tokens = alignment_tokens
        self._pool = pool
        self._options = options
        self._pace = pace
        self._unneeded = unneeded
        self._waiting: dict[str, _Waiting] = {}
        self.answered_blocks: Counter[str] = Counter()
        """Number of blocks in requests' first lookups, keyed by result. The caller resets the counts."""
        self.unanswered_blocks: Counter[str] = Counter()
        """Number of blocks treated as misses because their lookup failed, keyed by reason. The caller resets the counts
        after reading them.
        """
        self._prefill_weight = 1
        self._step = 0
        self._wait_left_s = options.lookup_wait_ms / 1000

    def find(self, request: Any, have: int, limits: Limits) -> int | None:
        """Return the number of tokens that the cache has for a request beyond its first ``have`` tokens, or None if
        that is not known yet.
        """
        waiting = self._waiting.get(request.request_id)
        if waiting is None or waiting.lookup.layouts is not self._pool.layouts:
            waiting = _Waiting(self._new_lookup(request, have, limits, repeated=False), self._step)
            self._waiting[request.request_id] = waiting
        polled, waiting.step = waiting.step >= self._step - 1, self._step
        waiting.lookup.complete = self._resolve(request, waiting.lookup, have)
        if not (waiting.lookup.complete or waiting.lookup.abandoned):
            return None
        if waiting.lookup.complete and have and not waiting.lookup.repeated:
            self._report_own_hit(request, waiting.lookup)
        if not self._refresh(request, waiting, have, limits, polled=polled):
            return None
        tokens = waiting.lookup.end - have if waiting.lookup.complete else 0
        if tokens and self._agents is not None and not all(self._agents.nodes):
            if waiting.stale_report in (None, self._agents.reports):
                waiting.stale_report = self._agents.reports
                return None  # the agent may have returned since the last step
            self._count_failure(waiting, "unavailable")
            return 0
        if waiting.lookup.abandoned:
            self._count_failure(waiting, waiting.lookup.abandoned)
        return tokens

    def is_pending(self, name: str) -> bool:
        """Return whether a request has a lookup that awaits the agent's response."""
        return name in self._waiting and self.result(name).pending

    def result(self, name: str) -> Lookup:
        """Return the lookup from which :meth:`find` last answered for a request."""
        return self._waiting[name].lookup

    def explain(self, name: str) -> list[Span]:
        """Return why a request would compute each part of its prompt, or an empty list if it has no lookup."""
        if name not in self._waiting:
            return []
        lookup = self.result(name)
        search = lookup.search
        if not lookup.complete:
            return [Span(search.limit, Cause.LOOKUP_FAILED)]
        can_load = self._agents is None or all(self._agents.nodes)
        missed = lookup.findings.explain(search.end, search.limit)
        return [
            Span(lookup.have, Cause.UNCACHEABLE),  # some models recompute the end of their own hit
            Span(lookup.end, Cause.UNUSED if can_load else Cause.LOOKUP_FAILED),
            *(missed if lookup.partial is None else lookup.partial.explain(missed)),
        ]

    def branch_point(self, name: str) -> int:
        """Return the position up to which a request's attention blocks are cached but cannot be used, because a window
        or a recurrent state is missing there. Return 0 if there is none.
        """
        if name not in self._waiting:
            return 0
        lookup = self.result(name)
        return end if (end := lookup.search.attention_end()) > lookup.end else 0

    def tokens_at_peers(self, name: str, tokens: int) -> int:
        """Return how many of the tokens that a request loads come from peers rather than from the local arena."""
        return min(tokens, self.result(name).tokens_at_peers())

    def prefill_s(self, first: int, last: int) -> float:
        """Return the estimated time to compute the tokens between two positions, or infinity if it is not used."""
        return self.measured_prefill_s(first, last) if self._options.cost_aware else math.inf

    def measured_prefill_s(self, first: int, last: int) -> float:
        """Return the estimated time to compute the tokens between two positions, or infinity if it is unknown."""
        size = self._pool.layouts[0].hash_block_tokens
        return self._pace.seconds(first // size, (last - first) // size)

    def discard(self, name: str) -> None:
        """Discard a request's lookups, if it has any."""
        self._waiting.pop(name, None)

    def on_scheduled(self, requests: int) -> None:
        """Record how many requests a step computes. A prefill would delay them all, whereas a load delays none."""
        self._prefill_weight = min(1 + requests, PREFILL_WEIGHT_MAX)

    def end_step(self) -> None:
        """Let the next scheduler step block on lookups for ``lookup_wait_ms`` again."""
        self._step += 1
        self._wait_left_s = self._options.lookup_wait_ms / 1000

    def report(self, layout: Layout, report: MatchKeys) -> None:
        """Send a lookup without keys to the agent of a layout's shard, unless that agent is gone or busy."""
        connection = self._pool.connection
        if layout.rank and self._agents is not None:
            self._agents.lookups.append((layout.rank, report))
        elif connection is not None:
            with contextlib.suppress(P2PKVError):  # the blocks stay shared from their pages
                connection.submit(report, lambda response: None)

    def _new_lookup(self, request: Any, have: int, limits: Limits, *, repeated: bool) -> Lookup:
        layouts = self._pool.layouts
        groups = [
            GroupBlocks(
                _loadable_blocks(request, each), each.block_tokens, bool(each.window_tokens), self._unneeded[each.group]
            )
            for each in layouts
        ]
        search = PrefixSearch(groups, self._alignment_tokens, limits.load_tokens)
        timeout_s = min(self._options.lookup_deadline_ms / 1000, self.prefill_s(have, request.num_tokens))
        findings = Findings(layouts, [group.blocks for group in groups])
        refresh_at = time.monotonic() + REFRESH_S
        return Lookup(layouts, search, findings, limits.load_tokens, timeout_s, limits.arena_only, repeated, refresh_at)

    def _refresh(self, request: Any, waiting: _Waiting, have: int, limits: Limits, *, polled: bool) -> bool:
        """Repeat a lookup that has become old. Return False if the request must wait for the new result.

        ``polled`` is whether vLLM also asked in the previous step. If it did not, the result may have any age.
        """
        if (waiting.refresh is None or not polled) and time.monotonic() >= waiting.lookup.refresh_at:
            repeated = waiting.lookup.abandoned != "unavailable"  # otherwise no agent has seen the request yet
            waiting.refresh = self._new_lookup(request, have, limits, repeated=repeated)
            if not polled and waiting.awaited is None:
                waiting.awaited = waiting.refresh
        if (refresh := waiting.refresh) is None:
            return True
        refresh.complete = self._resolve(request, refresh, have)
        if refresh.complete:
            waiting.lookup, waiting.refresh = refresh, None
        elif refresh.abandoned:
            waiting.lookup.refresh_at, waiting.refresh = time.monotonic() + REFRESH_S, None
        return waiting.refresh is None or refresh is not waiting.awaited

    def _report_own_hit(self, request: Any, lookup: Lookup) -> None:
        """Send the agent the blocks that hit in the engine's own cache, unless a query has named them. The agent saves
        them again if its arena has evicted them.
        """
        for group, layout in enumerate(lookup.layouts):
            if group in lookup.reported or self._pool.connection is None:
                continue
            lookup.reported.add(group)
            size = layout.block_tokens
            blocks = range(self._unneeded[layout.group](lookup.have) // size, lookup.have // size)[:KEYS_MAX]
            keys = keys_of(request, layout, blocks)
            is_covered = group in lookup.queried or request.num_preemptions > 0 or is_from_verify(request)
            self.report(layout, MatchKeys(layout.namespace, [], False, before=keys, for_peer=True, covered=is_covered))

    def _count_failure(self, waiting: _Waiting, reason: str) -> None:
        if not waiting.counted_as_failed:
            waiting.counted_as_failed, lookup = True, waiting.lookup
            block_tokens = max(layout.block_tokens for layout in lookup.layouts)
            self.unanswered_blocks[reason] += (lookup.search.end - lookup.have) // block_tokens

    def _resolve(self, request: Any, lookup: Lookup, have: int) -> bool:
        """Advance a request's prefix lookup by processing responses and sending queries. Return True if the lookup has
        completed, and False if it is pending or was abandoned.

        This method may block. All lookups of one scheduler step together block for at most ``lookup_wait_ms``.
        """
        connection = self._pool.connection
        if connection is not None:
            connection.pump()
        while True:
            self._record_responses(lookup)
            if not lookup.unsent and not lookup.in_flight:
                lookup.unsent = self._advance(request, lookup, have)
                lookup.until = time.monotonic() + lookup.timeout_s
                if not lookup.unsent:
                    return True
            if connection is None:
                lookup.abandoned = lookup.abandoned or "unavailable"
                return False
            failure = lookup.abandoned or self._send(connection, request, lookup)
            if failure == "unavailable":
                lookup.abandoned = failure
                return False
            if not failure and self._await_responses(connection, lookup):
                continue
            if not failure and time.monotonic() < lookup.until:
                return False
            lookup.time_out()
            if lookup.partial is None:
                return False

    def _advance(self, request: Any, lookup: Lookup, have: int) -> dict[int, list[range]]:
        """Return the next queries of a lookup that has none in flight, by layout."""
        if have != lookup.have:
            lookup.have = have
            lookup.partial = None
        queries = lookup.search.advance(have)
        if queries or self._partial_hits is None:
            return queries
        search = lookup.search
        # vLLM would drop a load that does not exceed its own hit.
        floor = search.end if search.end > have else self._partial_hits.own_hit(request, have)
        if lookup.partial is None or lookup.partial.floor != floor:
            unit_tokens = lookup.layouts[0].hash_block_tokens
            has_attention = not all(group.windowed for group in search.groups)
            lookup.partial = PartialSearch(
                search.groups,
                unit_tokens,
                hashed_tokens=len(request.block_hashes) * unit_tokens,
                cached_end=max(
                    search.end, min(search.attention_end(), search.limit) if has_attention else search.limit
                ),
                step_tokens=search.step,
                floor=floor,
                limit=min(self._partial_hits.limit(request), have + lookup.load_tokens),
                weighs_cost=self._options.cost_aware,
            )
        return lookup.partial.advance()

    def _record_responses(self, lookup: Lookup) -> None:
        while lookup.responses:
            group, runs, response = lookup.responses.popleft()
            lookup.in_flight -= 1
            lookup.until = time.monotonic() + lookup.timeout_s
            sources = response.present if isinstance(response, Matched) else b""
            loadable = sources.translate(_LOCAL_ONLY if lookup.arena_only else None)
            if lookup.partial is not None:
                lookup.partial.record(group, loadable, response.sources if isinstance(response, Matched) else b"")
                continue
            if not lookup.repeated:
                self._count_response(lookup, response, sum(map(len, runs)))
            lookup.findings.record(group, runs, response, arena_only=lookup.arena_only)
            lookup.search.record(group, runs, loadable)

    def _count_response(self, lookup: Lookup, response: object, blocks: int) -> None:
        if not isinstance(response, Matched):
            self.unanswered_blocks["lost"] += blocks
            return
        local, peer = response.present.count(BlockOrigin.LOCAL), response.present.count(BlockOrigin.PEER)
        recompute = response.statuses.count(Status.RECOMPUTE)
        self.answered_blocks.update(local=local, recompute=recompute, miss=blocks - local - peer - recompute)
        self.answered_blocks["unused" if lookup.arena_only else "peer"] += peer

    def _send(self, connection: Connection, request: Any, lookup: Lookup) -> str:
        """Send a prefix lookup's unsent queries to the agent, stopping early if the socket is full.

        Returns the failure reason if the lookup must be abandoned, and an empty string otherwise. A lookup is abandoned
        immediately if the agent has been silent for ``lookup_deadline_ms``, so that requests do not wait for it.
        """
        if connection.silent_s() > self._options.lookup_deadline_ms / 1000:
            return "timeout"
        for group, runs in list(lookup.unsent.items()):
            shard = lookup.layouts[group].rank
            if lookup.partial is None:
                query = self._build_query(request, lookup, group, runs)
            else:
                query = self._build_partial_query(request, lookup, lookup.partial, group, runs[0])
            try:
                sent = msgspec.structs.replace(query, before=[], for_peer=True) if shard else query
                connection.submit(sent, lookup.receiver(group, runs))
            except P2PKVError as error:
                return "" if isinstance(error, Busy) else "unavailable"
            del lookup.unsent[group]
            lookup.in_flight += 1
            if lookup.partial is not None:
                continue
            if shard and self._agents is not None and not lookup.repeated:
                self._agents.lookups.append((shard, msgspec.structs.replace(query, trace=None)))
            lookup.queried.add(group)
            if query.before:
                lookup.reported.add(group)
        return ""

    def _await_responses(self, connection: Connection, lookup: Lookup) -> bool:
        """Wait for the agent to answer a prefix lookup's in-flight queries, and return whether any response has
        arrived.

        All lookups of one scheduler step together wait for at most ``lookup_wait_ms``.
        """
        until = min(lookup.until, time.monotonic() + self._wait_left_s)
        while lookup.pending and (now := time.monotonic()) < until:
            connection.wait_readable(until - now, unless=lambda: not lookup.pending)
            self._wait_left_s -= time.monotonic() - now
        return bool(lookup.responses)

    def _build_partial_query(
        self, request: Any, lookup: Lookup, search: PartialSearch, group: int, units: range
    ) -> MatchKeys:
        """Build a query of hashes from inside blocks. They are no prompt's blocks, so the agent must not count them."""
        layout = lookup.layouts[group]
        pace = PrefillRate()
        if search.is_weighing:
            block_units = layout.block_tokens // layout.hash_block_tokens
            pace = self._pace.of(units.start // block_units * block_units, block_units)
            lookup.prefill_weight = max(lookup.prefill_weight, self._prefill_weight)
            # The part of the block that saves nothing counts as overhead.
            unsaved_share = max(0.0, 1 - (search.end - search.floor) / layout.block_tokens)
            unsaved_us = math.floor((1 - SAVING_MIN) * unsaved_share * lookup.prefill_weight * pace.block_us)
            pace = pace._replace(overhead_us=min(US_MAX, pace.overhead_us + unsaved_us))
        keys = request.block_hashes[units.start : units.stop]
        return MatchKeys(
            layout.namespace,
            keys,
            False,
            *pace,
            for_peer=True,
            reported=True,
            covered=True,
            prefill_weight=lookup.prefill_weight,
        )

    def _build_query(self, request: Any, lookup: Lookup, group: int, runs: list[range]) -> MatchKeys:
        layout, first, pace, before = lookup.layouts[group], runs[0].start, PrefillRate(), []
        if not layout.window_tokens:  # the blocks of a windowed group do not form a prefix chain
            hashes_per_block = layout.block_tokens // layout.hash_block_tokens
            if self._options.cost_aware and not layout.rank:  # shards load in parallel, so the first stands for all
                pace = self._pace.of(first * hashes_per_block, hashes_per_block)
                lookup.prefill_weight = max(lookup.prefill_weight, self._prefill_weight)
            if not lookup.repeated and first <= KEYS_MAX and first == lookup.have // layout.block_tokens:
                before = keys_of(request, layout, range(first))
        keys = list(chain.from_iterable(keys_of(request, layout, run) for run in runs))
        synthetic = is_from_verify(request)
        resumes = request.num_preemptions > 0  # finding its own blocks again is no reuse
        trace = None if lookup.repeated else sampled_context(request.trace_headers)  # a long wait adds no spans
        return MatchKeys(
            layout.namespace,
            keys,
            False,
            *pace,
            first,
            before,
            lookup.repeated,
            reported=True,
            covered=resumes or synthetic,
            synthetic=synthetic,
            trace=trace,
            prefill_weight=lookup.prefill_weight,
        )
