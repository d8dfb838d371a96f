"""An agent whose memory is short exactly when a test says so. A real shortage lasts at least ten minutes."""

from __future__ import annotations

import runpy
import sys
from pathlib import Path
from typing import Final

PROGRAM: Final = ["-m", "tests.cluster.switched_agent", "agent"]


def set_short(socket: str, is_short: bool) -> None:
    """Switch the agent on this socket, and any that replaces it."""
    if is_short:
        _switch(socket).touch()
    else:
        _switch(socket).unlink(missing_ok=True)


def _switch(socket: str) -> Path:
    return Path(f"{socket}.short")


def follow_switch(socket: str) -> None:
    """Make the agent that this process will run follow :func:`set_short`."""
    from p2pkv.agent.placement.shortage import MemoryShortage

    switch = _switch(socket)

    def update(shortage: MemoryShortage) -> None:
        shortage.is_short = switch.exists()

    MemoryShortage.update = update


if __name__ == "__main__":
    follow_switch(sys.argv[sys.argv.index("--socket") + 1])
    runpy.run_module("p2pkv.cli", run_name="__main__")
