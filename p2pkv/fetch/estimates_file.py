"""Persists the throughput estimates of block sources across agent restarts, in a small file in the state directory.

The file is only an optimization. If it is missing, corrupt, too old or has a different format version, the sources are
measured again.

Runs on the event loop. The file is written by a separate thread, so that a hung disk does not block the loop.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from p2pkv.atomic_files import replace_file
from p2pkv.clock import Moment
from p2pkv.fetch.estimates import SavedEstimate
from p2pkv.fetch.health import PeerHealth

log = logging.getLogger(__name__)

FILE: Final = "estimates.json"
VERSION: Final = 1
BYTES_MAX: Final = 4 << 20
AGE_MAX_S: Final = 86_400.0
SAVE_S: Final = 60.0
"""Interval in seconds between writes of the throughput estimates file. Measurements lost in a crash are recovered
within one or two transfers.
"""
POLL_S: Final = 0.005


class _File(msgspec.Struct):
    version: int
    written_at: float  # time.time()
    sources: list[SavedEstimate]
    saved_at: Moment | None = None  # absent up to 1.2.0


class EstimatesFile:
    """Loads an agent's throughput estimates at startup and saves them periodically.

    Args:
        directory: the agent's state directory. If None, nothing is saved.
        clock: function that returns monotonic time, used for the save interval.
        moment: function that returns the time for the file's timestamp, which stays meaningful after a restart.
    """

    def __init__(
        self,
        directory: Path | None,
        peers: PeerHealth,
        *,
        clock: Callable[[], float] = time.monotonic,
        moment: Callable[[], Moment] = Moment.now,
    ) -> None:
        self._path = directory / FILE if directory is not None else None
        self._peers = peers
        self._clock = clock
        self._moment = moment
        self._saved_at = clock()
        self._writer: threading.Thread | None = None

    def load(self) -> int:
        """Load the saved throughput estimates from disk, and return the number of KV block sources whose estimates were
        restored.
        """
        if self._path is None:
            return 0
        try:
            with self._path.open("rb") as file:
                data = file.read(BYTES_MAX + 1)
            kept = msgspec.json.decode(data, type=_File)
        except FileNotFoundError:
            return 0
        except (OSError, RecursionError, msgspec.DecodeError) as error:
            log.warning("cannot read the saved throughput estimates, so peers will be measured again: %s", error)
            return 0
        file_age_s = self._moment().since(kept.saved_at or Moment(kept.written_at))
        if kept.version != VERSION or not 0 <= file_age_s <= AGE_MAX_S:
            return 0
        return self._peers.restore([one._replace(age_s=one.age_s + file_age_s) for one in kept.sources])

    def tick(self) -> None:
        """Save the throughput estimates to disk if the save interval has elapsed. Must be called periodically."""
        if self._clock() - self._saved_at >= SAVE_S:
            self.save()

    def save(self) -> None:
        """Start writing the estimates file, unless the previous write is still running. Failures are only logged."""
        self._saved_at = self._clock()
        kept = self._peers.snapshot()
        if self._path is None or not kept:
            return
        if self._writing:
            log.warning("cannot save the throughput estimates: the previous write has not finished")
            return
        now = self._moment()
        file = _File(VERSION, now.unix_s, kept, now)
        writer = threading.Thread(target=_write, args=(self._path, file), name="p2pkv-estimates", daemon=True)
        try:
            writer.start()
        except RuntimeError as error:  # no more threads
            log.warning("cannot save the throughput estimates: %s", error)
        else:
            self._writer = writer

    async def stop(self, deadline_s: float) -> None:
        """Save the throughput estimates at shutdown. Waits at most ``deadline_s`` seconds, even if the disk hangs."""
        deadline = time.monotonic() + deadline_s
        await self._wait_for_write(deadline)
        self.save()
        self._path = None
        await self._wait_for_write(deadline)

    @property
    def _writing(self) -> bool:
        return self._writer is not None and self._writer.is_alive()

    async def _wait_for_write(self, deadline: float) -> None:
        while self._writing and time.monotonic() < deadline:
            await asyncio.sleep(POLL_S)


def _write(path: Path, file: _File) -> None:
    """Replace the estimates file atomically. Runs in a daemon thread, so it cannot delay the process's exit."""
    try:
        replace_file(path, msgspec.json.encode(file), sync=None)
    except OSError as error:
        log.warning("cannot save the throughput estimates: %s", error)
