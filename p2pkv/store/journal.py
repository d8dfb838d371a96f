"""The disk tier's append-only journal of 128-byte records, which is compacted when most records are obsolete.

``store/core/records.hpp`` defines the record format. Recovery does not depend on the order of the records, so a
truncated or corrupt file loses only the affected records.
"""

from __future__ import annotations

import os
import re
import struct
import threading
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

import xxhash

from p2pkv import file_checks
from p2pkv._native import JournalFile

RECORD_BYTES: Final = 128
PREFIX: Final = "journal-"
NAME: Final = re.compile(rf"{PREFIX}([0-9]{{8,}})")
"""The pattern of journal file names. Other files, such as an editor's backup, are neither read nor deleted."""
CHUNK_BYTES: Final = 1 << 20
_IDENTITY: Final = struct.Struct("<16xQQ12xB65s18x")
"""The fields of a record that identify its block: namespace, offset, kind, and the hash with its length."""
_STORED: Final = 1
_RETURNED: Final = 3


def count_blocks(records: bytes) -> int:
    """Estimate how many blocks the records describe, without the layouts that restoring them needs."""
    slots: dict[int, tuple[int, bytes]] = {}
    kinds: dict[tuple[int, bytes], int] = {}
    for namespace, offset, kind, key in _IDENTITY.iter_unpack(records):
        if kind == _RETURNED:
            continue
        kinds[namespace, key] = kind
        if kind == _STORED:
            slots[offset] = namespace, key
    return sum(kinds[block] == _STORED for block in set(slots.values()))


def renumber(records: Iterable[bytes], after: bytes) -> bytes:
    """Return the records with ascending generations that follow the generation of the record ``after``."""
    result = bytearray()
    for generation, record in enumerate(records, int.from_bytes(after[8:16], "little") + 1):
        fields = generation.to_bytes(8, "little") + record[16:]
        result += xxhash.xxh3_64_intdigest(fields).to_bytes(8, "little") + fields
    return bytes(result)


class Journal:
    """The append-only journal of one disk tier directory, stored in files named ``journal-NNNNNNNN``. Records are
    appended to the newest file. Thread-safe.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._old = self._files()
        self._number = 0
        self._lock = threading.Lock()
        self._fd = -1
        self.file = JournalFile()
        """The newest file. After a failed append it stays valid, but lacks the records until :meth:`begin`."""

    def _files(self) -> list[Path]:
        named = [path for path in self._directory.iterdir() if NAME.fullmatch(path.name)]
        return sorted(filter(file_checks.is_file, named))

    @property
    def intact(self) -> bool:
        """Whether the current journal file still exists and has not been truncated."""
        with self._lock:
            appended = self.file.size  # first, because other threads keep appending
            status = os.fstat(self._fd)
            return status.st_nlink > 0 and status.st_size >= appended

    def read(self) -> bytes:
        """Return all complete records of the journal files that existed at startup."""
        parts = []
        for path in self._old:
            data = path.read_bytes()
            parts.append(data[: len(data) // RECORD_BYTES * RECORD_BYTES])
        return b"".join(parts)

    def begin(self, records: Callable[[], bytes]) -> None:
        """Compact the journal: write the result of ``records()`` to a new journal file, then delete the older files.

        Other threads may append records concurrently.

        Raises:
            OSError: the new file cannot be written. The old files are kept.
        """
        with self._lock:
            taken = (int(match[1]) for name in os.listdir(self._directory) if (match := NAME.fullmatch(name)))
            self._number = max([self._number, *taken]) + 1
            path = self._directory / f"{PREFIX}{self._number:08}"
            fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND | os.O_CLOEXEC, 0o600)
            before, self._fd = self._fd, fd
            self.file.switch_to(fd)
        if before >= 0:
            os.close(before)
        data = memoryview(records())
        for start in range(0, len(data), CHUNK_BYTES):
            self.file.append(data[start : start + CHUNK_BYTES])
        os.fsync(fd)
        for old in self._files():
            if old != path:
                old.unlink(missing_ok=True)

    def sync(self) -> None:
        """Wait until the appended records are on the device. Raises OSError."""
        with self._lock:
            if self._fd < 0:
                raise OSError("the journal is closed")
            os.fdatasync(self._fd)

    def close(self) -> None:
        """Sync and close the journal file."""
        with self._lock:
            if self._fd >= 0:
                self.file.switch_to(-1)
                os.fsync(self._fd)
                os.close(self._fd)
                self._fd = -1
