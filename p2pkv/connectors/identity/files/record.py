"""Records the state of a model's files before an engine loads them, and detects later changes.

A connector starts minutes after its engine has begun to read. Files that changed in between identify nothing.
A new ctime alone proves no change, because ``chmod``, ``chown`` and ``ln`` cause one too. The content then decides.
"""

from __future__ import annotations

import contextlib
import functools
import multiprocessing
import os
import socket
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

from p2pkv.clock import boot_id
from p2pkv.connectors.identity.files.changes import Changes
from p2pkv.connectors.identity.files.content import Probe, probes_of
from p2pkv.connectors.identity.files.folder import TICK_NS, Listing, Stamp, UnknownFiles
from p2pkv.connectors.identity.files.samples import READERS
from p2pkv.connectors.identity.files.source import Location, Source
from p2pkv.connectors.identity.files.watch import Watch

RECORD_TIMEOUT_S: Final = 10.0
HASH_TIMEOUT_S: Final = 30.0
"""Maximum time by which hashing one source delays the engine's start."""
T = TypeVar("T")


class Record(NamedTuple):
    """The state of some files at the time ``since_ns``.

    A file without a stamp is judged by its ctime, which requires that the file server's clock agrees with this host's.
    """

    since_ns: int
    stamps: dict[str, Stamp]
    digests: Mapping[str, tuple[Probe, str]] = {}
    watch: Watch = Watch()

    @classmethod
    def take(cls, sources: Iterable[Source]) -> Record:
        """Record the present state of the sources. Those that cannot be listed get no stamps."""
        record = cls(time.time_ns(), {})
        for source in dict.fromkeys(sources):
            with contextlib.suppress(UnknownFiles):  # the connector reports it when it lists them again
                record = record._including(source, bounded(RECORD_TIMEOUT_S, source, _locate))
        return record

    def extended(self, sources: Iterable[Source]) -> Record:
        """Return a record that includes sources which the engine may already have read, if they have not changed."""
        record = self
        for source in dict.fromkeys(sources):
            with contextlib.suppress(UnknownFiles):
                location = bounded(RECORD_TIMEOUT_S, source, _locate)
                is_recorded = location.listing.stamps.keys() <= record.stamps.keys()
                if is_recorded or location.grows:
                    continue
                candidate = record._including(source, location)
                record.check_source(source)
                record = candidate
        return record

    @classmethod
    def at_process_start(cls, *, with_parent: bool = False) -> Record:
        """Return a record without stamps, for an engine that runs no code of p2pkv before it loads its model.

        Args:
            with_parent: whether the process that has spawned this one has read files for it.
        """
        parent = multiprocessing.parent_process() if with_parent else None
        # No interpreter reads a model in its first tick, and a launcher may have written the files just before.
        return cls(min(_started_ns(each) for each in (os.getpid(), parent and parent.pid) if each) + TICK_NS, {})

    def check_source(self, source: Source) -> None:
        """Apply :meth:`check` to a source, within a timeout."""
        bounded(RECORD_TIMEOUT_S, source, lambda _: self.check(_locate(source)))

    def check(self, location: Location) -> None:
        """Raise ``UnknownFiles`` if any file of a location may have changed since the record was taken."""
        changed = self._changed(location.branches, grows=False) or self._changed(location.listing, grows=location.grows)
        if not changed:
            return
        path = changed[-1]
        subject = path if path in self.digests else f"{path} or its metadata"
        raise UnknownFiles(
            "files_changed",
            f"{subject} changed after the engine started, so the loaded model is unknown. Restart the engine.",
        )

    def _changed(self, listing: Listing, *, grows: bool) -> list[str]:
        changes = Changes(listing, self.stamps, self.since_ns, self.watch.read(), grows=grows)
        if changes.changed:
            return changes.changed
        # A file that another one of the same name hides has no digest, and is not part of the identity.
        used = {str(file) for file in listing.files.values()}
        touched = [path for path in changes.touched if path in used]
        with ThreadPoolExecutor(READERS, thread_name_prefix="p2pkv-files") as readers:
            results = readers.map(lambda path: self._has_same_content(path, listing.stamps[path]), touched)
            return [path for path, is_same in zip(touched, results, strict=True) if not is_same]

    def _has_same_content(self, path: str, now: Stamp) -> bool:
        if path not in self.digests:
            return False
        probe, digest = self.digests[path]
        # inotify does not report a write through a mapping that is still open, and the samples may miss it.
        if probe.is_sampled and now.modified_ns != self.stamps[path].modified_ns:
            return False
        return probe.digest(Path(path)) == digest

    def _including(self, source: Source, location: Location) -> Record:
        """Return a record that also has the paths of a location that this one lacks."""
        new = {}
        for path, stamp in (location.branches.stamps | location.listing.stamps).items():
            before = self.stamps.get(path)
            if before is None or (before.entries is None and stamp.entries is not None):
                new[path] = stamp
        watch = bounded(RECORD_TIMEOUT_S, source, lambda _: self.watch.including(new))
        digests: dict[str, tuple[Probe, str]] = {}
        deadline = time.monotonic() + HASH_TIMEOUT_S

        def hash_file(listing: Listing, probe: Probe) -> None:
            file = listing.files[probe.name]
            if str(file) in new and time.monotonic() < deadline:
                digests[str(file)] = (probe, probe.digest(file))

        def hash_files(_: Source) -> None:
            with ThreadPoolExecutor(READERS, thread_name_prefix="p2pkv-files") as readers:
                for listing in (location.branches, location.listing):
                    smallest_first = sorted(probes_of(listing).values(), key=lambda probe: probe.size)
                    list(readers.map(functools.partial(hash_file, listing), smallest_first))

        with contextlib.suppress(UnknownFiles):  # a file without a digest still counts as unchanged until it is touched
            bounded(HASH_TIMEOUT_S, source, hash_files)
        return Record(self.since_ns, self.stamps | new, {**self.digests, **digests}, watch)


def _locate(source: Source) -> Location:
    return Location(source, beside=True)


def in_background(function: Callable[[], T]) -> Future[T]:
    """Call a function on a new thread, which does not keep the process from exiting."""
    result: Future[T] = Future()

    def run() -> None:
        try:
            value = function()
        except BaseException as error:  # raised again in the caller
            result.set_exception(error)
        else:
            result.set_result(value)

    try:
        threading.Thread(target=run, name="p2pkv-files", daemon=True).start()
    except RuntimeError as error:  # the process may start no more threads
        result.set_exception(error)
    return result


def bounded(timeout_s: float, source: Source, read: Callable[[Source], T]) -> T:
    """Return ``read(source)``, which runs on another thread, because a link may lead to a mount that hangs.

    Raises:
        UnknownFiles: the call timed out or failed.
    """
    result = in_background(lambda: read(source))
    try:
        return result.result(timeout_s)
    except UnknownFiles:
        raise
    except Exception as error:  # a malformed file may cause any type, and the engine must still start
        timed_out = isinstance(error, TimeoutError) and not result.done()
        cause = f"no response in {timeout_s:.0f} s" if timed_out else f"{type(error).__name__}: {error}"
        raise UnknownFiles("files_unknown", f"cannot read the files of {source.name}: {cause}") from error


def _started_ns(pid: int) -> int:
    try:
        ticks = int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[19])
    except OSError:  # the parent has exited
        return time.time_ns()
    return time.time_ns() - time.clock_gettime_ns(time.CLOCK_BOOTTIME) + ticks * 10**9 // os.sysconf("SC_CLK_TCK")


def file_view() -> str:
    """Return a name that is equal for processes in which every path means the same file."""
    if boot := boot_id():
        with contextlib.suppress(OSError):
            return f"{boot} {os.readlink('/proc/self/ns/mnt')} {Path.cwd()}"
    return f"{socket.gethostname()} {os.getpid()}"
