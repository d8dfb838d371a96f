"""Run ``p2pkv`` commands in processes forked from a server that has already imported them.

Imports take four fifths of an agent's startup time, and the tests start hundreds of agents. A forked process skips
interpreter cleanup and inherits only the test's environment and working directory, so startup and shutdown tests run
the real command instead.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from multiprocessing.connection import Connection
from pathlib import Path

_CONTEXT = multiprocessing.get_context("forkserver")
_CONTEXT.set_forkserver_preload(["tests.cluster.preloaded"])
_LOCK = threading.Lock()  # an exit status can be read only once, and start() polls the other children


def _run(
    arguments: list[str],
    environment: Mapping[str, str],
    files: list[Connection],
    prepare: Callable[[], None] | None = None,
) -> None:
    from p2pkv.cli import main

    os.environ.clear()
    os.environ.update(environment)
    stdout, stderr, *ready = files
    os.dup2(stdout.fileno(), 1)
    os.dup2(stderr.fileno(), 2)
    arguments += [f"--ready-fd={os.dup(pipe.fileno())}" for pipe in ready]
    for file in files:
        file.close()
    if prepare:
        prepare()
    main(arguments)


def run_command(
    arguments: Sequence[object], environment: Mapping[str, str], timeout_s: float = 60
) -> subprocess.CompletedProcess[str]:
    """Run a command to its end, and capture its output."""
    words = list(map(str, arguments))
    with tempfile.TemporaryFile("w+") as stdout, tempfile.TemporaryFile("w+") as stderr:
        process = Forked(words, environment, (stdout.fileno(), stderr.fileno()))
        try:
            code = process.wait(timeout_s)
        finally:
            process.kill()
        stdout.seek(0)
        stderr.seek(0)
        return subprocess.CompletedProcess(words, code, stdout.read(), stderr.read())


class Forked:
    """The subset of :class:`subprocess.Popen` that tests use.

    ``output`` is a log file, or the descriptors for stdout and stderr. The caller keeps ownership of all descriptors.
    ``prepare`` is called in the new process, before the command.
    """

    def __init__(
        self,
        arguments: list[str],
        environment: Mapping[str, str],
        output: Path | tuple[int, int] = (1, 2),
        ready_fd: int | None = None,
        prepare: Callable[[], None] | None = None,
    ) -> None:
        with _LOCK, contextlib.ExitStack() as stack:
            if isinstance(output, Path):
                output = (stack.enter_context(output.open("ab")).fileno(),) * 2
            files = [stack.enter_context(Connection(os.dup(fd))) for fd in (*output, ready_fd) if fd is not None]
            call = (arguments, dict(environment), files, prepare)
            self._process = _CONTEXT.Process(target=_run, args=call, daemon=True)
            self._process.start()
        self.pid: int = self._process.pid
        self.returncode: int | None = None

    def poll(self) -> int | None:
        with _LOCK:
            if self.returncode is None and self._process.exitcode is not None:
                self.returncode = self._process.exitcode
                self._process.close()
            return self.returncode

    def wait(self, timeout: float) -> int:
        deadline = time.monotonic() + timeout
        while (code := self.poll()) is None:
            if time.monotonic() > deadline:
                raise subprocess.TimeoutExpired(f"p2pkv (pid {self.pid})", timeout)
            time.sleep(0.002)
        return code

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)
