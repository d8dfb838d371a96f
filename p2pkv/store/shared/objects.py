"""The interface of shared-storage backends, which store named objects that consist of a header and a body.

Writes are atomic and may replace an object. All methods are blocking: call them from worker threads. Failures raise
OSError with the backend's own error message.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple, Protocol, runtime_checkable

from p2pkv.store.shared.destination import ReadBuffer

FORMAT: Final = "v1"
"""The format version, which is the first path component of every object that p2pkv writes."""


class ObjectInfo(NamedTuple):
    """An entry of a storage listing: the object's name, size in bytes, and last-use time in Unix seconds."""

    name: str
    size: int
    used_at: float


class WrongLength(Exception):
    """Raised when a shared-storage object exists but has an unexpected length. This error does not mean that the
    storage backend has failed.
    """

    def __init__(self, name: str, length: int | None = None) -> None:
        super().__init__(name)
        self.length = length
        """The object's actual length in bytes, or None if the storage did not report it."""


class WrongType(WrongLength):
    """Raised when an object name refers to a non-object, such as a directory. ``kind`` describes what was found."""

    def __init__(self, name: str, kind: str) -> None:
        super().__init__(name)
        self.kind = kind


class NotDeleted(OSError):
    """Raised when a deletion has failed for the objects in ``names``, which may still exist. The others are gone."""

    def __init__(self, errors: Mapping[str, OSError]) -> None:
        super().__init__(str(next(iter(errors.values()))))
        self.names = frozenset(errors)


@runtime_checkable
class Touchable(Protocol):
    """A backend that can refresh an object's timestamp without rewriting it. Object stores cannot."""

    def renew(self, name: str) -> None:
        """Mark an object that has just been read as used. Failures are ignored."""
        ...

    def touch(self, names: Sequence[str]) -> None:
        """Mark objects as used, in the given order, ignoring those that do not exist."""
        ...


@runtime_checkable
class Rewritable(Protocol):
    """A backend in which only a write refreshes an object's timestamp."""

    def rewrite(self, name: str, size: int, may_write: Callable[[memoryview], bool]) -> None:
        """Write an object again, if it exists, has ``size`` bytes and is older than ``renew_s``.

        ``may_write`` is a callback that receives the object's content just before the write, and can cancel it.
        """
        ...


@runtime_checkable
class MayKeepDeleted(Protocol):
    """A backend whose storage can be configured to keep deleted objects."""

    def probe_deletion(self, name: str) -> str:
        """Write and delete an object. Return the storage's feature that keeps it, or "" if none shows."""
        ...


class StorageBackend(Protocol):
    """A shared-storage backend: a directory, an object store or Redis. Thread-safe."""

    renew_s: float
    """The age in seconds beyond which using an object also refreshes its timestamp."""
    is_parallel: bool
    """Whether the throughput can grow with far more than a few requests in flight."""
    has_cheap_lookups: bool
    """Whether :meth:`exists` costs so little that it should precede every write."""

    def read(self, name: str, head: memoryview, body: ReadBuffer) -> float | None:
        """Read an object into the buffers ``head`` and ``body``.

        Return the Unix time when the object was last written or refreshed, or None if the object does not exist.

        Raises:
            WrongLength: the object's length differs from the combined length of the two buffers.
            Superseded: another request has claimed ``body``.
        """
        ...

    def write(self, name: str, head: bytes, body: memoryview, still_good: Callable[[], bool]) -> bool:
        """Create or replace an object. Return True if the object was written.

        ``still_good`` is a callback that returns whether the data in ``body`` is still valid. It is called after
        ``body`` has been read. If it returns False, the write is discarded.
        """
        ...

    def exists(self, name: str) -> bool:
        """Return whether an object with this name exists.

        Raises:
            WrongType: the name refers to a non-object, such as a directory.
        """
        ...

    def existing(self, names: Sequence[str]) -> list[str]:
        """Return the names that refer to anything, even to a non-object. Many are looked up in each round trip."""
        ...

    def delete(self, names: Sequence[str]) -> None:
        """Delete objects, many in each round trip, ignoring those that do not exist.

        Raises:
            NotDeleted: the objects that it names may remain. After any other OSError, all may.
        """
        ...

    def entries(self) -> Iterator[ObjectInfo]:
        """Yield all objects. Those created or deleted during the listing may or may not be included."""
        ...

    def names(self, namespace_folder: str) -> Iterator[str]:
        """Yield the names of the objects in one namespace's directory, without listing other namespaces. A name may be
        yielded twice.
        """
        ...

    def find(self, leaf: str) -> Iterator[str]:
        """Yield the object name ``<format version>/<namespace>/<leaf>`` for each namespace in the storage.

        This avoids listing the block objects. A yielded name may refer to an object that does not exist.
        """
        ...

    def close(self) -> None: ...
