"""The options and steps that ``p2pkv bench``, ``p2pkv sim`` and ``p2pkv sim-cache`` have in common."""

from __future__ import annotations

import contextlib
import signal
import sys
from collections.abc import Iterator
from typing import Annotated

import typer

from p2pkv.bench.report import Report, write_tables

Json = Annotated[bool, typer.Option("--json", help="Print one JSON object.")]
Quick = Annotated[bool, typer.Option("--quick", help="Take fewer samples, for CI and smoke tests.")]
Check = Annotated[bool, typer.Option("--check", help="Exit with 1 if a benchmark target is missed.")]


def finish(report: Report, *, json: bool, check: bool) -> None:
    """Print a benchmark report and exit. If ``check`` is true, the exit code is 1 when any result misses its pass/fail
    threshold.
    """
    if json:
        print(report.to_json())
    else:
        write_tables(report, sys.stdout)
    raise typer.Exit(1 if check and not report.ok else 0)


@contextlib.contextmanager
def interruptible() -> Iterator[None]:
    """Make SIGINT, SIGTERM and SIGHUP raise KeyboardInterrupt inside this context, so that an interrupted benchmark
    cleans up its engines, files and network namespaces.

    The handlers are installed even if SIGINT was ignored, as it is when a shell starts the command in the background.
    SIGHUP stays ignored under ``nohup``.
    """

    def on_hangup(*_: object) -> None:
        signal.signal(signal.SIGHUP, signal.SIG_IGN)  # a closing terminal sends another, which would end the cleanup
        raise KeyboardInterrupt

    before = {number: signal.signal(number, signal.default_int_handler) for number in (signal.SIGINT, signal.SIGTERM)}
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        before[signal.SIGHUP] = signal.signal(signal.SIGHUP, on_hangup)
    try:
        yield
    finally:
        for number, handler in before.items():
            if handler is not None:  # None: the handler was not installed from Python
                signal.signal(number, handler)


def split_names(text: str) -> list[str]:
    """Return the names in a comma-separated list."""
    return [name.strip() for name in text.split(",") if name.strip()]
