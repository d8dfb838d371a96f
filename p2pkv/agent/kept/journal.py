"""A list of records in a kept file that is consistent whenever the agent dies. See ``docs/memory-format.md``.

Records are written beside the valid range, and then one write of the header moves that range. A signal cannot interrupt
a write within one page.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import struct
from collections.abc import Callable, Sequence
from typing import Final, Generic, TypeVar

import msgspec
import xxhash

from p2pkv.errors import P2PKVError

MAGIC: Final = b"p2pkvjnl"
FORMAT: Final = 1
HEADER: Final = struct.Struct("<8sIIQQQ")  # magic, format, records, start, end, checksum
BYTES_MAX: Final = 1 << 30
SLACK_BYTES: Final = 1 << 20
"""A journal is compacted when it exceeds twice its last snapshot by this much."""

Record = TypeVar("Record")


class UnreadableJournal(P2PKVError):
    """A kept file is damaged, or has an unknown format."""


class Journal(Generic[Record]):
    """The records of one kept file. Call :meth:`read` or :meth:`replace` before appending. Not thread-safe.

    Args:
        fd: the file, which the caller keeps open until :meth:`close`.
        kind: the type of a list of records.
        on_problem: callback invoked with a description when records are lost.
    """

    def __init__(self, name: str, fd: int, kind: type[list[Record]], on_problem: Callable[[str], None]) -> None:
        self._name = name
        self._fd: int | None = fd
        self._kind = kind
        self.on_problem = on_problem
        self._count, self._start, self._end = 0, HEADER.size, HEADER.size
        self._checksum = xxhash.xxh3_64()
        self._snapshot: Callable[[], Sequence[Record]] | None = None
        self._compact_at: int | None = None

    def read(self) -> list[Record]:
        """Return the records. An empty file has none.

        Raises:
            UnreadableJournal: the file is damaged, or has another format.
        """
        assert self._fd is not None
        if not (header := os.pread(self._fd, HEADER.size, 0)) or header == bytes(HEADER.size):
            return []
        try:
            magic, version, count, start, end, expected = HEADER.unpack(header)
            if magic == MAGIC and version != FORMAT:
                raise ValueError(f"it has format {version}, and this agent reads format {FORMAT}")
            if magic != MAGIC or not HEADER.size <= start <= end <= BYTES_MAX or count > end - start:
                raise ValueError("its header is damaged")
            checksum = xxhash.xxh3_64(content := os.pread(self._fd, end - start, start))
            if len(content) < end - start or checksum.intdigest() != expected:
                raise ValueError("its checksum is wrong")
            records = msgspec.msgpack.decode(b"\xdd" + count.to_bytes(4, "big") + content, type=self._kind)
        except (ValueError, struct.error, msgspec.MsgspecError) as error:
            raise UnreadableJournal(f"the kept file {self._name!r} is unreadable: {error}") from error
        self._count, self._start, self._end, self._checksum = count, start, end, checksum
        return records

    def read_or_reset(self) -> list[Record]:
        """Return the records. If they are unreadable, report that and start again with none."""
        try:
            return self.read()
        except UnreadableJournal as error:
            self.on_problem(error.message)
            self.replace([])
            return []

    def follow(self, snapshot: Callable[[], Sequence[Record]]) -> None:
        """Replace the records with ``snapshot()``, now and on the event loop whenever they have outgrown it."""
        self._snapshot = snapshot
        self._compact()

    def append(self, record: Record) -> None:
        """Add a record."""
        content = msgspec.msgpack.encode(record)
        self._count += 1
        self._commit(content)
        if self._compact_at is not None and self._end > self._compact_at:
            self._compact_at = None
            asyncio.get_running_loop().call_soon(self._compact)  # the caller may be in the middle of a change

    def replace(self, records: Sequence[Record]) -> None:
        """Replace all records at once."""
        content = b"".join(map(msgspec.msgpack.encode, records))
        self._start = self._end = HEADER.size if HEADER.size + len(content) <= self._start else self._end
        self._count = len(records)
        self._checksum.reset()
        self._commit(content)
        if self._fd is not None:
            os.ftruncate(self._fd, self._end)

    def close(self) -> None:
        """Ignore all further changes."""
        self._fd = None

    def _compact(self) -> None:
        if self._fd is not None and self._snapshot is not None:
            self.replace(self._snapshot())
            self._compact_at = 2 * self._end - self._start + SLACK_BYTES

    def _commit(self, content: bytes) -> None:
        if self._fd is None:
            return
        try:
            if self._end + len(content) > BYTES_MAX or os.pwrite(self._fd, content, self._end) < len(content):
                raise OSError("the file is too large")
            self._end += len(content)
            self._checksum.update(content)
            header = HEADER.pack(MAGIC, FORMAT, self._count, self._start, self._end, self._checksum.intdigest())
            os.pwrite(self._fd, header, 0)
        except OSError as error:
            with contextlib.suppress(OSError):
                os.ftruncate(self._fd, 1)  # the next run must not trust outdated records
            self.close()
            self.on_problem(f"cannot write the kept file {self._name!r}, so the next restart loses it: {error}")
