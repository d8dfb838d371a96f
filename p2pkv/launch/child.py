"""Runs child processes. A child never outlives the thread that started it."""

from __future__ import annotations

import contextlib
import ctypes
import os
import select
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final, Self

from p2pkv.errors import P2PKVError
from p2pkv.launch.procfs import group_of, running, shared_memory

STOP_S: Final = 20.0
REPLY_S: Final = 60.0
LINE_BYTES_MAX: Final = 16 << 20
LOG_LINES: Final = 30
LOG_CAUSES: Final = 8
"""Maximum number of earlier error lines to show in addition to the tail of a child process's log. vLLM often logs the
root cause of a failure long before it exits.
"""
PR_SET_PDEATHSIG: Final = 1
PR_SET_TIMERSLACK: Final = 29
_libc: Final = ctypes.CDLL(None, use_errno=True)  # loaded here: nothing may be loaded between fork and exec


class ProcessFailed(P2PKVError):
    """Raised when a child process exits unexpectedly, fails a request or does not become ready in time. The message may
    include the last lines of the process's log.
    """


def before_exec(timer_slack_ns: int, death_signal: int = signal.SIGTERM) -> None:
    """Set the parent-death signal and the timer slack of a new child process. A timer slack of 0 keeps the default.
    Runs in the child, between fork and exec.
    """
    _libc.prctl(PR_SET_PDEATHSIG, death_signal)
    if timer_slack_ns:
        _libc.prctl(PR_SET_TIMERSLACK, timer_slack_ns)


def clean_environment() -> dict[str, str]:
    """Return the environment without ``P2PKV_*`` variables, so that user settings do not affect child processes."""
    return {name: value for name, value in os.environ.items() if not name.startswith("P2PKV_")}


def guard(group: int) -> subprocess.Popen[bytes]:
    """Start a watchdog shell that kills a process group when the current process exits. The shell detects the exit when
    its stdin pipe closes.
    """
    return subprocess.Popen(
        ["sh", "-c", 'read -r _; kill -s KILL -- "-$0"', str(group)],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )


def log_tail(log: Path) -> str:
    """Return the last lines of a log, preceded by the most recent error lines from earlier in it."""
    lines = log.read_text(errors="replace").splitlines()
    before, last = lines[:-LOG_LINES], lines[-LOG_LINES:]
    causes = [line for line in before if "Error: " in line or line.rstrip().endswith("Error")][-LOG_CAUSES:]
    return "\n".join([*causes, *(["..."] if causes else []), *last])


class LineReader:
    """Reads lines from a pipe, with a timeout. The caller keeps ownership of the descriptor."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._pending = b""
        self._poller = select.poll()  # select() cannot handle descriptors above 1023
        self._poller.register(descriptor, select.POLLIN)

    def read(self, timeout_s: float, name: str, log_tail: Callable[[], str]) -> str:
        """Return the next line. ``name`` and ``log_tail`` describe the writing process in an error.

        Raises:
            ProcessFailed: the process exited, or wrote no complete line in time.
        """

        def failure(cause: str) -> ProcessFailed:
            return ProcessFailed(f"{name} {cause}:\n{log_tail()}")

        deadline = time.monotonic() + timeout_s
        while b"\n" not in self._pending:
            if len(self._pending) > LINE_BYTES_MAX:
                raise failure(f"wrote a line of more than {LINE_BYTES_MAX} bytes")
            if not self._poller.poll(max(0.0, deadline - time.monotonic()) * 1000):
                raise failure(f"did not respond within {timeout_s:.0f} s")
            if not (chunk := os.read(self._descriptor, 65_536)):
                raise failure("exited")
            self._pending += chunk
        line, _, self._pending = self._pending.partition(b"\n")
        return line.decode()


class Child:
    """A child process that runs in its own process group, so that the child and its descendants can be terminated
    together. As a context manager, it stops the child on exit.

    Args:
        log: the file to which the child's output is appended. With None, the caller exchanges lines with the child
            (:meth:`ask`), which shares the caller's standard error and must exit when its standard input closes.
        timer_slack_s: maximum delay in seconds that the kernel may add to the timers of the child and its descendants
            in order to coalesce wakeups. With 0, the child inherits the parent's timer slack.
        may_be_stopped: whether the child might be suspended (SIGSTOP) at the moment the parent dies. If True, a
            watchdog shell kills the whole process group when the parent dies. The watchdog is needed because a
            suspended child cannot handle SIGTERM, so the group would stay suspended forever.
        pass_fds: file descriptors that the child inherits.
    """

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        log: Path | None,
        env: Mapping[str, str] | None = None,
        timer_slack_s: float = 0.0,
        may_be_stopped: bool = False,
        pass_fds: Sequence[int] = (),
    ) -> None:
        self.name = name
        self.log = log
        self._group_killed = False
        self._shared: set[Path] = set()
        with log.open("ab") if log else contextlib.nullcontext() as output:
            self.process = subprocess.Popen(
                list(command),
                env=clean_environment() | dict(env or {}),
                stdin=subprocess.DEVNULL if log else subprocess.PIPE,
                stdout=output or subprocess.PIPE,
                stderr=output,
                start_new_session=True,
                pass_fds=pass_fds,
                preexec_fn=partial(
                    before_exec, int(timer_slack_s * 1e9), signal.SIGKILL if may_be_stopped else signal.SIGTERM
                ),
            )
        self._guard = guard(self.process.pid) if may_be_stopped else None
        self._replies = LineReader(self.process.stdout.fileno()) if self.process.stdout else None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    @property
    def pid(self) -> int:
        """The child's process id."""
        return self.process.pid

    @property
    def alive(self) -> bool:
        """Whether the child is still running."""
        return self.process.poll() is None

    def ask(self, line: str) -> str:
        """Send a line to the child, and return its reply."""
        self.send(line)
        return self.line()

    def send(self, line: str) -> None:
        """Send a line to the child without waiting for a reply."""
        assert self.process.stdin is not None
        try:
            self.process.stdin.write(line.encode() + b"\n")
            self.process.stdin.flush()
        except OSError as error:
            raise ProcessFailed(f"cannot write to {self.name}", reason=error) from error

    def line(self, timeout_s: float = REPLY_S) -> str:
        """Return the child's next output line.

        Raises:
            ProcessFailed: the child exited, or printed no line within ``timeout_s``.
        """
        assert self._replies is not None
        return self._replies.read(timeout_s, self.name, self.tail)

    def signal(self, number: int) -> None:
        """Send a signal to the child's process group."""
        if self.alive:
            os.killpg(self.process.pid, number)

    def kill(self) -> None:
        """Send SIGKILL to the child's process group, and reap the child."""
        self._kill_group()
        self._close_pipes()
        self.process.wait(STOP_S)

    def terminate(self) -> None:
        """Resume the child if it is suspended, and send it SIGTERM or, if it has no log, close its pipes. Unlike
        :meth:`stop`, this method does not wait for the child to exit.
        """
        if self.alive:
            # Record the shared memory before the child unmaps it. Python's resource tracker may not get to unlink it.
            self._shared |= self._shared_now()
            self.signal(signal.SIGCONT)
            if self.log:
                self.process.terminate()
        self._close_pipes()

    def _close_pipes(self) -> None:
        for pipe in filter(None, (self.process.stdin, self.process.stdout)):
            with contextlib.suppress(OSError):  # flushing fails if the child has exited
                pipe.close()

    def stop(self, timeout_s: float = STOP_S) -> int:
        """Terminate the child, send SIGKILL after ``timeout_s``, and return its exit code."""
        self.terminate()
        try:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(timeout_s)
        finally:  # a second Ctrl-C skips the wait but still kills the group
            self._kill_group()
        return self.process.wait(timeout_s)

    def wait(self, timeout_s: float) -> int:
        """Wait for the child to exit, and return its exit code.

        Raises:
            ProcessFailed: the child did not exit within ``timeout_s``.
        """
        try:
            return self.process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            raise ProcessFailed(f"{self.name} did not exit within {timeout_s:.0f} s:\n{self.tail()}") from None

    def _kill_group(self) -> None:
        # The group keeps the child's ID while any descendant is alive. Kill it only once, because the ID may be reused
        # afterwards.
        if self._group_killed:
            return
        if self._guard is not None:  # stop the watchdog before the group's ID can be reused
            self._guard.kill()
            self._guard.communicate()
        self._group_killed = True
        shared = self._shared | self._shared_now()
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        if shared:  # remove the files that the processes would have removed on a clean exit
            deadline = time.monotonic() + STOP_S
            while any(group_of(pid) == self.process.pid for pid in running()) and time.monotonic() < deadline:
                self.process.poll()
                time.sleep(0.01)
            for path in shared - shared_memory(running()):
                path.unlink(missing_ok=True)

    def _shared_now(self) -> set[Path]:
        return shared_memory({pid for pid in running() if group_of(pid) == self.process.pid})

    def tail(self) -> str:
        """Return the end of the child's log."""
        if self.log is None:
            return "see its messages on standard error"
        try:
            return log_tail(self.log)
        except FileNotFoundError:  # a closed cluster has removed its directory
            return f"its log {self.log} no longer exists"

    def wait_until(self, ready: Callable[[], bool], timeout_s: float, tick: Callable[[], None] = lambda: None) -> None:
        """Poll ``ready`` until it returns True, as long as the child is running.

        Raises:
            ProcessFailed: the child exited, or ``timeout_s`` passed.
        """
        deadline = time.monotonic() + timeout_s
        while not ready():
            if not self.alive:
                raise ProcessFailed(f"{self.name} exited with code {self.process.returncode}:\n{self.tail()}")
            if time.monotonic() > deadline:
                raise ProcessFailed(f"{self.name} was not ready within {timeout_s:.0f} s:\n{self.tail()}")
            tick()
            time.sleep(0.1)
