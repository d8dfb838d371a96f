"""Run real keepers for tests, in a process or on a thread."""

from __future__ import annotations

import contextlib
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path

from p2pkv.keeper.protocol import KeeperUnavailable, Status, query
from p2pkv.keeper.server import Keeper
from p2pkv.launch.child import clean_environment
from tests.cluster.forked import Forked

WAIT_S = 60.0


class KeeperProcess:
    """A ``p2pkv keeper`` process."""

    def __init__(self, directory: Path, name: str) -> None:
        self.socket = str(directory / f"{name}.sock")
        self.log_path = directory / f"{name}.log"
        self.launch()

    def launch(self) -> None:
        """Start the keeper, or restart it after it has exited. Do not wait for it."""
        self.process = Forked(["keeper", "--socket", self.socket], clean_environment(), self.log_path)

    @property
    def pid(self) -> int:
        return self.process.pid

    def status(self) -> Status | None:
        """Return the keeper's status, or None if it does not listen."""
        try:
            return query(self.socket, WAIT_S)
        except KeeperUnavailable:
            return None

    def kill(self) -> None:
        self.process.kill()
        self.process.wait(WAIT_S)

    def terminate(self) -> int:
        self.process.terminate()
        return self.process.wait(WAIT_S)

    def log(self) -> str:
        return self.log_path.read_text(errors="replace")[-6_000:]


@contextlib.contextmanager
def keeper_thread(path: str = "") -> Iterator[str]:
    """Run a keeper in this process, and yield its socket's path once it listens."""
    with tempfile.TemporaryDirectory(prefix="p2pkv-test-") as directory:
        path = path or f"{directory}/keeper.sock"
        keeper, ready = Keeper(path), threading.Event()
        thread = threading.Thread(target=keeper.run, args=(ready.set,), daemon=True)
        thread.start()
        try:
            assert ready.wait(WAIT_S)
            yield path
        finally:
            keeper.stop()
            thread.join(WAIT_S)
