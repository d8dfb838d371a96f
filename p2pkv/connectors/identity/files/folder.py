"""Lists the files of a model's folder that may affect KV values, and stamps everything that decides what they contain.

A stamp is cheap, because it needs no read.
"""

from __future__ import annotations

import contextlib
import enum
import errno
import os
import re
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from p2pkv.connectors.identity.files import mounts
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


class Kind(enum.Enum):
    """The types of files that get a stamp."""

    FILE = stat.S_IFREG
    LINK = stat.S_IFLNK
    DIRECTORY = stat.S_IFDIR


class Stamp(NamedTuple):
    """The state of a file, link or directory.

    Attributes:
        attributes: the mode, owner, group and link count.
        detail: a file's size, or a link's target.
        may_be_renamed: whether the timestamps are as a rename leaves them.
        explained: whether the last change of a directory does not matter.
        entries: the names in a listed folder that are not harmless.
    """

    kind: Kind
    changed_ns: int
    modified_ns: int
    inode: int
    attributes: tuple[int, ...]
    detail: str
    readable: bool
    may_be_renamed: bool
    explained: bool
    entries: frozenset[str] | None = None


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
        """The stamps by absolute path, without links in its directory part, other than those of ``/proc``."""
        self.folders: dict[str, str] = {}
        """The relative paths of the listed folders, by absolute path."""
        self._wanted, self._entries = wanted, 0
        self._statuses: dict[str, os.stat_result] = {}
        self._file_systems: dict[str, int] = {}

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

    def wants(self, folder: str, entry: str) -> bool:
        """Return whether a file of some name would count in a listed folder."""
        return not is_harmless(entry) and bool(self._wanted(os.path.join(self.folders[folder], entry)))

    def _list(self, name: str, folder: str, root: Path) -> list[str]:
        """Stamp a folder, and return the names of its entries that count."""
        self.folders[folder] = name
        stamp = self._stamp(folder)
        names = set()
        counted = []
        explained = False
        with os.scandir(folder) as entries:
            for entry in entries:
                self._entries += 1
                if self._entries > ENTRIES_MAX:
                    raise UnknownFiles(
                        "files_unknown", f"{root} has more than {ENTRIES_MAX} files. Move the model to its own folder."
                    )
                if not is_harmless(entry.name):
                    names.add(entry.name)
                if entry.name in names and (self.wants(folder, entry.name) or os.path.isdir(entry)):
                    counted.append(entry.name)
                elif not explained and stamp.changed_ns == stamp.modified_ns:  # a rename changes only the former
                    with contextlib.suppress(FileNotFoundError):
                        explained = entry.stat(follow_symlinks=False).st_ctime_ns > stamp.changed_ns - TICK_NS
        self.stamps[folder] = stamp._replace(explained=explained, entries=frozenset(names))
        return sorted(counted, reverse=True)

    def _follow(self, real: str, path: str) -> str:
        """Resolve a path from the directory ``real``, and stamp every component and link on the way."""
        parts = path.split("/")[::-1]
        links = 0
        while parts:
            part = parts.pop()
            if part in ("", "."):
                continue
            if part == "..":
                real = self._parent(real)
                continue
            step = os.path.join(real, part)
            mode = self._status(step).st_mode
            # The directories of /proc get new timestamps whenever the kernel recreates their inodes.
            is_directory = stat.S_ISDIR(mode) and not self._is_proc(real)
            if step not in self.stamps and (is_directory or stat.S_ISREG(mode) or stat.S_ISLNK(mode)):
                self.stamps[step] = self._stamp(step)
            if not stat.S_ISLNK(mode):
                real = step
                continue
            links += 1
            if links > LINKS_MAX:
                raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), path)
            target = self.stamps[step].detail
            parts += target.split("/")[::-1]
            if os.path.isabs(target):
                real = "/"
        return real

    def _parent(self, directory: str) -> str:
        parent, name = os.path.split(directory)
        is_unresolved = name == ".." or self._is_proc(parent)
        return os.path.join(directory, "..") if is_unresolved else parent

    def _stamp(self, path: str) -> Stamp:
        status = self._status(path)
        kind = Kind(stat.S_IFMT(status.st_mode))
        if kind is Kind.LINK:
            detail = os.readlink(path)
            readable = True
        elif kind is Kind.FILE:
            detail = str(status.st_size)
            readable = os.access(path, os.R_OK)
        else:
            detail = ""
            readable = os.access(path, os.X_OK)
        # A rename changes the ctime alone, and the parent's mtime.
        parent_modified_ns = self._status(os.path.dirname(path)).st_mtime_ns
        may_be_renamed = status.st_ctime_ns != status.st_mtime_ns and status.st_ctime_ns < parent_modified_ns + TICK_NS
        return Stamp(
            kind=kind,
            changed_ns=status.st_ctime_ns,
            modified_ns=status.st_mtime_ns,
            inode=status.st_ino,
            attributes=(status.st_mode, status.st_uid, status.st_gid, status.st_nlink),
            detail=detail,
            readable=readable,
            may_be_renamed=may_be_renamed,
            explained=kind is Kind.DIRECTORY and not may_be_renamed,  # only a rename matters above the model
        )

    def _status(self, path: str) -> os.stat_result:
        if path not in self._statuses:
            # Only the kernel can follow a link such as /proc/PID/root. Its text is a path in another mount namespace.
            self._statuses[path] = os.stat(path, follow_symlinks=self._is_proc(os.path.dirname(path)))
        return self._statuses[path]

    def _is_proc(self, directory: str) -> bool:
        if directory not in self._file_systems:
            self._file_systems[directory] = mounts.file_system_of(directory)
        return self._file_systems[directory] == mounts.PROC
