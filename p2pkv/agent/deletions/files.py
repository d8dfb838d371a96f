"""The deletion log in the state directory, and the positions that kept memory and disks record."""

from __future__ import annotations

import logging
import os
import struct
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import xxhash

from p2pkv.agent.deletions.log import DeletionLog
from p2pkv.file_threads import FileWriter
from p2pkv.store.disk_files import replace_file, write_synced
from p2pkv.wire.deletions import Batch, Position

log = logging.getLogger(__name__)

FILE: Final = "deletions.log"
FORMAT: Final = 1
FRAME: Final = struct.Struct("<IQ")  # a record's length and checksum
BYTES_MAX: Final = 128 << 20
SLACK_BYTES: Final = 1 << 20
"""The file is rewritten when it exceeds twice its last snapshot by this much."""


class Mark(msgspec.Struct, frozen=True, omit_defaults=True):
    """A position in the log of a cell. Without a position, it is the first record of the log's file."""

    format: int
    cell: str
    position: Position = {}
    had_peers: bool = False  # so that an agent without a state directory knows to wait for them

    def in_cell(self, cell: str) -> Mark:
        """Return this mark, or that of the log's beginning if it has another format or cell."""
        return self if (self.format, self.cell) == (FORMAT, cell) else Mark(FORMAT, cell)


class Record(msgspec.Struct, frozen=True, array_like=True):
    """New entries, and the deletions that agents without the log have missed, if those have changed."""

    batch: Batch
    missed: dict[int, Position] | None = None


def frame(record: Mark | Record) -> bytes:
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


class LogFile:
    """The copy of the log in the state directory. Call :meth:`load` first.

    Attributes:
        missed: the table of :class:`~.legacy.LegacyPeers`, which is saved with the log.
        is_missing: whether :meth:`load` found a state directory without the file.
    """

    def __init__(self, directory: Path | None, cell: str, deletions: DeletionLog) -> None:
        self._path = None if directory is None else directory / FILE
        self._header = Mark(FORMAT, cell)
        self._log = deletions
        self._unwritten: list[bytes] = []
        self._room_bytes = -1  # for appending; if negative, the next write replaces the file
        self.missed: dict[int, Position] = {}
        self.is_missing = False
        self.writer = FileWriter(self._path or Path(), self._prepare)

    def load(self) -> None:
        """Fill the log from the file, as far as that is intact. Blocks."""
        if self._path is None:
            return
        try:
            with open(self._path, "rb") as file:
                frames = _frames(file.read(BYTES_MAX))
                if (header := msgspec.msgpack.decode(next(frames, b""), type=Mark)) != self._header:
                    raise ValueError(f"it has format {header.format}, and belongs to the cell {header.cell!r}")
                for record in map(msgspec.msgpack.Decoder(Record).decode, frames):
                    self._log.merge(record.batch)
                    self.missed = self.missed if record.missed is None else record.missed
        except FileNotFoundError:
            self.is_missing = True
        except (OSError, ValueError, msgspec.MsgspecError) as error:
            log.warning("cannot read all of the deletion log %s, so peers must supply the rest: %s", self._path, error)

    def append(self, record: Record) -> None:
        """Save a change in the background."""
        if self._path is None:
            return
        self._unwritten.append(content := frame(record))
        self._room_bytes -= len(content)
        if self._room_bytes < 0:
            self._unwritten.clear()
        self.writer.on_changed()

    def _prepare(self) -> Callable[[], None]:
        assert self._path is not None
        content, self._unwritten = b"".join(self._unwritten), []
        if self._room_bytes >= 0 and not self.writer.error:
            return partial(write_synced, self._path, os.O_APPEND, content)
        content = frame(self._header) + frame(Record(self._log.snapshot(), self.missed))
        self._room_bytes = len(content) + SLACK_BYTES
        return partial(replace_file, self._path, content)
