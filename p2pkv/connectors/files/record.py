"""Records the state of a model's files before an engine loads them, and detects later changes.

A connector starts minutes after its engine has begun to read. Files that changed in between identify nothing.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

from p2pkv.connectors.files.folder import TICK_NS, Listing, UnknownFiles
from p2pkv.connectors.files.source import Location, Source

RECORD_TIMEOUT_S: Final = 10.0
T = TypeVar("T")


class Record(NamedTuple):
    """The state of some files at the time ``since_ns``.

    A file without a stamp is judged by its ctime, which requires that the file server's clock agrees with this host's.
    """

    since_ns: int
    stamps: dict[str, tuple[int, str]]

    @classmethod
    def take(cls, sources: Iterable[Source]) -> Record:
        """Record the present state of the sources. Those that cannot be listed get no stamps."""
        since_ns = time.time_ns()
        stamps: dict[str, tuple[int, str]] = {}
        for source in dict.fromkeys(sources):
            with contextlib.suppress(UnknownFiles):  # the connector reports it when it lists them again
                found = bounded(RECORD_TIMEOUT_S, source, lambda it: Location(it, beside=True))
                stamps |= {path: it[:2] for each in (found.listing, found.branches) for path, it in each.stamps.items()}
        return cls(since_ns, stamps)

    @classmethod
    def at_process_start(cls, *, with_parent: bool = False) -> Record:
        """Return a record without stamps, for an engine that runs no code of p2pkv before it loads its model.

        Args:
            with_parent: whether the process that has spawned this one has read files for it.
        """
        parent = multiprocessing.parent_process() if with_parent else None
        # No interpreter reads a model in its first tick, and a launcher may have written the files just before.
        return cls(min(_started_ns(each) for each in (os.getpid(), parent and parent.pid) if each) + TICK_NS, {})

    def check(self, location: Location) -> None:
        """Raise ``UnknownFiles`` if any file of a location may have changed since the record was taken."""
        changed = self._changed(location.branches, grows=False) or self._changed(location.listing, grows=location.grows)
        if changed:
            raise UnknownFiles(
                "files_changed",
                f"{changed[-1]} changed after the engine started, so the loaded model is unknown. Restart the engine.",
            )

    def _changed(self, listing: Listing, *, grows: bool) -> list[str]:
        changed = []
        for path, stamp in listing.stamps.items():
            before = self.stamps.get(path)
            if stamp.explained or (grows and (before is None or not stamp.detail)):
                continue
            if stamp.changed_ns > self.since_ns if before is None else stamp[:2] != before:
                changed.append(path)
        missing = (path for path in self.stamps if path not in listing.stamps)
        return changed + [it for it in missing if os.path.dirname(it) in listing.folders and not os.path.lexists(it)]


def bounded(timeout_s: float, source: Source, read: Callable[[Source], T]) -> T:
    """Return ``read(source)``, which runs on another thread, because a link may lead to a mount that hangs.

    Raises:
        UnknownFiles: the call timed out, or the file system failed.
    """
    result: Future[T] = Future()

    def run() -> None:
        try:
            result.set_result(read(source))
        except BaseException as error:  # raised again in the caller
            result.set_exception(error)

    threading.Thread(target=run, name="p2pkv-files", daemon=True).start()
    try:
        return result.result(timeout_s)
    except (OSError, ValueError) as error:  # including TimeoutError
        cause = str(error) or f"no response in {timeout_s:.0f} s"
        raise UnknownFiles("files_unknown", f"cannot read the files of {source.name}: {cause}") from error


def _started_ns(pid: int) -> int:
    try:
        ticks = int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[19])
    except OSError:  # the parent has exited
        return time.time_ns()
    return time.time_ns() - time.clock_gettime_ns(time.CLOCK_BOOTTIME) + ticks * 10**9 // os.sysconf("SC_CLK_TCK")
