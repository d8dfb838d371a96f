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

import sys
from collections.abc import Sequence
from typing import Final, NoReturn

from p2pkv.errors import P2PKVError

EXIT_ERROR: Final = 2
EXIT_INTERRUPTED: Final = 130


def main(argv: Sequence[str] | None = None) -> NoReturn:
    """Run the CLI and exit. ``argv`` excludes the program name and defaults to the process's arguments."""
    arguments = list(sys.argv[1:] if argv is None else argv)
    from p2pkv.cli.app import command

    try:
        command().main(args=arguments, prog_name="p2pkv")
    except P2PKVError as error:
        report(error, as_json="--json" in arguments)
        raise SystemExit(EXIT_ERROR) from None
    except KeyboardInterrupt:
        raise SystemExit(EXIT_INTERRUPTED) from None
    raise SystemExit(0)


def report(error: P2PKVError, *, as_json: bool) -> None:
    """Print an error and its hint to standard error, as text or JSON."""
    if as_json:
        import json

        body = {
            "type": type(error).__name__,
            "message": error.message,
            "hint": error.hint,
            "context": {name: str(value) for name, value in error.context.items()},
        }
        print(json.dumps({"error": body}), file=sys.stderr)
        return
    context = ", ".join(f"{name}={value}" for name, value in error.context.items())
    print(f"error: {error.message}" + (f" ({context})" if context else ""), file=sys.stderr)
    if error.hint:
        print(f"hint: {error.hint}", file=sys.stderr)
