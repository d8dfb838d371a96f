"""Both ends of the line protocol between a benchmark and its child processes."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence

from p2pkv.launch.child import Child


def start_module(
    module: str, *arguments: str, env: Mapping[str, str] = {}, prefix: Sequence[str] = (), python: str = sys.executable
) -> Child:
    """Start ``python -m p2pkv_benchmarks.<module>``. ``prefix`` is prepended, for another network namespace."""
    command = [*prefix, python, "-m", f"p2pkv_benchmarks.{module}", *arguments]
    return Child(f"the benchmark process {module}", command, None, env, may_be_stopped=True)


def requests() -> Iterator[str]:
    """Yield the benchmark's request lines in a child process, until standard input closes."""
    for line in sys.stdin:
        yield line.strip()


def answer(line: str) -> None:
    """Send one reply line from a child process to the benchmark."""
    print(line, flush=True)
