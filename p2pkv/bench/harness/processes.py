"""Runs child processes that log to files. Every child is stopped when the parent exits, by signaling its process ID."""

from __future__ import annotations

import contextlib
import ctypes
import itertools
import os
import random
import signal
import socket
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from p2pkv.errors import P2PKVError

STOP_S: Final = 20.0
LOG_LINES: Final = 30
LOG_CAUSES: Final = 8
"""Maximum number of earlier error lines to show in addition to the tail of a child process's log. vLLM often logs the
root cause of a failure long before it exits.
"""
PORTS: Final = range(10_000, 30_000)
"""The port range from which free ports are chosen. It lies above the ports of most well-known services and below the
Kubernetes NodePort range.
"""
PORTS_TRIED: Final = 1_000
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


class Child:
    """A child process that runs in its own process group, so that the child and its descendants can be terminated
    together.

    Args:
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
        log: Path,
        env: Mapping[str, str] | None = None,
        timer_slack_s: float = 0.0,
        may_be_stopped: bool = False,
        pass_fds: Sequence[int] = (),
    ) -> None:
        self.name = name
        self.log = log
        self._group_killed = False
        self._shared: set[Path] = set()
        with log.open("ab") as output:
            self._process = subprocess.Popen(
                list(command),
                env=clean_environment() | dict(env or {}),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                pass_fds=pass_fds,
                preexec_fn=partial(
                    before_exec, int(timer_slack_s * 1e9), signal.SIGKILL if may_be_stopped else signal.SIGTERM
                ),
            )
        self._guard = guard(self._process.pid) if may_be_stopped else None

    @property
    def pid(self) -> int:
        """The child's process id."""
        return self._process.pid

    @property
    def alive(self) -> bool:
        """Whether the child is still running."""
        return self._process.poll() is None

    def signal(self, number: int) -> None:
        """Send a signal to the child's process group."""
        if self.alive:
            os.killpg(self._process.pid, number)

    def kill(self) -> None:
        """Send SIGKILL to the child's process group, and reap the child."""
        self._kill_group()
        self._process.wait(STOP_S)

    def terminate(self) -> None:
        """Send SIGTERM to the child process, resuming it first if it is suspended. Unlike :meth:`stop`, this method
        does not wait for the child to exit.
        """
        if self.alive:
            # Record the shared memory before the child unmaps it. Python's resource tracker may not get to unlink it.
            self._shared |= self._shared_now()
            self.signal(signal.SIGCONT)
            self._process.terminate()

    def stop(self, timeout_s: float = STOP_S) -> int:
        """Stop the child with SIGTERM, then SIGKILL after ``timeout_s``, and return its exit code."""
        self.terminate()
        try:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(timeout_s)
        finally:  # a second Ctrl-C skips the wait but still kills the group
            self._kill_group()
        return self._process.wait(timeout_s)

    def wait(self, timeout_s: float) -> int:
        """Wait for the child to exit, and return its exit code.

        Raises:
            ProcessFailed: the child did not exit within ``timeout_s``.
        """
        try:
            return self._process.wait(timeout_s)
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
            os.killpg(self._process.pid, signal.SIGKILL)
        if shared:  # remove the files that the processes would have removed on a clean exit
            deadline = time.monotonic() + STOP_S
            while any(group_of(pid) == self._process.pid for pid in running()) and time.monotonic() < deadline:
                self._process.poll()
                time.sleep(0.01)
            for path in shared - shared_memory(running()):
                path.unlink(missing_ok=True)

    def _shared_now(self) -> set[Path]:
        return shared_memory({pid for pid in running() if group_of(pid) == self._process.pid})

    def tail(self) -> str:
        """Return the last lines of the child process's log. The most recent error lines from earlier in the log are
        prepended.
        """
        lines = self.log.read_text(errors="replace").splitlines()
        before, last = lines[:-LOG_LINES], lines[-LOG_LINES:]
        causes = [line for line in before if "Error: " in line or line.rstrip().endswith("Error")][-LOG_CAUSES:]
        return "\n".join([*causes, *(["..."] if causes else []), *last])

    def wait_until(self, ready: Callable[[], bool], timeout_s: float, tick: Callable[[], None] = lambda: None) -> None:
        """Poll ``ready`` until it returns True, as long as the child is running.

        Raises:
            ProcessFailed: the child exited, or ``timeout_s`` passed.
        """
        deadline = time.monotonic() + timeout_s
        while not ready():
            if not self.alive:
                raise ProcessFailed(f"{self.name} exited with code {self._process.returncode}:\n{self.tail()}")
            if time.monotonic() > deadline:
                raise ProcessFailed(f"{self.name} was not ready within {timeout_s:.0f} s:\n{self.tail()}")
            tick()
            time.sleep(0.1)


def responds_ok(url: str) -> bool:
    """Return whether a GET request to ``url`` returns status 200."""
    try:
        with urllib.request.urlopen(url, timeout=2.0) as response:
            return bool(response.status == 200)
    except (OSError, urllib.error.URLError):
        return False


def free_ports(count: int, proc: Path = Path("/proc")) -> list[int]:
    """Return ``count`` distinct free ports, outside the kernel's ephemeral port range if possible.

    Ephemeral ports are avoided because a vLLM engine binds its port only about a minute after it starts. In the
    meantime, the kernel could assign an ephemeral port to one of the engine's other sockets.
    """
    first, last = map(int, (proc / "sys/net/ipv4/ip_local_port_range").read_text().split())
    ports = [port for port in PORTS if not first <= port <= last]
    ports = ports if len(ports) >= PORTS_TRIED else list(PORTS)
    found = list(itertools.islice(filter(_is_free, random.SystemRandom().sample(ports, PORTS_TRIED)), count))
    if len(found) < count:
        raise ProcessFailed(f"fewer than {count} of {PORTS_TRIED} ports from {ports[0]} to {ports[-1]} are free")
    return found


def _is_free(port: int) -> bool:
    with socket.socket() as probe, contextlib.suppress(OSError):
        probe.bind(("127.0.0.1", port))
        return True
    return False


def running(proc: Path = Path("/proc")) -> set[int]:
    """Return the IDs of all processes visible in ``/proc``."""
    return {int(entry.name) for entry in proc.iterdir() if entry.name.isdigit()}


def group_of(pid: int, proc: Path = Path("/proc")) -> int | None:
    """Return a process's group ID, or None if the process has exited or is a zombie."""
    try:
        state, _, group = (proc / str(pid) / "stat").read_text().rpartition(")")[2].split()[:3]
    except (OSError, ValueError):
        return None
    return None if state in "ZX" else int(group)


def shared_memory(pids: Iterable[int], proc: Path = Path("/proc"), shm: Path = Path("/dev/shm")) -> set[Path]:
    """Return the files in /dev/shm that the given processes have mapped. Inaccessible processes are skipped.

    Files are matched by inode rather than by name, because glibc maps a semaphore file under a temporary name and then
    gives the file its final name.
    """
    inodes = set()
    for pid in pids:
        with contextlib.suppress(OSError):
            for line in (proc / str(pid) / "maps").read_text(errors="replace").splitlines():
                if f" {shm}/" in line:
                    inodes.add(int(line.split(maxsplit=5)[4]))
    found = set()
    for path in shm.iterdir() if shm.is_dir() else ():
        with contextlib.suppress(OSError):
            if path.stat().st_ino in inodes:
                found.add(path)
    return found


def cpu_seconds(pid: int, proc: Path = Path("/proc")) -> float:
    """Return the user and system CPU seconds used so far by a process and its running descendants."""
    used = 0.0
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # the process may exit meanwhile
        fields = (proc / str(pid) / "stat").read_text().rpartition(")")[2].split()
        used += (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
        for task in (proc / str(pid) / "task").iterdir():
            used += sum(cpu_seconds(int(child), proc) for child in (task / "children").read_text().split())
    return used
