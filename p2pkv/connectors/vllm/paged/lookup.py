"""Queries the agent for the cached prefixes of waiting requests, and prepares their KV loads. Runs on vLLM's scheduler
thread.

The scheduler's agent indexes the whole cell, so it answers for all shards of the engine. A prefix is loaded only if
every KV cache group of every shard has it.

After a request's first failed load, the request may load only blocks that are cached on this node. After a second
failed load, its prefix is recomputed.
"""

from __future__ import annotations

import math
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec

from p2pkv.client.connection import Connection
from p2pkv.connectors.pages.attached import log
from p2pkv.connectors.pages.direct import PROBE_S
from p2pkv.connectors.pages.pool import SharedPool
from p2pkv.connectors.vllm.common.options import ConnectorOptions
from p2pkv.connectors.vllm.common.prefill_rate import PrefillPace
from p2pkv.connectors.vllm.paged.metadata import Blocks, Load
from p2pkv.connectors.vllm.paged.relay import ShardAgents
from p2pkv.connectors.vllm.paged.search import GroupBlocks, PrefixSearch
from p2pkv.errors import Busy, P2PKVError
from p2pkv.types import Layout
from p2pkv.wire.engine import Matched, MatchKeys
from p2pkv.wire.engine_types import BlockOrigin, PrefillRate
from p2pkv.wire.limits import KEYS_MAX

LOAD_S_MIN: Final = PROBE_S + 1.0
"""Minimum timeout for a KV load, in seconds. It leaves time to detect an unresponsive NIXL peer and fall back to
fetching through the agents.
"""
OFFERS_MAX: Final = 500
"""Number of steps for which an idle engine may decline a load before the request tries to recompute instead.

vLLM demands more free pages for a load than for a prefill, and serves no later request meanwhile. An idle step takes
about a millisecond.
"""

_LOCAL_ONLY: Final = bytes.maketrans(bytes([BlockOrigin.PEER]), bytes([BlockOrigin.NONE]))


@dataclass
class _Lookup:
    """The state of one request's prefix lookup, including its pending queries to the agent. Responses may arrive on any
    thread.
    """

    layouts: Sequence[Layout]
    search: PrefixSearch
    timeout_s: float  # per response
    until: float = 0.0
    have: int = -1  # tokens that the engine had when the search was last advanced
    unsent: dict[int, list[range]] = field(default_factory=dict)
    in_flight: int = 0
    responses: deque[tuple[int, list[range], object]] = field(default_factory=deque)
    abandoned: bool = False
    offers: int = 0  # consecutive steps in which an idle engine was offered the load
    stale_report: int | None = None  # the report in which a shard had no agent when the lookup completed

    @property
    def pending(self) -> bool:
        return self.in_flight > len(self.responses)

    def deliver(self, group: int, runs: list[range], response: object) -> None:
        self.responses.append((group, runs, response))


class _Loading(NamedTuple):
    request: Any
    first_hash: bytes
    blocks: int
    tokens: int
    prefill_s: float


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


class Requests:
    """Tracks the cache lookups and KV loads of the scheduler's waiting requests.

    Args:
        unneeded: one function per KV cache group, by group ID. It takes a prefix length in tokens, and returns the
            number of leading tokens that are outside the group's attention window.
        agents: the agents of the engine's shards, if it has more than one shard.
        alignment_tokens: the granularity of vLLM's scheduler, which also accounts for groups that are not shared.
    """

    def __init__(
        self,
        pool: SharedPool,
        options: ConnectorOptions,
        pace: PrefillPace,
        unneeded: Sequence[Callable[[int], int]],
        agents: ShardAgents | None = None,
        alignment_tokens: int = 1,
    ) -> None:
        self._agents = agents
        self._alignment_tokens = alignment_tokens
        self._pool = pool
        self._options = options
        self._pace = pace
        self._unneeded = unneeded
        self._lookups: dict[str, _Lookup] = {}
        self._failures: Counter[str] = Counter()
        self._loading: dict[str, _Loading] = {}
        self._loaded: dict[str, _Loading] = {}  # the load has ended, and the request is waiting to run
        self.failed_blocks = 0
        self.unanswered_blocks: Counter[str] = Counter()
        """Number of blocks treated as misses because their lookup failed, keyed by reason. The caller resets the counts
        after reading them.
        """
        self._new: list[Load] = []
        self._engine_idle = False
        self._wait_left_s = options.lookup_wait_ms / 1000
        self._oldest_pending: tuple[int, _Lookup] | None = None  # with the id of its connection

    @property
    def loading(self) -> bool:
        """Whether any KV load is in flight."""
        return bool(self._loading)

    def loadable(self, request: Any, have: int) -> int | None:
        """Return the number of tokens that a request can load from the cache beyond its first ``have`` tokens.

        Returns None if the result is not known yet, in which case the caller should retry in the next step.
        """
        name, layouts = request.request_id, self._pool.layouts
        self._loaded.pop(name, None)  # vLLM repeats a lookup only after it has freed the loaded pages
        if self._failures[name] > 1:
            return 0
        lookup = self._lookups.get(name)
        if lookup is None or lookup.layouts is not layouts:
            groups = [
                GroupBlocks(
                    _loadable_blocks(request, layout),
                    layout.block_tokens,
                    bool(layout.window_tokens),
                    self._unneeded[layout.group],
                )
                for layout in layouts
            ]
            timeout_s = min(self._options.lookup_deadline_ms / 1000, self._prefill_s(have, request.num_tokens))
            lookup = self._lookups[name] = _Lookup(layouts, PrefixSearch(groups, self._alignment_tokens), timeout_s)
        if not self._resolve(request, lookup, have):
            return 0 if lookup.abandoned else None
        tokens = lookup.search.end - have
        if tokens and self._agents is not None and not all(self._agents.nodes):
            if lookup.stale_report in (None, self._agents.reports):
                lookup.stale_report = self._agents.reports
                return None  # the agent may have returned since the last step
            if not lookup.abandoned:
                self._abandon(lookup, "unavailable")
            return 0
        if tokens and any(self._first_hash(request, have) == each.first_hash for each in self._loading.values()):
            return None  # another request is loading the same prefix, and this one will find it in those pages
        lookup.offers = lookup.offers % OFFERS_MAX + 1 if tokens and self._engine_idle else 0
        return 0 if lookup.offers == OFFERS_MAX else tokens

    def branch_point(self, request: Any) -> int:
        """Return the position up to which a request's attention blocks are cached but cannot be used, because a window
        or a recurrent state is missing there. Return 0 if there is none.
        """
        if (lookup := self._lookups.get(request.request_id)) is None:
            return 0
        return end if (end := lookup.search.attention_end()) > lookup.search.end else 0

    def from_peers(self, request: Any, tokens: int) -> int:
        """Return how many of the tokens that a request loads come from peers rather than from the local arena."""
        return min(tokens, self._lookups[request.request_id].search.tokens_at_peers())

    def allocated(self, request: Any, blocks: Sequence[Sequence[Any]], tokens: int) -> None:
        """Queue the KV load of ``tokens`` tokens into a request's newly allocated GPU pages. ``blocks`` lists the
        allocated pages of each KV cache group.
        """
        if (loaded := self._loaded.pop(request.request_id, None)) and loaded.tokens:  # the request now runs on its hit
            self._pool.record_hit(loaded.tokens, loaded.prefill_s if math.isfinite(loaded.prefill_s) else 0.0)
        if not tokens:
            if (unused := self._lookups.pop(request.request_id, None)) and unused.offers == OFFERS_MAX:
                log.warning("p2pkv: vLLM allocated no pages for a load while it was idle, so the prompt is recomputed")
                self.failed_blocks += (unused.search.end - unused.have) // unused.layouts[0].block_tokens
            return
        lookup, groups = self._lookups[request.request_id], []
        have = lookup.have
        for layout in lookup.layouts:
            keys, size, group_blocks = keys_of(request, layout), layout.block_tokens, blocks[layout.group]
            needed = [at for at in range(have // size, (have + tokens) // size) if not group_blocks[at].is_null]
            groups.append(Blocks(layout, [keys[at] for at in needed], [group_blocks[at].block_id for at in needed]))
        self._loading[request.request_id] = _Loading(
            request,
            self._first_hash(request, have),
            sum(len(group.keys) for group in groups),
            tokens,
            self._prefill_s(have, have + tokens),
        )
        # The engine would prefill these requests one after another, so the timeout is the sum of their prefill times.
        prefill_total_s = max(LOAD_S_MIN, sum(each.prefill_s for each in self._loading.values()))
        self._new.append(Load(request.request_id, groups, min(self._options.load_deadline_ms / 1000, prefill_total_s)))

    def take_loads(self, *, computes: bool) -> list[Load]:
        """Return and clear the KV loads that were queued in this scheduler step. Also reset the time that a step may
        spend blocked on cache lookups to ``lookup_wait_ms``. ``computes`` is whether the step computes any token.
        """
        self._engine_idle = not computes and not self._loading
        self._wait_left_s = self._options.lookup_wait_ms / 1000
        new, self._new = self._new, []
        return new

    def loaded(self, ended: Collection[str], failed: Collection[str]) -> None:
        """Record that all workers have finished the KV loads of the requests in ``ended``. ``failed`` lists the
        requests whose load failed. Loads started by other connectors are ignored.
        """
        for name in ended:
            if not ((load := self._loading.pop(name, None)) and self._lookups.pop(name, None)):
                continue
            if name in failed:
                self._failures[name] += 1
                self.failed_blocks += load.blocks
            self._loaded[name] = load._replace(tokens=0) if name in failed else load

    def take_loaded(self) -> list[Any]:
        """Return and forget the requests whose loads have ended, but which vLLM has not scheduled since."""
        loaded, self._loaded = self._loaded, {}
        return [load.request for load in loaded.values()]

    def finished(self, name: str) -> None:
        """Discard the lookup state of a finished request. An in-flight KV load is not cancelled."""
        self._lookups.pop(name, None)
        self._failures.pop(name, None)
        self._loaded.pop(name, None)

    def _first_hash(self, request: Any, have: int) -> bytes:
        return bytes(request.block_hashes[have // self._pool.layouts[0].hash_block_tokens])

    def _prefill_s(self, first: int, last: int) -> float:
        size = self._pool.layouts[0].hash_block_tokens
        return self._pace.seconds(first // size, (last - first) // size) if self._options.cost_aware else math.inf

    def _resolve(self, request: Any, lookup: _Lookup, have: int) -> bool:
        """Advance a request's prefix lookup by processing responses and sending queries. Return True if the lookup has
        completed, and False if it is pending or was abandoned.

        This method may block. All lookups of one scheduler step together block for at most ``lookup_wait_ms``.
        """
        connection = self._pool.connection
        if connection is not None:
            connection.pump()
        while True:
            self._record_responses(request, lookup)
            if not lookup.unsent and not lookup.in_flight:
                lookup.have, lookup.unsent = have, lookup.search.advance(have)
                lookup.until = time.monotonic() + lookup.timeout_s
                if not lookup.unsent:
                    return True
            if lookup.abandoned:
                return False
            if connection is None:
                return self._abandon(lookup, "unavailable")
            if reason := self._send(connection, request, lookup):
                return self._abandon(lookup, reason)
            if not self._await_responses(connection, lookup):
                return self._abandon(lookup, "timeout") if time.monotonic() >= lookup.until else False

    def _abandon(self, lookup: _Lookup, reason: str) -> bool:
        lookup.abandoned = True
        block_tokens = max(layout.block_tokens for layout in lookup.layouts)
        self.unanswered_blocks[reason] += (lookup.search.end - lookup.have) // block_tokens
        return False

    def _record_responses(self, request: Any, lookup: _Lookup) -> None:
        while lookup.responses:
            group, runs, response = lookup.responses.popleft()
            lookup.in_flight -= 1
            lookup.until = time.monotonic() + lookup.timeout_s
            sources = response.present if isinstance(response, Matched) else b""
            if not sources:
                self.unanswered_blocks["lost"] += sum(map(len, runs))
            lookup.search.record(
                group, runs, sources.translate(_LOCAL_ONLY if self._failures[request.request_id] else None)
            )

    def _send(self, connection: Connection, request: Any, lookup: _Lookup) -> str:
        """Send a prefix lookup's unsent queries to the agent, stopping early if the socket is full.

        Returns the failure reason if the lookup must be abandoned, and an empty string otherwise. A lookup is abandoned
        immediately if the response to an earlier lookup is overdue, so that requests do not wait for a hung agent.
        """
        oldest = self._oldest_pending
        if oldest is None or oldest[0] != id(connection) or not oldest[1].pending:
            self._oldest_pending = id(connection), lookup
        elif time.monotonic() > oldest[1].until + self._options.lookup_deadline_ms / 1000:
            return "timeout"
        for group, runs in list(lookup.unsent.items()):
            query, shard = self._build_query(request, lookup, group, runs), lookup.layouts[group].rank
            try:
                sent = msgspec.structs.replace(query, before=[], for_peer=True) if shard else query
                connection.submit(sent, partial(lookup.deliver, group, runs))
            except P2PKVError as error:
                return "" if isinstance(error, Busy) else "unavailable"
            if shard and self._agents is not None:
                self._agents.lookups.append((shard, query))
            del lookup.unsent[group]
            lookup.in_flight += 1
        return ""

    def _await_responses(self, connection: Connection, lookup: _Lookup) -> bool:
        """Wait for the agent to answer a prefix lookup's in-flight queries, and return whether any response has
        arrived.

        All lookups of one scheduler step together wait for at most ``lookup_wait_ms``.
        """
        until = min(lookup.until, time.monotonic() + self._wait_left_s)
        while lookup.pending and (now := time.monotonic()) < until:
            connection.wait_readable(until - now, unless=lambda: not lookup.pending)
            self._wait_left_s -= time.monotonic() - now
        return bool(lookup.responses)

    def _build_query(self, request: Any, lookup: _Lookup, group: int, runs: list[range]) -> MatchKeys:
        layout, first, pace, before = lookup.layouts[group], runs[0].start, PrefillRate(), []
        if not layout.window_tokens:  # the blocks of a windowed group do not form a prefix chain
            hashes_per_block = layout.block_tokens // layout.hash_block_tokens
            if self._options.cost_aware and not layout.rank:  # shards load in parallel, so the first stands for all
                pace = self._pace.of(first * hashes_per_block, hashes_per_block)
            if first <= KEYS_MAX and first == lookup.have // layout.block_tokens:
                before = keys_of(request, layout, range(first))
        keys = [key for run in runs for key in keys_of(request, layout, run)]
        return MatchKeys(layout.namespace, keys, False, *pace, first, before)
