"""Child processes that a benchmark controls over a line protocol. They never outlive the benchmark."""

from __future__ import annotations

import ctypes
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from types import TracebackType
from typing import Final

from p2pkv.errors import DeadlineExceeded, Unavailable

PR_SET_PDEATHSIG: Final = 1  # linux/prctl.h
CPUCLOCK_SCHED: Final = 2  # linux/posix-timers.h
REPLY_TIMEOUT_S: Final = 60.0
"""Seconds to wait for a child process to reply. The value is far longer than any healthy process needs."""

_libc = ctypes.CDLL(None)


def environment(extra: Mapping[str, str] = {}) -> dict[str, str]:
    """Return the environment without ``P2PKV_*`` variables, so that user settings cannot affect a benchmark."""
    return {name: value for name, value in os.environ.items() if not name.startswith("P2PKV_")} | dict(extra)


def die_with_parent() -> None:
    """Have the kernel kill this process when the thread that started it exits. Use as ``preexec_fn``."""
    _libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


class Child:
    """A ``python -m p2pkv.bench.<module>`` process that answers one line per input line.

    The process exits when its standard input closes. ``prefix`` is prepended to the command, to run it in another
    network namespace.
    """

    def __init__(
        self,
        module: str,
        *arguments: str,
        env: Mapping[str, str] = {},
        prefix: Sequence[str] = (),
        python: str = sys.executable,
    ) -> None:
        self._name = module
        self._process = subprocess.Popen(
            [*prefix, python, "-m", f"p2pkv.bench.{module}", *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=environment(env),
            preexec_fn=die_with_parent,
        )
        self._pending = b""

    @property
    def pid(self) -> int:
        """The child's process ID."""
        return self._process.pid

    def signal(self, number: int) -> None:
        """Send a signal to the child if it is still running."""
        self._process.send_signal(number)

    def ask(self, line: str) -> str:
        """Send a line to the child and return its reply."""
        self.send(line)
        return self.line()

    def send(self, line: str) -> None:
        """Send a line to the child without waiting for a reply."""
        assert self._process.stdin is not None
        try:
            self._process.stdin.write(line.encode() + b"\n")
            self._process.stdin.flush()
        except OSError as error:
            raise Unavailable("cannot write to a benchmark child process", process=self._name, reason=error) from error

    def line(self, timeout_s: float = REPLY_TIMEOUT_S) -> str:
        """Return the child's next output line.

        Raises:
            Unavailable: the child exited.
            DeadlineExceeded: the child printed no line within ``timeout_s``.
        """
        assert self._process.stdout is not None
        deadline = time.monotonic() + timeout_s
        while b"\n" not in self._pending:
            if not select.select([self._process.stdout], [], [], max(0.0, deadline - time.monotonic()))[0]:
                raise DeadlineExceeded("timed out waiting for a benchmark child process", process=self._name)
            data = os.read(self._process.stdout.fileno(), 65_536)
            if not data:
                raise Unavailable("a benchmark child process exited", process=self._name, exit=self._process.wait(5))
            self._pending += data
        line, _, self._pending = self._pending.partition(b"\n")
        return line.decode()

    def __enter__(self) -> Child:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        stop(self._process)


def stop(process: subprocess.Popen[bytes], grace_s: float = 10.0, *, number: int | None = None) -> None:
    """Stop a process by closing its pipes and, if ``number`` is given, sending that signal. Kill the process if it has
    not exited after ``grace_s`` seconds.
    """
    if number is not None and process.poll() is None:
        process.send_signal(number)
    for pipe in (process.stdin, process.stdout):
        if pipe is not None:
            try:
                pipe.close()
            except OSError:
                pass  # flushing fails if the process has already exited
    try:
        process.wait(grace_s)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def process_seconds(pid: int) -> float:
    """Return the CPU seconds used by all threads of a process, including threads that have exited."""
    return time.clock_gettime(~pid << 3 | CPUCLOCK_SCHED)  # the clock ID of clock_getcpuclockid(3)


def requests() -> Iterator[str]:
    """Yield the benchmark's request lines in a child process, until standard input closes."""
    for line in sys.stdin:
        yield line.strip()


def answer(line: str) -> None:
    """Send one reply line from a child process to the benchmark."""
    print(line, flush=True)
