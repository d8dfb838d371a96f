"""One node's copy of the deletion log. This module performs no I/O.

Each run of an agent numbers its entries under a random *origin*. Deletions commute, so origins need no common order.
"""

from __future__ import annotations

import enum
import random
from collections import OrderedDict
from collections.abc import Iterator
from itertools import islice
from typing import Final

import msgspec

from p2pkv.wire.deletions import Batch, Deletion, Entry, Position, ReleaseLease, RetireOrigins

STREAM_BYTES_MAX: Final = 16 << 20
"""Memory for each stream: about 490,000 hashes of 32 bytes in long entries, or 45,000 short entries."""
ENTRY_OVERHEAD_BYTES: Final = 320
ORIGINS_MAX: Final = 4_096
"""Number of origins above which the idlest quarter is retired. 1,000 running agents have at most 2,000."""
RETIRED_MAX: Final = 16_384

_bodies: Final[msgspec.msgpack.Decoder[Deletion | RetireOrigins]] = msgspec.msgpack.Decoder(Deletion | RetireOrigins)


class Stream(enum.IntEnum):
    """A part of the log, and the lowest bit of its origins. Frequent releases must not displace deletions of blocks."""

    BLOCKS = 0
    LEASES = 1


class Gap(msgspec.Struct, frozen=True):
    """Entries that are no longer known. They may have deleted any block, or released any lease."""

    stream: Stream


_STREAMS: Final = tuple(Stream)
Change = Deletion | Gap | RetireOrigins


def stream_of(origin: int) -> Stream:
    """Return the stream that an origin writes to."""
    return _STREAMS[origin & 1]


def decode(entry: Entry) -> Change:
    """Return an entry's content. An entry that this version cannot read is a gap."""
    try:
        return _bodies.decode(entry.body)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return Gap(stream_of(entry.origin))


class DeletionLog:
    """The latest entries of all origins."""

    def __init__(self, rng: random.Random) -> None:
        self._own = [rng.getrandbits(62) << 1 | stream for stream in Stream]
        self._last: Position = {}  # idlest origin first
        self._dropped: Position = {}  # an origin's entries after this number are in the log
        self._retired: OrderedDict[int, int] = OrderedDict()  # so that a peer that still lists one causes no gap
        self._entries = [OrderedDict[tuple[int, int], Entry]() for _ in Stream]  # oldest first
        self._bytes = [0 for _ in Stream]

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

    def next_entry(self, content: Deletion | RetireOrigins) -> Entry:
        """Return this run's next entry, which the caller must merge before it asks for another."""
        origin = self._own[Stream.LEASES if isinstance(content, ReleaseLease) else Stream.BLOCKS]
        return Entry(origin, self.last(origin) + 1, msgspec.msgpack.encode(content))

    def excess_origins(self) -> RetireOrigins | None:
        """Return the origins that should be retired, if there are too many."""
        if len(self._last) <= ORIGINS_MAX:
            return None
        others = (each for each in self._last.items() if each[0] not in self._own)
        return RetireOrigins(dict(islice(others, len(self._last) - ORIGINS_MAX * 3 // 4)))

    def merge(self, batch: Batch) -> tuple[Batch, list[Change]]:
        """Add a batch. Return its new part, and the changes that the node must apply."""
        dropped = {origin: number for origin, number in batch.dropped.items() if number > self.last(origin)}
        gaps, changes, entries = set(map(stream_of, dropped)), list[Change](), []
        for origin, number in dropped.items():
            self._remove(origin)
            self._last[origin] = self._dropped[origin] = number
        retired = batch.retired if Stream.BLOCKS in gaps else {}  # otherwise their entry is still to come
        self._retire(retired)
        for entry in batch.entries:
            if entry.number == self.last(entry.origin) + 1:
                entries.append(entry)
                self._add(entry)
                if isinstance(content := decode(entry), RetireOrigins):
                    gaps.update(stream_of(origin) for origin, n in content.last.items() if n > self.last(origin))
                    self._retire(content.last)
                changes.append(content)
        return Batch(entries, dropped, retired), [*map(Gap, gaps), *changes]

    def after(self, position: Position, bytes_max: int | None = None) -> Batch:
        """Return what follows a position. The first entry may exceed ``bytes_max``."""
        entries, size = list[Entry](), 0
        for entry in self._entries_after(position):
            size += cost_bytes(entry)
            if entries and bytes_max is not None and size > bytes_max:
                break
            entries.append(entry)
        dropped = {origin: number for origin, number in self._dropped.items() if number > position.get(origin, 0)}
        return Batch(entries, dropped, dict(self._retired) if dropped else {})

    def snapshot(self) -> Batch:
        """Return the whole log, oldest entries first."""
        dropped = {origin: number for origin, number in self._dropped.items() if number}
        return Batch([each for stream in self._entries for each in stream.values()], dropped, dict(self._retired))

    def changes_after(self, position: Position) -> list[Change]:
        """Return the changes that bring memory or a disk from a position to the end of the log."""
        batch, changes = self.after(position), list[Change]()
        gaps = set(map(stream_of, batch.dropped))
        for content in map(decode, batch.entries):
            if isinstance(content, RetireOrigins):
                gaps.update(stream_of(origin) for origin, n in content.last.items() if n > position.get(origin, 0))
            changes.append(content)
        return [*map(Gap, gaps), *changes]

    def _entries_after(self, position: Position) -> Iterator[Entry]:
        for origin, last in self._last.items():
            if (known := position.get(origin, 0)) < last:
                for number in range(max(known, self._dropped[origin]) + 1, last + 1):
                    yield self._entries[origin & 1][origin, number]

    def _add(self, entry: Entry) -> None:
        origin, stream = entry.origin, entry.origin & 1
        if self._last.pop(origin, None) is None:
            self._dropped[origin] = self._retired.pop(origin, 0)
        self._last[origin] = entry.number
        self._entries[stream][origin, entry.number] = entry
        self._bytes[stream] += cost_bytes(entry)
        while self._bytes[stream] > STREAM_BYTES_MAX:
            _, oldest = self._entries[stream].popitem(last=False)
            self._bytes[stream] -= cost_bytes(oldest)
            self._dropped[oldest.origin] = oldest.number

    def _remove(self, origin: int) -> None:
        self._retired.pop(origin, None)
        for number in range(self._dropped.pop(origin, 0) + 1, self._last.pop(origin, 0) + 1):
            self._bytes[origin & 1] -= cost_bytes(self._entries[origin & 1].pop((origin, number)))

    def _retire(self, origins: Position) -> None:
        for origin, number in origins.items():
            if self.last(origin) <= number:
                self._remove(origin)
                self._retired[origin] = number
                if origin in self._own:  # its number may be forgotten, and must not be used twice
                    self._own[origin & 1] += 2
        while len(self._retired) > RETIRED_MAX:
            self._retired.popitem(last=False)


def cost_bytes(entry: Entry) -> int:
    return len(entry.body) + ENTRY_OVERHEAD_BYTES
