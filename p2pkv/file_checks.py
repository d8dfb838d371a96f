"""Checks of a path that raise if the file system fails.

From Python 3.14 on, ``Path.exists``, ``is_file`` and ``is_dir`` return False after any error. Where a missing file has
a meaning, such as that no block was deleted, an I/O error must not look like one.
"""

from __future__ import annotations

import errno
import stat
from pathlib import Path
from typing import Final

_ABSENT: Final = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ELOOP})


def exists(path: Path) -> bool:
    """Return whether a path exists, following symbolic links."""
    return _mode(path) is not None


def is_file(path: Path) -> bool:
    """Return whether a path is a regular file, following symbolic links."""
    mode = _mode(path)
    return mode is not None and stat.S_ISREG(mode)


def is_dir(path: Path) -> bool:
    """Return whether a path is a directory, following symbolic links."""
    mode = _mode(path)
    return mode is not None and stat.S_ISDIR(mode)


def _mode(path: Path) -> int | None:
    try:
        return path.stat().st_mode
    except OSError as error:
        if error.errno in _ABSENT:
            return None
        raise
    except ValueError:  # no file's name has a NUL
        return None
