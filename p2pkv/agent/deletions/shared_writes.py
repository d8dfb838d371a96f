"""Remembers the blocks that this node wrote to shared storage while it may have been cut off.

Agents delete from shared storage in place, so a node that has missed a deletion can write the blocks there again. A
write stays *unconfirmed* until the node has been in contact with its cell. Unconfirmed writes are saved in the state
directory, so that the next run can delete exactly those objects. See ``docs/deletion-log.md``.
"""

from __future__ import annotations

import logging
from collections import Counter, deque
from collections.abc import Callable, KeysView, Sequence
from pathlib import Path
from typing import Final

import msgspec

from p2pkv.agent.deletions.files import FORMAT, Mark, RecordFile
from p2pkv.types import Layout

log = logging.getLogger(__name__)

FILE: Final = "shared-writes.log"
BLOCKS_MAX: Final = 1 << 18
"""Number of hashes that are remembered: nine minutes of 2 MiB blocks at 1 GB/s."""
GROUP_S: Final = 1.0
"""Writes within this many seconds are confirmed together."""
CACHES_MAX: Final = 4_096
"""Number of caches that are remembered without hashes, and the most that an agent finds in one storage."""


class Record(msgspec.Struct, frozen=True, array_like=True):
    """A record of the file: new writes, caches that have writes with forgotten hashes, and a new position."""

    writes: list[tuple[Layout, list[bytes]]]
    forgotten: list[Layout] = []
    mark: Mark | None = None


class _Group(msgspec.Struct):
    ends_at: float
    keys: dict[Layout, list[bytes]] = {}


class SharedWrites:
    """This node's unconfirmed writes. Call :meth:`load` first. Used on the event loop.

    Attributes:
        mark: the position up to which the log has been applied to these writes.
    """

    def __init__(self, directory: Path | None, cell: str, clock: Callable[[], float]) -> None:
        self._file = RecordFile(directory, FILE, cell, self._snapshot)
        self.mark = Mark(FORMAT, cell)
        self._clock = clock
        self._groups = deque[_Group]()  # oldest first
        self._counts: dict[Layout, Counter[bytes]] = {}  # the hashes of all groups
        self._blocks = 0
        self._forgotten: dict[Layout, float] = {}  # with the time of the last forgotten write
        self.writer = self._file.writer

    def __bool__(self) -> bool:
        return bool(self._groups or self._forgotten)

    def load(self) -> None:
        """Read the earlier run's unconfirmed writes, as far as the file is intact. Blocks."""
        try:
            for record in self._file.read(Record):
                self.mark = record.mark or self.mark
                self._forgotten |= dict.fromkeys(record.forgotten, self._clock())
                for layout, keys in record.writes:
                    self._remember(layout, keys)
        except FileNotFoundError:
            return
        except (OSError, ValueError, msgspec.MsgspecError) as error:
            log.warning("cannot read all of %s, so shared storage may keep deleted blocks: %s", self._file.path, error)

    def by_cache(self) -> dict[Layout, KeysView[bytes] | None]:
        """Return the hashes of each cache's unconfirmed writes, or None where any of its blocks may be one."""
        known = {layout: counts.keys() for layout, counts in self._counts.items()}
        return {**known, **dict.fromkeys(self._forgotten)}

    def add(self, layout: Layout, keys: list[bytes], *, in_minority: bool) -> None:
        """Record writes. Beyond the limit, the oldest count as confirmed, unless this node is ``in_minority``.

        A large cell often has an unreachable node. That alone must not put other nodes' objects in doubt.
        """
        is_first = not self
        self._remember(layout, keys)
        forgotten: dict[Layout, float] = {}
        while self._blocks > BLOCKS_MAX:
            oldest = self._pop_oldest()
            if in_minority:
                forgotten |= dict.fromkeys(oldest.keys, oldest.ends_at)
        self._forgotten |= forgotten
        while len(self._forgotten) > CACHES_MAX:
            del self._forgotten[next(iter(self._forgotten))]
        self._file.append(Record([(layout, keys)], list(forgotten), self.mark if is_first else None))

    def advance(self, mark: Mark) -> None:
        """Record that the log has been applied to these writes up to a position."""
        if mark == self.mark:
            return
        self.mark = mark
        if self:
            self._file.append(Record([], mark=mark))

    def confirm(self, until: float) -> None:
        """Forget the writes up to a time."""
        confirmed = [layout for layout, written_at in self._forgotten.items() if written_at <= until]
        for layout in confirmed:
            del self._forgotten[layout]
        blocks_before = self._blocks
        while self._groups and self._groups[0].ends_at <= until:
            self._pop_oldest()
        if confirmed or self._blocks < blocks_before:
            self._file.rewrite()

    def _remember(self, layout: Layout, keys: Sequence[bytes]) -> None:
        now = self._clock()
        if not self._groups or self._groups[-1].ends_at < now:
            self._groups.append(_Group(now + GROUP_S))
        self._groups[-1].keys.setdefault(layout, []).extend(keys)
        self._counts.setdefault(layout, Counter()).update(keys)
        self._blocks += len(keys)

    def _pop_oldest(self) -> _Group:
        group = self._groups.popleft()
        for layout, keys in group.keys.items():
            self._blocks -= len(keys)
            counts = self._counts[layout]
            for key in keys:
                counts[key] -= 1
                if not counts[key]:
                    del counts[key]
            if not counts:
                del self._counts[layout]
        return group

    def _snapshot(self) -> Record:
        writes = [(layout, list(counts)) for layout, counts in self._counts.items()]
        return Record(writes, list(self._forgotten), self.mark)
