"""Replaces a file so that a reader, or the next start after a crash, sees either the old or the new content."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path


def replace_file(path: Path, content: bytes, *, sync: Callable[[int], None] | None, mode: int = 0o666) -> None:
    """Write ``content`` to ``PATH.new``, and rename that to ``path``. Blocks, and may raise OSError.

    The temporary name is fixed so that crashes leave at most one file behind. A path must therefore have one writer.

    Args:
        sync: ``os.fsync`` or ``os.fdatasync``, or None if a power failure may leave the file damaged.
        mode: the new file's permissions, before the umask.
    """
    temporary = path.with_name(f"{path.name}.new")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, mode)
    with open(descriptor, "wb") as file:
        file.write(content)
        file.flush()
        if sync is not None:
            sync(descriptor)
    os.replace(temporary, path)
