"""A simulated NIXL library. As a program, this is an agent's NIXL process on that library."""

from __future__ import annotations

import math
import sys
import time
from dataclasses import dataclass
from types import ModuleType
from typing import Final

from p2pkv.transport.nixl import worker
from p2pkv_benchmarks.harness.page_copies import Runs
from p2pkv_benchmarks.node.simulated.hardware import Channel, Hardware

ROUND_TRIP_S: Final = 10e-6


@dataclass
class _Transfer:
    size_bytes: int
    ends_at: float = math.inf


class Endpoint:
    """The part of ``nixl_agent`` that p2pkv calls. Its reads queue on ``link``."""

    def __init__(self, name: str, link: Channel) -> None:
        self._name = name
        self._link = link

    def get_agent_metadata(self) -> bytes:
        """Return what a peer needs to connect, which is only the name."""
        return self._name.encode()

    def add_remote_agent(self, metadata: bytes) -> bytes:
        """Return the peer's name."""
        return metadata

    def get_xfer_descs(self, rows: Runs, memory: str) -> Runs:
        """Return the rows of (address, length, device) unchanged."""
        return rows

    def initialize_xfer(self, operation: str, local: Runs, remote: Runs, peer: str) -> _Transfer:
        """Return the handle of a read that has not started."""
        return _Transfer(int(local[:, 1].sum()))

    def transfer(self, handle: _Transfer) -> str:
        """Start a read, and return its state."""
        handle.ends_at = self._link.enqueue(handle.size_bytes, time.monotonic() + ROUND_TRIP_S)
        return "PROC"

    def check_xfer_state(self, handle: _Transfer) -> str:
        """Return a read's state."""
        return "DONE" if time.monotonic() >= handle.ends_at else "PROC"

    def _succeed(self, *arguments: object) -> dict[str, bytes]:
        return {}

    create_backend = register_memory = deregister_memory = _succeed
    get_new_notifs = release_xfer_handle = remove_remote_agent = _succeed


def install(hardware: Hardware) -> None:
    """Make this process load the simulated library. All of its endpoints share the node's inbound link."""
    link = Channel(hardware.network_rate)
    library = ModuleType("simulated_nixl")
    vars(library).update(nixl_agent=lambda name, config: Endpoint(name, link), nixl_agent_config=dict)
    sys.modules[worker.PACKAGES[0]] = library


if __name__ == "__main__":
    install(Hardware.from_environment())
    worker.main()
