"""Looks up the prefixes of waiting requests at the agent, and plans their loads. For the scheduler's thread.

After a failed load, a request is offered only what has reached the arena meanwhile; after a second one, nothing.
"""

from __future__ import annotations

import math
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

from p2pkv.client.connection import Connection
from p2pkv.connectors._vllm_options import ConnectorOptions
from p2pkv.connectors._vllm_pace import PrefillPace
from p2pkv.connectors.pages.direct import PROBE_S
from p2pkv.connectors.pages.pool import SharedPool
from p2pkv.connectors.vllm_pages.search import GroupBlocks, PrefixSearch
from p2pkv.connectors.vllm_pages.steps import Blocks, Load
from p2pkv.errors import Busy, P2PKVError
from p2pkv.types import Layout
from p2pkv.wire.engine import Matched, MatchKeys
from p2pkv.wire.engine_types import Pace, Source
from p2pkv.wire.limits import KEYS_MAX

LOAD_S_MIN: Final = PROBE_S + 1.0
"""However short the prefill: enough to find that a holder's pages cannot be read, and to go through the arenas."""


_LOCAL_ONLY: Final = bytes.maketrans(bytes([Source.PEER]), bytes([Source.NONE]))


@dataclass
class _Lookup:
    """One request's search, and its questions in the current round. Any thread may deliver an answer."""

    layouts: Sequence[Layout]
    search: PrefixSearch
    patience_s: float  # for each answer
    until: float = 0.0
    have: int = -1  # tokens that the engine had when the search was last advanced
    unsent: dict[int, list[range]] = field(default_factory=dict)
    in_flight: int = 0
    answers: deque[tuple[int, list[range], object]] = field(default_factory=deque)
    abandoned: bool = False

    @property
    def waits(self) -> bool:
        return self.in_flight > len(self.answers)

    def take(self, group: int, runs: list[range], answer: object) -> None:
        self.answers.append((group, runs, answer))


class _Loading(NamedTuple):
    first_hash: bytes
    blocks: int
    prefill_s: float


def keys_of(request: Any, layout: Layout, blocks: range | None = None) -> list[bytes]:
    """Return the keys of these blocks of a request; by default of all that it can load."""
    step = layout.block_tokens // layout.hash_block_tokens
    blocks = range(_loadable_blocks(request, layout)) if blocks is None else blocks
    return list(request.block_hashes[(blocks.start + 1) * step - 1 : blocks.stop * step : step])


def _loadable_blocks(request: Any, layout: Layout) -> int:
    """A request's last token is always computed."""
    hashed_tokens = len(request.block_hashes) * layout.hash_block_tokens
    return int(min(hashed_tokens, request.num_tokens - 1) // layout.block_tokens)


class Requests:
    """``unneeded``: by group, how many of so many tokens its attention does not look at any more."""

    def __init__(
        self, pool: SharedPool, options: ConnectorOptions, pace: PrefillPace, unneeded: Sequence[Callable[[int], int]]
    ) -> None:
        self._pool = pool
        self._options = options
        self._pace = pace
        self._unneeded = unneeded
        self._lookups: dict[str, _Lookup] = {}
        self._failures: Counter[str] = Counter()
        self._loading: dict[str, _Loading] = {}
        self.failed_blocks = 0
        self.unanswered_blocks: Counter[str] = Counter()
        """Blocks that counted as misses because their lookup failed, by reason. The caller takes and clears it."""
        self._new: list[Load] = []
        self._wait_left_s = options.lookup_wait_ms / 1000
        self._overdue: tuple[int, _Lookup] | None = None  # with the id of its connection

    def loadable(self, request: Any, have: int) -> int | None:
        """Return how many tokens after the first ``have`` can be loaded. None: ask again in the next step."""
        name, layouts = request.request_id, self._pool.layouts
        if self._failures[name] > 1:
            return 0
        lookup = self._lookups.get(name)
        if lookup is None or lookup.layouts is not layouts:
            groups = [
                GroupBlocks(
                    _loadable_blocks(request, layout), layout.block_tokens, bool(layout.window_tokens), unneeded
                )
                for layout, unneeded in zip(layouts, self._unneeded, strict=True)
            ]
            patience_s = min(self._options.lookup_deadline_ms / 1000, self._prefill_s(have, request.num_tokens))
            lookup = self._lookups[name] = _Lookup(layouts, PrefixSearch(groups), patience_s)
        if not self._resolve(request, lookup, have):
            return 0 if lookup.abandoned else None
        tokens = lookup.search.end - have
        if tokens and any(self._first_hash(request, have) == each.first_hash for each in self._loading.values()):
            return None  # another request is loading the same prefix, and this one will find it in those pages
        return tokens

    def from_peers(self, request: Any, tokens: int) -> int:
        """Return how many of the tokens that the request loads were not in the arena."""
        return min(tokens, self._lookups[request.request_id].search.tokens_at_peers())

    def allocated(self, request: Any, blocks: Sequence[Sequence[Any]], tokens: int) -> None:
        """The request has pages, by group, and is to load so many tokens."""
        if not tokens:
            self._lookups.pop(request.request_id, None)
            return
        lookup, groups = self._lookups[request.request_id], []
        have = lookup.have
        for layout, its in zip(lookup.layouts, blocks, strict=True):
            keys, size = keys_of(request, layout), layout.block_tokens
            needed = [at for at in range(have // size, (have + tokens) // size) if not its[at].is_null]
            groups.append(Blocks(layout, [keys[at] for at in needed], [its[at].block_id for at in needed]))
        self._loading[request.request_id] = _Loading(
            self._first_hash(request, have),
            sum(len(group.keys) for group in groups),
            self._prefill_s(have, have + tokens),
        )
        # The engine would compute them one after another, so they race against all their prefills together.
        worth_s = max(LOAD_S_MIN, sum(each.prefill_s for each in self._loading.values()))
        self._new.append(Load(request.request_id, groups, min(self._options.load_deadline_ms / 1000, worth_s)))

    def take_loads(self) -> list[Load]:
        """At the end of a step."""
        self._wait_left_s = self._options.lookup_wait_ms / 1000
        new, self._new = self._new, []
        return new

    def loaded(self, ended: Collection[str], failed: Collection[str]) -> None:
        """All workers are done with these requests' loads, which may be another connector's."""
        for name in ended:
            if (load := self._loading.pop(name, None)) and self._lookups.pop(name, None) and name in failed:
                self._failures[name] += 1
                self.failed_blocks += load.blocks

    def finished(self, name: str) -> None:
        """Forget a request. Its load goes on to its end."""
        self._lookups.pop(name, None)
        self._failures.pop(name, None)

    def _first_hash(self, request: Any, have: int) -> bytes:
        return bytes(request.block_hashes[have // self._pool.layouts[0].hash_block_tokens])

    def _prefill_s(self, first: int, last: int) -> float:
        size = self._pool.layouts[0].hash_block_tokens
        return self._pace.seconds(first // size, (last - first) // size) if self._options.cost_aware else math.inf

    def _resolve(self, request: Any, lookup: _Lookup, have: int) -> bool:
        """Advance a lookup as far as this step may wait. Returns whether its search has ended."""
        connection = self._pool.connection
        if connection is not None:
            connection.pump()
        while True:
            self._record_answers(request, lookup)
            if not lookup.unsent and not lookup.in_flight:
                lookup.have, lookup.unsent = have, lookup.search.advance(have)
                lookup.until = time.monotonic() + lookup.patience_s
                if not lookup.unsent:
                    return True
            if lookup.abandoned:
                return False
            if connection is None:
                return self._abandon(lookup, "unavailable")
            if reason := self._send(connection, request, lookup):
                return self._abandon(lookup, reason)
            if not self._await_answers(connection, lookup):
                return self._abandon(lookup, "timeout") if time.monotonic() >= lookup.until else False

    def _abandon(self, lookup: _Lookup, reason: str) -> bool:
        lookup.abandoned = True
        block_tokens = max(layout.block_tokens for layout in lookup.layouts)
        self.unanswered_blocks[reason] += (lookup.search.end - lookup.have) // block_tokens
        return False

    def _record_answers(self, request: Any, lookup: _Lookup) -> None:
        while lookup.answers:
            group, runs, answer = lookup.answers.popleft()
            lookup.in_flight -= 1
            lookup.until = time.monotonic() + lookup.patience_s
            sources = answer.present if isinstance(answer, Matched) else b""
            if not sources:
                self.unanswered_blocks["lost"] += sum(map(len, runs))
            lookup.search.record(
                group, runs, sources.translate(_LOCAL_ONLY if self._failures[request.request_id] else None)
            )

    def _send(self, connection: Connection, request: Any, lookup: _Lookup) -> str:
        """Send the questions that the socket takes. Returns the reason if the lookup cannot go on.

        No request waits for an agent that has owed an answer for longer than the deadline.
        """
        owed = self._overdue
        if owed is None or owed[0] != id(connection) or not owed[1].waits:
            self._overdue = id(connection), lookup
        elif time.monotonic() > owed[1].until + self._options.lookup_deadline_ms / 1000:
            return "timeout"
        for group, runs in list(lookup.unsent.items()):
            try:
                connection.submit(self._question(request, lookup, group, runs), partial(lookup.take, group, runs))
            except P2PKVError as error:
                return "" if isinstance(error, Busy) else "unavailable"
            del lookup.unsent[group]
            lookup.in_flight += 1
        return ""

    def _await_answers(self, connection: Connection, lookup: _Lookup) -> bool:
        """Wait for the questions in flight, within this step's budget. Returns whether there is an answer to record."""
        until = min(lookup.until, time.monotonic() + self._wait_left_s)
        while lookup.waits and (now := time.monotonic()) < until:
            connection.wait_readable(until - now, unless=lambda: not lookup.waits)
            self._wait_left_s -= time.monotonic() - now
        return bool(lookup.answers)

    def _question(self, request: Any, lookup: _Lookup, group: int, runs: list[range]) -> MatchKeys:
        layout, first, pace, before = lookup.layouts[group], runs[0].start, Pace(), []
        if not layout.window_tokens:  # a window's blocks are no chain
            hashes_per_block = layout.block_tokens // layout.hash_block_tokens
            if self._options.cost_aware:
                pace = self._pace.of(first * hashes_per_block, hashes_per_block)
            if first <= KEYS_MAX and first == lookup.have // layout.block_tokens:
                before = keys_of(request, layout, range(first))
        keys = [key for run in runs for key in keys_of(request, layout, run)]
        return MatchKeys(layout.namespace, keys, False, *pace, first, before)
