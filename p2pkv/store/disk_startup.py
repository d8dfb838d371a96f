"""Opens a node's disks, and leaves out faulty ones as long as another works.

A disk that is left out misses deletions, and not all of them are in the deletion log. Marker files in the state
directory and on the other disks therefore record its absence, and it is emptied when it returns.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

import xxhash

from p2pkv import file_checks
from p2pkv.errors import ConfigError
from p2pkv.store.disk import DiskStore
from p2pkv.store.disk_files import DiskFault, as_config_errors, write_synced
from p2pkv.store.mounts import NotMounted

log = logging.getLogger(__name__)

CHECK_S: Final = 20.0
OPEN_S: Final = 120.0
"""Seconds after which one of several disks counts as hung. Opening takes about a second per million blocks."""
MOUNT_WAIT_S: Final = 15.0
"""Seconds that the agent waits for missing mounts before it leaves their disks out. They may only be late at boot."""
MOUNT_POLL_S: Final = 0.5

_Result = TypeVar("_Result")


def check_disks(paths: Sequence[str], capacity_bytes: int, *, running: bool) -> dict[str, ConfigError]:
    """Return the faults of the disks that an agent would leave out. Raises ConfigError if it would not start."""
    faults: dict[str, ConfigError] = {}
    check = partial(DiskStore.check, capacity_bytes=capacity_bytes, running=running)
    list(_on_working_disks(paths, check, CHECK_S, faults))
    return faults


def open_disks(
    paths: Sequence[str], capacity_bytes: int, state_dir: Path | None
) -> tuple[list[DiskStore], dict[str, str]]:
    """Return the open disks, and by path a sentence about each disk that is left out.

    Raises:
        ConfigError: a setting is wrong, or no disk works.
    """
    faults: dict[str, ConfigError] = {}
    mount_deadline = time.monotonic() + (MOUNT_WAIT_S if len(paths) > 1 else 0.0)

    def open_disk(path: str) -> DiskStore:
        while True:
            try:
                return DiskStore.open(path, capacity_bytes, state_dir)
            except DiskFault as fault:
                if not isinstance(fault.__cause__, NotMounted) or time.monotonic() >= mount_deadline:
                    raise
            time.sleep(MOUNT_POLL_S)

    with contextlib.ExitStack() as undo:
        opening = _on_working_disks(paths, open_disk, OPEN_S, faults)
        disks = [undo.enter_context(contextlib.closing(disk)) for disk in opening]
        marker_directories = [disk.directory for disk in disks]
        if state_dir is not None:
            marker_directories.append(state_dir)
        for disk in disks:
            _empty_if_returned(disk, _markers(disk.directory, marker_directories))
        left_out = {}
        for path, fault in faults.items():
            for marker in _markers(Path(path), marker_directories):
                with as_config_errors(marker.parent):
                    write_synced(marker, os.O_CREAT, os.fsencode(path))
            left_out[path] = f"the agent started without the disk in {path}: {fault.problem}"
            log.error("%s", left_out[path])
        undo.pop_all()
    return disks, left_out


def _on_working_disks(
    paths: Sequence[str], action: Callable[[str], _Result], timeout_s: float, faults: dict[str, ConfigError]
) -> Iterator[_Result]:
    """Yield the action's result for each working disk, and add the others to ``faults``. Raise if none works."""
    distinct = list(dict.fromkeys(paths))
    for path in distinct:
        try:
            yield _unless_hung(action, path, timeout_s) if len(distinct) > 1 else action(path)
        except DiskFault as fault:
            faults[path] = fault
            if len(faults) == len(distinct):
                raise


def _unless_hung(action: Callable[[str], _Result], path: str, timeout_s: float) -> _Result:
    """Run an action on a thread that can be abandoned. A disk that opens too late stays locked and unused."""
    result = Future[_Result]()

    def run() -> None:
        try:
            result.set_result(action(path))
        except Exception as error:
            result.set_exception(error)

    threading.Thread(target=run, name="p2pkv-disk-open", daemon=True).start()
    try:
        return result.result(timeout_s)
    except TimeoutError:
        message = f"the disk tier has not responded for {timeout_s:g} s"
        raise DiskFault(message, path=path, hint="Check the device: dmesg") from None


def _markers(disk_directory: Path, directories: Sequence[Path]) -> list[Path]:
    digest = xxhash.xxh3_64_hexdigest(os.fsencode(os.path.abspath(disk_directory)))
    return [directory / f"absent-{digest}" for directory in directories]


def _empty_if_returned(disk: DiskStore, markers: Sequence[Path]) -> None:
    with as_config_errors(disk.directory):
        if not any(file_checks.exists(marker) for marker in markers):
            return
        disk.discard_all("the agent has run without it, so it may have missed deletions")
        for marker in markers:
            marker.unlink(missing_ok=True)
