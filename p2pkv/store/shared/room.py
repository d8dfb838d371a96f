"""How much more each node may write to shared storage, so that it stays below its capacity however quickly blocks come.

Whoever has looked at the whole storage leaves a note there. A node reads it before every write, and counts what it has
written since that look began. Half of what is free is dealt out, because some may still write by the note before.
"""

from __future__ import annotations

import secrets
import threading
import time
from collections import deque
from typing import Final

import msgspec

from p2pkv.store.shared.objects import Objects, WrongLength

NOTE_BYTES: Final = 256
"""All notes are as long, so that they are read in one request; docs/shared-format.md describes them."""
REMEMBERED: Final = 16
"""Notes that a node knows again."""
FULL_S: Final = 1.0
"""After a refusal nothing is tried for so long."""


class Note(msgspec.Struct, frozen=True):
    """Left after a look. ``after``: the note that was there when the look began."""

    look: str
    after: str
    bytes: int
    each: int
    """Bytes that each node may write from the beginning of this look to the next note."""


def read_note(objects: Objects, name: str) -> Note | None:
    """The last one; None: there is none, or it is not one."""
    text = bytearray(NOTE_BYTES)
    try:
        if objects.read(name, memoryview(bytearray()), memoryview(text)) is None:
            return None
        return msgspec.json.decode(text, type=Note)
    except (WrongLength, msgspec.DecodeError):
        return None


def leave_note(
    objects: Objects, name: str, *, after: Note | None, used: int, capacity: int, nodes: int, block: int
) -> int:
    """Deal out what is free to so many nodes, a whole block each at least. Returns what each gets."""
    free = max(0, capacity - used)
    each = max(free // (2 * nodes), block if free >= nodes * block else 0)
    note = Note(secrets.token_hex(8), after.look if after is not None else "", used, each)
    text = msgspec.json.encode(note).ljust(NOTE_BYTES)
    objects.write(name, b"", memoryview(text), lambda: True)
    return each


class Room:
    """What this node may write. Thread-safe."""

    def __init__(self, objects: Objects, name: str) -> None:
        self._objects = objects
        self._name = name
        self._lock = threading.Lock()
        self._seen: deque[tuple[str, int]] = deque([("", 0)], maxlen=REMEMBERED)  # notes; bytes written before them
        self._taken = 0
        self._writing = 0
        self._full_until = 0.0
        self.missed_note = False
        """The last write has found none."""

    @property
    def full(self) -> bool:
        """Nothing could be written a moment ago."""
        return time.monotonic() < self._full_until

    def take(self, size: int) -> bool:
        """Whether so much may be written now; if so, :meth:`written` has to follow.

        Raises:
            OSError: the storage does not answer.
        """
        note = read_note(self._objects, self._name)
        with self._lock:
            self.missed_note = note is None
            if note is None or self._since(note) + size > note.each:
                self._full_until = time.monotonic() + FULL_S
                return False
            self._taken += size
            self._writing += size
            return True

    def written(self, size: int, there: bool) -> None:
        """A write has ended. ``there``: with an object."""
        with self._lock:
            self._writing -= size
            if not there:
                self._taken -= size

    def _since(self, note: Note) -> int:
        """Bytes that this node has written since the look of this note began, or more."""
        if all(look != note.look for look, _ in self._seen):
            self._seen.append((note.look, self._taken - self._writing))
        return self._taken - next((taken for look, taken in self._seen if look == note.after), self._seen[0][1])
