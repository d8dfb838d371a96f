"""Starts a ``p2pkv keeper`` process."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path

from p2pkv.launch.child import Child


def keeper_command(socket: str) -> list[str]:
    """Return the command that runs a keeper in this interpreter's environment."""
    return [sys.executable, "-m", "p2pkv.cli", "keeper", "--socket", socket]


class LocalKeeper(Child):
    """A keeper process on this machine. Set an agent's ``store.keeper`` to :attr:`socket`; the agent waits for it.

    Args:
        directory: the directory for the socket and the log.
        prefix: a command that execs the keeper's, for example as another user.
    """

    def __init__(self, name: str, directory: Path, prefix: Sequence[str] = ()) -> None:
        self.socket = str(directory / f"{name}.sock")
        super().__init__(name, [*prefix, *keeper_command(self.socket)], directory / f"{name}.log")
