"""Creates the files that commands write, also in a container with a read-only root file system."""

from __future__ import annotations

import errno
import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, Final, TextIO

from p2pkv import file_checks
from p2pkv.errors import ConfigError, InvalidArgument

STDOUT: Final = Path("-")


def default_path(name: str) -> Path:
    """Return a path in the working directory, or in the temporary directory if that one is not writable."""
    return Path(name) if os.access(".", os.W_OK) else Path(_temporary_directory() or ".", name)


def messages(path: Path) -> TextIO:
    """Return the stream for the messages of a command that writes to ``path``."""
    return sys.stderr if path == STDOUT else sys.stdout


def check_writable(path: Path | None, option: str) -> None:
    """Raise InvalidArgument if an option's file cannot be written, so that a long run does not fail at its end."""
    if path is None:
        return
    try:
        has_directory = file_checks.is_dir(path.parent)
        exists = file_checks.exists(path)
    except OSError as error:
        raise InvalidArgument(f"the file for {option} cannot be written", path=path, reason=error.strerror) from error
    if not has_directory:
        raise InvalidArgument(f"the directory for {option} does not exist", path=path.parent)
    if not os.access(path if exists else path.parent, os.W_OK):
        raise InvalidArgument(f"the file for {option} cannot be written", path=path, hint=f"{_choose_writable()}.")


@contextmanager
def create(path: Path, what: str) -> Iterator[BinaryIO]:
    """Create a file that only its owner can read, or use standard output for ``-``.

    Raises:
        ConfigError: the file already exists, or cannot be created or written.
    """
    try:
        if path == STDOUT:
            yield sys.stdout.buffer
            sys.stdout.buffer.flush()
        else:
            with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                yield file
    except BrokenPipeError:
        raise  # the reader has enough, and Click exits quietly
    except OSError as error:
        choose = _choose_writable() if error.errno in (errno.EROFS, errno.EACCES) else "Choose another path"
        hint = f"{choose}, or - for standard output."
        raise ConfigError(f"the {what} cannot be written", path=path, reason=error.strerror, hint=hint) from error


def _choose_writable() -> str:
    return f"Choose a path in {_temporary_directory() or 'a writable directory'}"


def _temporary_directory() -> str | None:
    try:
        return tempfile.gettempdir()
    except FileNotFoundError:
        return None
