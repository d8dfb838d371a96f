"""The deletion log in the state directory, and the positions that kept memory and disks record."""

from __future__ import annotations

import logging
import os
import struct
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

import msgspec
import xxhash

from p2pkv.agent.deletions.log import DeletionLog
from p2pkv.atomic_files import replace_file
from p2pkv.file_threads import FileWriter
from p2pkv.store.disk_files import write_synced
from p2pkv.wire.deletions import Batch, Position, Start, SummaryRow

log = logging.getLogger(__name__)

FILE: Final = "deletions.log"
FORMAT: Final = 1
FRAME: Final = struct.Struct("<IQ")  # a record's length and checksum
BYTES_MAX: Final = 128 << 20
SLACK_BYTES: Final = 1 << 20
"""The file is rewritten when it exceeds twice its last snapshot by this much."""

_Record = TypeVar("_Record", bound=msgspec.Struct)


class Mark(msgspec.Struct, frozen=True, omit_defaults=True):
    """A position in the log of a cell. Without a position, it is the first record of the log's file."""

    format: int
    cell: str
    position: Position = {}
    had_peers: bool = False  # so that an agent without a state directory knows to wait for them
    starts: list[Start] = []  # which bound the age of the tier's content
    boot_id: str = ""  # of the clock in ``starts``
    summary: list[SummaryRow] | None = None  # from an agent without a state directory, whose entries may be lost

    def in_cell(self, cell: str) -> Mark:
        """Return this mark, or that of the log's beginning if it has another format or cell."""
        return self if (self.format, self.cell) == (FORMAT, cell) else Mark(FORMAT, cell)


class Record(msgspec.Struct, frozen=True, array_like=True):
    """New entries of the log."""

    batch: Batch
    missed: dict[int, Position] | None = None  # unused; releases up to 1.5.0 write it
    boot_id: str = ""
    boot_s: float = 0.0  # when the batch's ages were taken


def frame(record: msgspec.Struct) -> bytes:
    """Encode a record with its length and checksum."""
    content = msgspec.msgpack.encode(record)
    return FRAME.pack(len(content), xxhash.xxh3_64_intdigest(content)) + content


def read_mark(content: bytes, cell: str) -> Mark:
    """Return the mark in a disk's file, or that of the log's beginning if it is missing or damaged."""
    try:
        return msgspec.msgpack.decode(next(_frames(content), b""), type=Mark).in_cell(cell)
    except (ValueError, msgspec.MsgspecError):
        return Mark(FORMAT, cell)


def _frames(content: bytes) -> Iterator[bytes]:
    end = 0
    while end < len(content):
        length, checksum = FRAME.unpack(content[end : end + FRAME.size].ljust(FRAME.size))
        record = content[end + FRAME.size : end + FRAME.size + length]
        if xxhash.xxh3_64_intdigest(record) != checksum:
            raise ValueError(f"it is damaged from byte {end} on")
        end += FRAME.size + length
        yield record


class RecordFile:
    """A file of records in the state directory, which is written in the background. Without a directory, it is empty.

    Args:
        snapshot: returns one record that replaces all earlier ones. A run's first write is such a snapshot.
    """

    def __init__(self, directory: Path | None, name: str, cell: str, snapshot: Callable[[], msgspec.Struct]) -> None:
        self.path = None if directory is None else directory / name
        self._header = Mark(FORMAT, cell)
        self._snapshot = snapshot
        self._unwritten: list[bytes] = []
        self._room_bytes = -1  # for appending; if negative, the next write replaces the file
        self.writer = FileWriter(self.path or Path(), self._prepare)

    def read(self, kind: type[_Record]) -> Iterator[_Record]:
        """Yield the intact records. Blocks, and raises OSError, ValueError or MsgspecError at the first damage."""
        if self.path is None:
            return
        with open(self.path, "rb") as file:
            frames = _frames(file.read(BYTES_MAX))
        header = msgspec.msgpack.decode(next(frames, b""), type=Mark)
        if header != self._header:
            raise ValueError(f"it has format {header.format}, and belongs to the cell {header.cell!r}")
        yield from map(msgspec.msgpack.Decoder(kind).decode, frames)

    def append(self, record: msgspec.Struct) -> None:
        """Add a record, whose change the snapshot must already include."""
        if self.path is None:
            return
        content = frame(record)
        if len(content) > self._room_bytes:
            self.rewrite()
            return
        self._unwritten.append(content)
        self._room_bytes -= len(content)
        self.writer.on_changed()

    def rewrite(self) -> None:
        """Replace the records with a snapshot."""
        if self.path is not None:
            self._room_bytes = -1
            self.writer.on_changed()

    def _prepare(self) -> Callable[[], None]:
        assert self.path is not None
        content = b"".join(self._unwritten)
        self._unwritten.clear()
        if self._room_bytes >= 0 and not self.writer.error:
            return partial(write_synced, self.path, os.O_APPEND, content)
        content = frame(self._header) + frame(self._snapshot())
        self._room_bytes = len(content) + SLACK_BYTES
        return partial(replace_file, self.path, content, sync=os.fdatasync, mode=0o600)


class LogFile:
    """The copy of the log in the state directory. Call :meth:`load` first.

    Args:
        boot_id: identifies the log's clock, or is empty if that is unknown.

    Attributes:
        is_missing: whether :meth:`load` found a state directory without the file.
    """

    def __init__(self, directory: Path | None, cell: str, deletions: DeletionLog, boot_id: str = "") -> None:
        self._file = RecordFile(directory, FILE, cell, self._snapshot)
        self._log = deletions
        self._boot_id = boot_id
        self.is_missing = False
        self.writer = self._file.writer

    def load(self) -> None:
        """Fill the log from the file, as far as that is intact. Blocks."""
        records = list(self._intact_records())
        for record in records:
            # No monotonic clock spans a reboot, so entries have then aged only until the last record.
            same_boot = bool(self._boot_id) and record.boot_id == self._boot_id
            aged_until = self._log.clock() if same_boot else records[-1].boot_s
            self._log.merge(record.batch, max(0.0, aged_until - record.boot_s))

    def _intact_records(self) -> Iterator[Record]:
        try:
            yield from self._file.read(Record)
        except FileNotFoundError:
            self.is_missing = True
        except (OSError, ValueError, msgspec.MsgspecError) as error:
            path = self._file.path
            log.warning("cannot read all of the deletion log %s, so peers must supply the rest: %s", path, error)

    def append(self, record: Record) -> None:
        """Save a change, and the current time, in the background."""
        self._file.append(self._with_time(record))

    def _snapshot(self) -> Record:
        return self._with_time(Record(self._log.snapshot()))

    def _with_time(self, record: Record) -> Record:
        return Record(record.batch, boot_id=self._boot_id, boot_s=self._log.clock())
