"""Where shared blocks lie: objects with names, a head and a body each. One contract, a file for each kind of storage.

An object is there whole or not at all, and may be written again. All methods block: they are for threads. What goes
wrong is an OSError whose text says it in the storage's own words.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple, Protocol


class Entry(NamedTuple):
    """An object: the bytes that it takes, and when it was used last, as far as the storage knows (Unix seconds)."""

    name: str
    size: int
    used_at: float


class WrongLength(Exception):
    """An object is there, but longer or shorter than its reader expects. The storage itself works."""


class Objects(Protocol):
    """See the module's docstring. Thread-safe."""

    renew_s: float
    """An object that was not renewed for so long is, when it is read."""

    def read(self, name: str, head: memoryview, body: memoryview) -> float | None:
        """Fill both with an object that is as long as they are. Returns when it was renewed last; None: there is no
        such object.

        Raises:
            WrongLength: it has another length.
        """
        ...

    def write(self, name: str, head: bytes, body: memoryview, still_good: Callable[[], bool]) -> bool:
        """Make or replace an object. ``still_good``: asked once ``body`` has been read; False: nothing was written."""
        ...

    def exists(self, name: str) -> bool: ...

    def renew(self, name: str, head: memoryview, body: memoryview, is_whole: Callable[[memoryview], bool]) -> None:
        """An object is in use, so it goes later. ``head`` and ``body`` are what was read of it, not yet proven.

        ``is_whole``: proves a copy of ``body``, for a storage that has to write it again."""
        ...

    def delete(self, names: Sequence[str]) -> None:
        """Those that are not there are no error."""
        ...

    def entries(self) -> Iterator[Entry]:
        """All objects; those that come or go meanwhile may be among them."""
        ...

    def close(self) -> None: ...
