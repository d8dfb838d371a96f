"""One node's copy of the deletion log. This module performs no I/O.

Each run of an agent numbers its entries under a random *origin*. Deletions commute, so origins need no common order.
"""

from __future__ import annotations

import math
import random
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import islice
from typing import Final, NamedTuple

import msgspec

from p2pkv.agent.deletions.ages import CLOCK_DRIFT
from p2pkv.agent.deletions.changes import Change, Gap, decode, scopes_of, stream_of
from p2pkv.agent.deletions.summary import Latest, Summary, at_most
from p2pkv.clock import boot_s
from p2pkv.errors import InvalidArgument
from p2pkv.types import Layout
from p2pkv.wire.deletions import (
    SCOPES_MAX,
    Batch,
    Deletion,
    Entry,
    Position,
    ReleaseLease,
    RetireOrigins,
    Scope,
    Stream,
    SummaryRow,
)

STREAM_BYTES_MAX: Final = 16 << 20
"""Size of each stream: about 490,000 hashes of 32 bytes in long entries, or 45,000 short entries."""
ENTRY_OVERHEAD_BYTES: Final = 320
SCOPE_BYTES: Final = 128
ORIGINS_MAX: Final = 4_096
"""Number of origins above which the idlest quarter is retired. 1,000 running agents have at most 2,000."""
RETIRED_MAX: Final = 16_384


class Dated(NamedTuple):
    """A change, and a time by which it had been logged."""

    change: Change
    logged_by: float


class Merged(NamedTuple):
    """The new part of a batch, and the changes that it causes: without and with their times."""

    batch: Batch
    changes: list[Change]
    dated: list[Dated]


class _Stored(msgspec.Struct, frozen=True, gc=False):
    entry: Entry
    logged_by: float


class DeletionLog:
    """The latest entries of all origins, and a summary of the earlier ones. All times are readings of ``clock``."""

    def __init__(self, rng: random.Random, clock: Callable[[], float] = boot_s) -> None:
        self.clock = clock
        self.turnover = 0.0
        """How often the deletions of blocks since startup would have filled their stream."""
        self._own = [rng.getrandbits(62) << 1 | stream for stream in Stream]
        self._last: Position = {}  # idlest origin first
        self._dropped: Position = {}  # an origin's entries after this number are in the log
        self._retired: OrderedDict[int, int] = OrderedDict()  # so that a peer that still lists one causes no gap
        self._retirements: dict[tuple[int, int], Position] = {}  # what each such entry in the log retires
        self._entries = [OrderedDict[tuple[int, int], _Stored]() for _ in Stream]  # oldest first
        self._bytes = [0 for _ in Stream]
        self._dropped_summary = Summary()
        self._whole_summary = Summary()

    def __len__(self) -> int:
        """Return the number of origins."""
        return len(self._last)

    @property
    def position(self) -> Position:
        """The end of the log."""
        return self._last.copy()

    @property
    def size_bytes(self) -> int:
        """The approximate memory of the entries."""
        return sum(self._bytes)

    def last(self, origin: int) -> int:
        """Return the number of an origin's last entry."""
        return self._last.get(origin) or self._retired.get(origin, 0)

    # --- writing

    def next_entry(self, content: Deletion | RetireOrigins, layout: Layout | None = None) -> Entry:
        """Return this run's next entry, which the caller must merge before it asks for another.

        ``layout`` is that of a client's deletion.

        Raises:
            InvalidArgument: agents could not decode the entry, and would take it for a gap.
        """
        body = msgspec.msgpack.encode(content)
        try:
            msgspec.msgpack.decode(body, type=type(content))
        except msgspec.DecodeError as error:
            raise InvalidArgument(f"cannot add the request to the deletion log: {error}") from error
        origin = self._own[Stream.LEASES if isinstance(content, ReleaseLease) else Stream.BLOCKS]
        return Entry(origin, self.last(origin) + 1, body, self._scopes(content, layout))

    def excess_origins(self) -> RetireOrigins | None:
        """Return the origins that should be retired, if there are too many."""
        if len(self._last) <= ORIGINS_MAX:
            return None
        others = (each for each in self._last.items() if each[0] not in self._own)
        return RetireOrigins(dict(islice(others, len(self._last) - ORIGINS_MAX * 3 // 4)))

    def merge(self, batch: Batch, elapsed_s: float = 0.0) -> Merged:
        """Add a batch, whose ages were taken at least ``elapsed_s`` seconds ago."""
        taken_by = self.clock() - elapsed_s
        dropped = {origin: number for origin, number in batch.dropped.items() if number > self.last(origin)}
        dated = self._skip_to(dropped, batch.summary, taken_by)
        summary = self._summary_rows(dropped)
        may_lack_retirements = Stream.BLOCKS in map(stream_of, dropped)
        retired = batch.retired if may_lack_retirements else {}
        self._retire(retired)

        entries = []
        for entry in batch.entries:
            if entry.number != self.last(entry.origin) + 1:
                continue
            content = decode(entry)
            stored = _Stored(self._with_scopes(entry, content), taken_by - entry.age_s)
            dated += _changes_of(stored, content, self.last)
            entries.append(self._with_age(stored))
            self._add(stored, content)
        return Merged(Batch(entries, dropped, retired, summary), changes_since(dated, -math.inf), dated)

    def _skip_to(self, dropped: Position, summary: list[SummaryRow] | None, taken_by: float) -> list[Dated]:
        """Advance origins past the entries that the sender no longer has, and return the gaps."""
        if summary is None:  # an agent of 1.3.0 keeps none
            summary = [SummaryRow(origin, number, Scope(stream_of(origin))) for origin, number in dropped.items()]
        known = {origin: self.last(origin) for origin in dropped}
        for origin, number in dropped.items():
            self._activate(origin)
            self._drop_entries(origin)
            self._last[origin] = self._dropped[origin] = number
        pool = [row.scope for row in summary if not row.number and isinstance(row.scope, Scope)]
        self._dropped_summary.add_to_pool(pool)
        self._whole_summary.add_to_pool(pool)
        for row in summary:
            if row.origin in known and row.number > known[row.origin]:
                self._summarize_dropped(row.origin, [row.scope], Latest(row.number, taken_by - row.age_s))
        return self._gaps_after(known)

    def _gaps_after(self, position: Position) -> list[Dated]:
        missed = self._dropped_summary.after(position)
        return [Dated(Gap.within(scope), logged_by) for scope, logged_by in missed.items()]

    def _with_scopes(self, entry: Entry, content: Deletion | RetireOrigins | None) -> Entry:
        """Return an entry with its scopes, which an agent of 1.3.0 neither writes nor passes on."""
        if entry.scopes is not None:
            return entry
        scopes = (Scope(stream_of(entry.origin)),) if content is None else self._scopes(content, None)
        return msgspec.structs.replace(entry, scopes=scopes)

    def _scopes(self, content: Deletion | RetireOrigins, layout: Layout | None) -> tuple[Scope, ...]:
        """Return an entry's scopes. A retirement takes over those of its origins."""
        if not isinstance(content, RetireOrigins):
            return at_most(scopes_of(content, layout), SCOPES_MAX)
        some_were_retired = not self._last.keys() >= content.last.keys()
        scopes = self._whole_summary.scopes(self._last if some_were_retired else content.last)
        scopes.update(Scope(stream_of(origin)) for origin, last in content.last.items() if last > self.last(origin))
        return at_most(scopes, SCOPES_MAX)

    def _add(self, stored: _Stored, content: Deletion | RetireOrigins | None) -> None:
        entry = stored.entry
        stream = stream_of(entry.origin)
        self._activate(entry.origin)
        self._last[entry.origin] = entry.number
        self._entries[stream][entry.origin, entry.number] = stored
        self._bytes[stream] += cost_bytes(entry)
        if stream is Stream.BLOCKS:
            self.turnover += cost_bytes(entry) / STREAM_BYTES_MAX
        self._whole_summary.add(entry.origin, entry.scopes or (), Latest(entry.number, stored.logged_by))
        if isinstance(content, RetireOrigins):
            self._retirements[entry.origin, entry.number] = content.last
            self._retire(content.last)
        while self._bytes[stream] > STREAM_BYTES_MAX:
            oldest = next(iter(self._entries[stream]))
            self._drop_entry(*oldest)

    def _activate(self, origin: int) -> None:
        """Make an origin the most recently active one. It may be new, or have been retired."""
        if origin in self._last:
            self._last[origin] = self._last.pop(origin)
            return
        number = self._retired.pop(origin, 0)
        if number:  # its scopes have passed to the origin that retired it
            self._summarize_dropped(origin, self._whole_summary.scopes(self._last), Latest(number, self.clock()))
        self._last[origin] = self._dropped[origin] = number

    def _summarize_dropped(self, origin: int, scopes: Collection[Scope | Stream], latest: Latest) -> None:
        self._dropped_summary.add(origin, scopes, latest)
        self._whole_summary.add(origin, scopes, latest)

    def _drop_entry(self, origin: int, number: int) -> None:
        stream = stream_of(origin)
        stored = self._entries[stream].pop((origin, number))
        self._bytes[stream] -= cost_bytes(stored.entry)
        self._retirements.pop((origin, number), None)
        self._dropped[origin] = number
        self._dropped_summary.add(origin, stored.entry.scopes or (), Latest(number, stored.logged_by))

    def _drop_entries(self, origin: int) -> None:
        for number in range(self._dropped[origin] + 1, self._last[origin] + 1):
            self._drop_entry(origin, number)

    def _retire(self, origins: Position) -> None:
        for origin, number in origins.items():
            if self.last(origin) > number:
                continue
            if origin in self._last:
                self._drop_entries(origin)
                del self._last[origin], self._dropped[origin]
                self._dropped_summary.remove(origin)
                self._whole_summary.remove(origin)
            self._retired[origin] = number
            self._retired.move_to_end(origin)
            if origin in self._own:  # its number may be forgotten, and must not be used twice
                self._own[origin & 1] += 2
        while len(self._retired) > RETIRED_MAX:
            self._retired.popitem(last=False)

    # --- reading

    def after(self, position: Position, bytes_max: int | None = None) -> Batch:
        """Return what follows a peer's position. The first entry may exceed ``bytes_max``."""
        entries: list[Entry] = []
        size_bytes = 0
        for stored in self._entries_after(position):
            size_bytes += cost_bytes(stored.entry)
            if entries and bytes_max is not None and size_bytes > bytes_max:
                break
            entries.append(self._with_age(stored, CLOCK_DRIFT))
        dropped = {origin: number for origin, number in self._dropped.items() if number > position.get(origin, 0)}
        retired = self._retired_without_entry() if dropped else {}
        return Batch(entries, dropped, retired, self._summary_rows(dropped, CLOCK_DRIFT))

    def snapshot(self) -> Batch:
        """Return the whole log, oldest entries first."""
        entries = [self._with_age(stored) for stream in self._entries for stored in stream.values()]
        dropped = {origin: number for origin, number in self._dropped.items() if number}
        return Batch(entries, dropped, dict(self._retired), self._summary_rows(dropped))

    def summary_until(self, position: Position) -> list[SummaryRow]:
        """Return the scopes of all entries up to a position, without ages."""
        rows = [
            SummaryRow(origin, min(number, latest.number), scope)
            for origin, number in position.items()
            for scope, latest in self._whole_summary.rows(origin).items()
        ]
        return _with_pool(rows, self._whole_summary)

    def changes_after(self, position: Position, stored_since: float = -math.inf) -> list[Change]:
        """Return the changes that bring memory or a disk from a position to the end of the log.

        Changes that were logged before ``stored_since`` are left out.
        """
        return changes_since(self.dated_changes_after(position), stored_since)

    def dated_changes_after(self, position: Position) -> list[Dated]:
        """Return all changes that follow a position, with their times."""
        applied = self._retired_at(position) | position
        dated = self._gaps_after({origin: applied.get(origin, 0) for origin in self._last})
        for stored in self._entries_after(applied):
            dated += _changes_of(stored, decode(stored.entry), lambda origin: applied.get(origin, 0))
        return dated

    def _retired_at(self, position: Position) -> Position:
        """Return the origins that a position no longer lists, because it follows their retirement."""
        retired: Position = {}
        for (author, number), origins in self._retirements.items():
            if position.get(author, 0) >= number:
                for origin, last in origins.items():
                    retired[origin] = max(last, retired.get(origin, 0))
        return retired

    def _retired_without_entry(self) -> Position:
        """Return the origins whose retirement was dropped. A peer needs the others' entries, to notice its gaps."""
        with_entry = {pair for origins in self._retirements.values() for pair in origins.items()}
        return dict(pair for pair in self._retired.items() if pair not in with_entry)

    def _entries_after(self, position: Position) -> Iterator[_Stored]:
        for origin, last in self._last.items():
            known = position.get(origin, 0)
            if known < last:
                for number in range(max(known, self._dropped[origin]) + 1, last + 1):
                    yield self._entries[origin & 1][origin, number]

    def _summary_rows(self, dropped: Position, drift: float = 0.0) -> list[SummaryRow]:
        rows = [
            SummaryRow(origin, latest.number, scope, self._age_s(latest.logged_by, drift))
            for origin in dropped
            for scope, latest in self._dropped_summary.rows(origin).items()
        ]
        return _with_pool(rows, self._dropped_summary)

    def _with_age(self, stored: _Stored, drift: float = 0.0) -> Entry:
        return msgspec.structs.replace(stored.entry, age_s=self._age_s(stored.logged_by, drift))

    def _age_s(self, logged_by: float, drift: float) -> float:
        return (self.clock() - logged_by) * (1 - drift)


def _with_pool(rows: list[SummaryRow], summary: Summary) -> list[SummaryRow]:
    """Append a summary's pooled scopes, if a row refers to them."""
    if any(isinstance(row.scope, Stream) for row in rows):
        rows += (SummaryRow(0, 0, scope) for scope in summary.pool)
    return rows


def _changes_of(stored: _Stored, content: Deletion | RetireOrigins | None, last: Callable[[int], int]) -> list[Dated]:
    """Return the changes that an entry causes for a reader, which has applied each origin up to ``last(origin)``."""
    scopes = stored.entry.scopes or ()
    changes: list[Change]
    if content is None:
        changes = [Gap.within(scope) for scope in scopes]
    elif isinstance(content, RetireOrigins):
        behind = {stream_of(origin) for origin, number in content.last.items() if number > last(origin)}
        changes = [Gap.within(scope) for scope in scopes if scope.stream in behind]
        changes.append(content)
    else:
        changes = [content]
    return [Dated(change, stored.logged_by) for change in changes]


def changes_since(dated: Iterable[Dated], since: float) -> list[Change]:
    """Return the changes that may have been logged at or after a time. Each gap appears once."""
    changes = [change for change, logged_by in dated if logged_by >= since]
    gaps = dict.fromkeys(change for change in changes if isinstance(change, Gap))
    others = [change for change in changes if not isinstance(change, Gap)]
    return [*gaps, *others]


def cost_bytes(entry: Entry) -> int:
    """Return how much of its stream's size an entry takes. The overhead includes one scope."""
    further_scopes = max(0, len(entry.scopes or ()) - 1)
    return len(entry.body) + ENTRY_OVERHEAD_BYTES + further_scopes * SCOPE_BYTES
