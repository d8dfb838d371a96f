"""Runs ``p2pkv agent`` on simulated devices. The arguments are the agent's whole command.

No block is ever read or written, so the kernel allocates none of the arena.
"""

from __future__ import annotations

import os
import runpy
import subprocess
import sys
import time
from collections.abc import Sequence
from typing import Any, Final, NoReturn
from unittest.mock import patch

from p2pkv.errors import TransportUnavailable
from p2pkv.store.disk_files import BLOCKS
from p2pkv.transport.nixl import worker
from p2pkv_benchmarks.node.simulated import nixl, preload
from p2pkv_benchmarks.node.simulated.checksums import ChecksumThreads
from p2pkv_benchmarks.node.simulated.hardware import CORE_VARIABLE, Hardware
from p2pkv_benchmarks.node.simulated.host import simulate_memory

MAIN_MODULE: Final = "p2pkv.cli"
COPY_BYTES_PER_S: Final = 5e9
"""The rate at which one core copies within an arena whose pages are resident."""


class _WithSimulatedNixl(subprocess.Popen[bytes]):
    """A child process. If it is the NIXL process, it runs on the simulated library."""

    def __init__(self, command: Sequence[str], **options: Any) -> None:
        super().__init__([nixl.__name__ if word == worker.__name__ else word for word in command], **options)


def _refuse_tcp(*arguments: object, **options: object) -> NoReturn:
    raise TransportUnavailable("a simulated agent cannot pull over TCP, which would move real bytes")


def _move_without_bytes(core: Any, copy: object, moves: Sequence[tuple[Any, Any]]) -> None:
    """Block the event loop as a move within the arena does. A real copy would mostly measure page faults here."""
    for block, slot in moves:
        core.commit_move(block, slot)
    if moves:
        time.sleep(sum(block.length for block, _ in moves) / COPY_BYTES_PER_S)


def install(hardware: Hardware) -> None:
    """Replace the devices of this process."""
    simulate_memory()
    preload.simulate_drives(BLOCKS, hardware.drive_read_rate, hardware.drive_write_rate)
    reported_rate = hardware.network_rate if hardware.reports_speed else None
    replacements: dict[str, object] = {
        "p2pkv._native.Workers": lambda threads: ChecksumThreads(hardware.checksum_rate),
        "p2pkv.agent.peers.link_speed.link_bytes_per_s": lambda host: reported_rate,
        "p2pkv.agent.peers.link_speed.rdma_bytes_per_s": lambda root: None,
        "p2pkv.store.disk.check_free_space": lambda *arguments: None,
        "p2pkv.store.dram._move": _move_without_bytes,
        "p2pkv.transport.io_workers.IoWorkers.receive": _refuse_tcp,
        "subprocess.Popen": _WithSimulatedNixl,
    }
    for name, replacement in replacements.items():
        patch(name, replacement).start()  # unlike an assignment, this fails if the name no longer exists
    if hardware.has_bucket:
        from p2pkv_benchmarks.node.simulated import bucket  # needs an optional package

        bucket.install(hardware)


if __name__ == "__main__":
    if CORE_VARIABLE in os.environ:
        os.sched_setaffinity(0, {int(os.environ[CORE_VARIABLE])})
    install(Hardware.from_environment())
    del sys.argv[: sys.argv.index(MAIN_MODULE)]
    runpy.run_module(MAIN_MODULE, run_name="__main__")
