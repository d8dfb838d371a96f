"""A list of records in a kept file that is consistent whenever the agent dies. See ``docs/memory-format.md``.

Records are written beside the valid range, and then one write of the header moves that range. A signal cannot interrupt
a write within one page. Compaction runs in short steps, during which the old range stays valid and up to date.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import struct
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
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
STEP_BYTES: Final = 256 << 10
STEP_RECORDS: Final = 512
"""One step of a compaction encodes or writes about this much, in under a millisecond."""
TRUNCATE_STEP_BYTES: Final = 4 << 20

Record = TypeVar("Record")
Records = Iterable[Record | Iterator[bytes]]
"""Records. A large one is given as the parts of its MessagePack encoding, where an empty part ends a step."""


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
        self._snapshot: Callable[[], Records[Record]] | None = None
        self._compact_at: int | None = None
        self._rewriting: Iterator[None] | None = None  # the remaining steps of a rewrite
        self._appended: list[bytes] | None = None  # the records that its new range must end with
        self._end_max: int | None = None  # how far the valid range may grow while the new one is written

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

    def follow(self, snapshot: Callable[[], Records[Record]]) -> None:
        """Replace the records with ``snapshot()``, now and on the event loop whenever they have outgrown it.

        Its result is consumed in steps, and followed by the records that were appended after the call.
        """
        self._snapshot = snapshot
        self.replace(snapshot())

    def append(self, record: Record) -> None:
        """Add a record."""
        content = msgspec.msgpack.encode(record)
        if self._end_max is not None and self._end + len(content) > self._end_max:
            self._finish()  # appends have outrun the compaction
        if self._fd is None:
            return
        try:
            self._end = self._write(content, self._end)
            self._count += 1
            self._checksum.update(content)
            self._write_header()
        except OSError as error:
            self._fail(error)
        if self._appended is not None:
            self._appended.append(content)
        if self._compact_at is not None and self._end > self._compact_at:
            self._compact_at = None
            asyncio.get_running_loop().call_soon(self._compact)  # the caller may be in the middle of a change

    def replace(self, records: Records[Record]) -> None:
        """Replace all records at once."""
        self._rewriting = self._rewrite(records, in_steps=False)
        self._finish()

    def close(self) -> None:
        """Ignore all further changes."""
        self._fd = self._rewriting = self._appended = self._compact_at = None

    def _compact(self) -> None:
        if self._fd is not None and self._snapshot is not None:
            self._rewriting = self._rewrite(self._snapshot(), in_steps=True)
            self._continue()

    def _continue(self) -> None:
        if self._step():
            asyncio.get_running_loop().call_soon(self._continue)

    def _finish(self) -> None:
        while self._step():
            pass

    def _step(self) -> bool:
        """Run one step of the current rewrite, and return whether another follows."""
        steps, self._rewriting = self._rewriting, None
        try:
            if self._fd is not None and steps is not None:
                next(steps)
                self._rewriting = steps
        except StopIteration:
            pass
        except OSError as error:
            self._fail(error)
        finally:
            if self._rewriting is None:
                self._appended = self._end_max = None
        return self._rewriting is not None

    def _rewrite(self, records: Records[Record], *, in_steps: bool) -> Iterator[None]:
        """Write a new range beside the valid one, and switch to it. Yields between steps."""
        appended: list[bytes] = []
        self._appended, self._compact_at = appended, None
        count, chunks = yield from _encode(records)
        snapshot_bytes = sum(map(len, chunks))
        # Both ranges need room for the records that arrive while the chunks are written.
        room = snapshot_bytes // 4 + SLACK_BYTES if in_steps and len(chunks) > 1 else 0
        self._end_max = self._end + room
        fits_in_front = HEADER.size + snapshot_bytes + sum(map(len, appended)) + room <= self._start
        start = end = HEADER.size if fits_in_front else self._end_max
        checksum, pause_at = xxhash.xxh3_64(), start + STEP_BYTES
        while chunks:
            checksum.update(chunk := chunks.popleft())
            end = self._write(chunk, end)
            if appended:
                chunks.append(b"".join(appended))
                count += len(appended)
                appended.clear()
            if len(chunks) > 1 and end >= pause_at:
                pause_at = end + STEP_BYTES
                yield
        self._count, self._start, self._end, self._checksum = count, start, end, checksum
        self._write_header()
        self._appended = self._end_max = None
        while self._fd is not None and (size := os.fstat(self._fd).st_size) > self._end:
            os.ftruncate(self._fd, size := max(self._end, size - TRUNCATE_STEP_BYTES))
            if size > self._end:
                yield
        if self._snapshot is not None:
            self._compact_at = start + 2 * snapshot_bytes + SLACK_BYTES

    def _write(self, content: bytes, offset: int) -> int:
        """Write to the file, and return the offset after the content."""
        assert self._fd is not None
        if offset + len(content) > BYTES_MAX or os.pwrite(self._fd, content, offset) < len(content):
            raise OSError("the file is too large")
        return offset + len(content)

    def _write_header(self) -> None:
        self._write(HEADER.pack(MAGIC, FORMAT, self._count, self._start, self._end, self._checksum.intdigest()), 0)

    def _fail(self, error: OSError) -> None:
        assert self._fd is not None
        with contextlib.suppress(OSError):
            os.ftruncate(self._fd, 1)  # the next run must not trust outdated records
        self.close()
        self.on_problem(f"cannot write the kept file {self._name!r}, so the next restart loses it: {error}")


def _encode(records: Records[Record]) -> Generator[None, None, tuple[int, deque[bytes]]]:
    """Return the number of records, and their encoding in at least one chunk. Yields between steps."""
    count, chunks, chunk = 0, deque[bytes](), bytearray()
    for count, record in enumerate(records, 1):
        for part in record if isinstance(record, Iterator) else [msgspec.msgpack.encode(record)]:
            chunk += part
            if full := len(chunk) >= STEP_BYTES:
                chunks.append(bytes(chunk))
                chunk.clear()
            if full or not part or count % STEP_RECORDS == 0:
                yield
    chunks.append(bytes(chunk))
    return count, chunks
