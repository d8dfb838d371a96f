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
import threading
import time
from collections.abc import Mapping
from multiprocessing.connection import Connection
from pathlib import Path

_CONTEXT = multiprocessing.get_context("forkserver")
_CONTEXT.set_forkserver_preload(["tests.cluster.preloaded"])
_LOCK = threading.Lock()  # an exit status can be read only once, and start() polls the other children


def _run(arguments: list[str], environment: Mapping[str, str], log: Path, ready: Connection | None) -> None:
    from p2pkv.cli import main

    os.environ.clear()
    os.environ.update(environment)
    with log.open("ab") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    if ready is not None:
        with ready:
            arguments = [*arguments, "--ready-fd", str(os.dup(ready.fileno()))]
    main(arguments)


class Forked:
    """The subset of :class:`subprocess.Popen` that tests use. The caller keeps ownership of ``ready_fd``."""

    def __init__(
        self, arguments: list[str], environment: Mapping[str, str], log: Path, ready_fd: int | None = None
    ) -> None:
        log.touch()
        pipe = contextlib.nullcontext() if ready_fd is None else Connection(os.dup(ready_fd), readable=False)
        with _LOCK, pipe as ready:
            self._process = _CONTEXT.Process(target=_run, args=(arguments, environment, log, ready), daemon=True)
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
