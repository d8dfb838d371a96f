"""The ``p2pkv`` command-line tool, with one module per subcommand.

The ``commands`` module lists the subcommands. The ``ops`` package contains the subcommands that operate a running
agent, and the ``checks`` package contains the checks of ``p2pkv doctor``. A subcommand's module is imported only when
the subcommand runs or prints its help.

Each subcommand module defines either ``app`` (a :class:`typer.Typer`) or a function with the same name as the module. A
command raises ``typer.Exit(code)`` for a non-zero exit code, and :class:`~p2pkv.errors.P2PKVError` for an error that
the user can fix. :func:`main` prints such an error to standard error and exits with code 2. The error is printed as
``error:`` and ``hint:`` lines, or as JSON with ``--json``.
"""

from __future__ import annotations

import contextlib
import errno
import os
import sys
from collections.abc import Sequence
from typing import Final, NoReturn

from p2pkv.cli import hangup
from p2pkv.errors import InvalidArgument, P2PKVError

EXIT_ERROR: Final = 2
EXIT_INTERRUPTED: Final = 130
SERVICES: Final = ("agent", "keeper", "router")
STORAGE_ERRORS: Final = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO, errno.EROFS, errno.ESTALE)
"""Errors of an open file, which carry no file name."""
SHARED_MEMORY: Final = "/dev/shm"
"""The temporary directory of a container with a read-only root file system."""
LINE_CHARS_MAX: Final = 600
TEXT_CHARS_MAX: Final = 4_000
"""Limits on each part of an error, which may quote input of any size or the log of a child process."""


def main(argv: Sequence[str] | None = None) -> NoReturn:
    """Run the CLI and exit. ``argv`` excludes the program name and defaults to the process's arguments."""
    arguments = list(sys.argv[1:] if argv is None else argv)
    if arguments and arguments[0] in SERVICES:
        hangup.survive()
    if not os.environ.get("TMPDIR") and not os.access("/tmp", os.W_OK) and os.access(SHARED_MEMORY, os.W_OK):
        os.environ["TMPDIR"] = SHARED_MEMORY
    from p2pkv.cli.app import command

    try:
        try:
            command().main(args=arguments, prog_name="p2pkv")
        finally:
            _flush_output()
    except P2PKVError as error:
        failure = error
    except OSError as error:
        if error.filename is None and error.errno not in STORAGE_ERRORS:
            raise
        failure = file_error(error)
    except MemoryError:
        failure = P2PKVError("the command ran out of memory", hint="Use a smaller input, or raise the memory limit.")
    except KeyboardInterrupt:
        raise SystemExit(EXIT_INTERRUPTED) from None
    else:
        raise SystemExit(0)
    report(failure, as_json="--json" in arguments)
    raise SystemExit(EXIT_ERROR)


def _flush_output() -> None:
    """Flush standard output while a failure can still be reported."""
    try:
        if sys.stdout is not None:
            sys.stdout.flush()
    except OSError as error:
        with contextlib.suppress(OSError):
            sys.stdout.close()  # or the interpreter would try again at exit
        if isinstance(error, BrokenPipeError):
            raise SystemExit(1) from None
        raise OSError(error.errno, error.strerror, "standard output") from error


def file_error(error: OSError) -> P2PKVError:
    """Return the error to report for a failed operation on a file."""
    if error.filename is None:
        hint = "Check the disk that holds the command's files or its redirected output."
        return InvalidArgument("cannot access a file", reason=error.strerror, hint=hint)
    return InvalidArgument("cannot access a file", path=error.filename, reason=error.strerror)


def shorten(value: object) -> str:
    """Return a value as text for an error, without the middle of whatever is too long."""

    def cut(text: str, limit: int) -> str:
        if len(text) <= limit:
            return text
        return f"{text[: limit // 3]} [{len(text) - limit // 3 * 2:,} characters omitted] {text[-(limit // 3) :]}"

    return cut("\n".join(cut(line, LINE_CHARS_MAX) for line in str(value).split("\n")), TEXT_CHARS_MAX)


def report(error: P2PKVError, *, as_json: bool) -> None:
    """Print an error and its hint to standard error, as text or JSON."""
    message, hint = shorten(error.message), shorten(error.hint)
    context = {name: shorten(value) for name, value in error.context.items()}
    if as_json:
        import json

        body = {"type": type(error).__name__, "message": message, "hint": hint, "context": context}
        print(json.dumps({"error": body}), file=sys.stderr)
        return
    details = ", ".join(f"{name}={value}" for name, value in context.items())
    print(f"error: {message}" + (f" ({details})" if details else ""), file=sys.stderr)
    if hint:
        print(f"hint: {hint}", file=sys.stderr)
