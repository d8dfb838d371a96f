"""Lists the files of a model's folder that may affect KV values, and stamps everything that decides what they contain.

A stamp is cheap, because it needs no read. It has no inode number, because FUSE mounts renumber unchanged files.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from p2pkv.errors import P2PKVError

HARMLESS: Final = {
    "version control, download state and caches": r"\..*|__pycache__|lost\+found|.*\.(lock|incomplete)",
    "documentation": r"(readme|licen[cs]e|notice|copying|use_policy)([-_][-\w]+)?(\.txt|\.rst)?"
    r"|.*\.(md|pdf|png|jpe?g|gif|svg)",
    "logs": r".*\.log|nohup\.out|events\.out\.tfevents\..*",
    "checksums": r"(md5|sha\d+)sums?(\.txt)?|checklist\.chk",
    "they only produce tokens, which block hashes cover": r"chat_template\.(jinja|json)|additional_chat_templates",
    "a trainer's state": r"(optimizer|scheduler|scaler)\.(pt|bin)|training_args\.bin|rng_state.*\.pth"
    r"|(trainer_state|(all|eval|train)_results)\.json",
    "weights for other runtimes": r"original|metal|onnx|openvino|tf_model.*\.h5|flax_model.*\.msgpack|rust_model\.ot",
}
"""The names of the files and folders that do not count, by reason."""
_HARMLESS: Final = re.compile("|".join(HARMLESS.values()), re.IGNORECASE | re.DOTALL)

ENTRIES_MAX: Final = 20_000
"""Maximum number of entries that are listed for one model. The largest published models have a few hundred files."""
LINKS_MAX: Final = 40  # the kernel's limit for one path
TICK_NS: Final = 50_000_000
"""The time within which the timestamps of one file system operation may differ."""
_UNREADABLE: Final = (errno.ENOENT, errno.ENOTDIR, errno.EACCES, errno.ELOOP)


class UnknownFiles(P2PKVError):
    """Raised when a model's files do not identify what the engine loaded. The engine must serve without sharing.

    Args:
        check: the name of the failed check, which becomes a metric label.
        detail: what the check observed, and what to do.
    """

    def __init__(self, check: str, detail: str) -> None:
        super().__init__(detail)
        self.check, self.detail = check, detail


class Stamp(NamedTuple):
    """The state of a file, link or directory. ``explained``: the last change of a directory does not matter."""

    changed_ns: int
    detail: str = ""
    explained: bool = False


def is_harmless(name: str) -> bool:
    """Return whether a file is known not to affect KV values, given its path relative to the model's folder."""
    return any(_HARMLESS.fullmatch(part) for part in name.split("/"))


class Listing:
    """The files that count in some folders, and the stamps of these files and of the links and directories above them.

    Args:
        wanted: returns whether a file that is not harmless counts, given its relative path.
    """

    def __init__(self, wanted: Callable[[str], object] = lambda name: True) -> None:
        self.files: dict[str, Path] = {}
        """The files by relative path. If several folders have one, the first is kept."""
        self.sizes: dict[str, int] = {}
        self.stamps: dict[str, Stamp] = {}
        """The stamps by absolute path, without links in its directory part."""
        self.folders: set[str] = set()
        self._wanted, self._entries = wanted, 0
        self._statuses: dict[str, os.stat_result] = {}

    def add(self, path: Path) -> None:
        """Add a file, or a folder with its subfolders. Skip what the engine cannot have read, such as a broken link.

        Raises:
            UnknownFiles: the folder has too many entries.
            OSError: the file system failed.
        """
        pending: list[tuple[str, tuple[str, ...], str]] = [("", ("/",), str(path.absolute()))]
        while pending:
            name, parents, entry = pending.pop()
            try:
                status = self._status(real := self._follow(parents[-1], entry))
            except OSError as error:
                if error.errno in _UNREADABLE:
                    continue
                raise
            if stat.S_ISREG(status.st_mode) and os.access(real, os.R_OK):
                self.files.setdefault(name or path.name, Path(real))
                self.sizes.setdefault(name or path.name, status.st_size)
            elif stat.S_ISDIR(status.st_mode) and os.access(real, os.X_OK) and real not in parents:  # not a cycle
                pending += [(os.path.join(name, it), (*parents, real), it) for it in self._list(name, real, path)]

    def _list(self, name: str, folder: str, root: Path) -> list[str]:
        """Stamp a folder, and return the names of its entries that count."""
        self.folders.add(folder)
        status, counted, explained = self._status(folder), [], False
        with os.scandir(folder) as entries:
            for entry in entries:
                self._entries += 1
                if self._entries > ENTRIES_MAX:
                    raise UnknownFiles(
                        "files_unknown", f"{root} has more than {ENTRIES_MAX} files. Move the model to its own folder."
                    )
                wanted = self._wanted(os.path.join(name, entry.name))
                if not is_harmless(entry.name) and (wanted or os.path.isdir(entry)):
                    counted.append(entry.name)
                elif not explained and status.st_ctime_ns == status.st_mtime_ns:  # a rename changes only the former
                    with contextlib.suppress(FileNotFoundError):
                        explained = entry.stat(follow_symlinks=False).st_ctime_ns > status.st_ctime_ns - TICK_NS
        self.stamps[folder] = Stamp(status.st_ctime_ns, explained=explained)
        return sorted(counted, reverse=True)

    def _follow(self, real: str, path: str) -> str:
        """Resolve a path from the directory ``real``, and stamp every component and link on the way."""
        parts, links = path.split("/")[::-1], 0
        while parts:
            part = parts.pop()
            if part in ("", ".", ".."):
                real = os.path.dirname(real) if part == ".." else real
                continue
            status = self._status(step := os.path.join(real, part))
            if stat.S_ISLNK(status.st_mode):
                if (links := links + 1) > LINKS_MAX:
                    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), path)
                self.stamps[step] = Stamp(status.st_ctime_ns, target := os.readlink(step))
                parts += target.split("/")[::-1]
                real = "/" if os.path.isabs(target) else real
                continue
            if stat.S_ISDIR(status.st_mode):
                # Only a rename matters above the model. It changes the ctime alone, and the parent's mtime.
                renamed = status.st_mtime_ns != status.st_ctime_ns < self._status(real).st_mtime_ns + TICK_NS
                self.stamps.setdefault(step, Stamp(status.st_ctime_ns, explained=not renamed))
            elif stat.S_ISREG(status.st_mode):
                self.stamps[step] = Stamp(status.st_ctime_ns, f"{status.st_size} bytes at {status.st_mtime_ns}")
            real = step
        return real

    def _status(self, path: str) -> os.stat_result:
        if path not in self._statuses:
            self._statuses[path] = os.lstat(path)
        return self._statuses[path]
