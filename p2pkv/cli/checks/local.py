"""All of doctor's host checks. They judge the user, limits, environment and packages of the process that runs them."""

from __future__ import annotations

from functools import partial

from p2pkv.cli.checks import host, memory, transport
from p2pkv.cli.checks.base import Group, PendingCheck
from p2pkv.cli.checks.needed import startup_checks
from p2pkv.config import Config
from p2pkv.store.memory import available_memory


def local_checks(config: Config, *, running: str = "", arena: int = 0) -> list[PendingCheck]:
    """Return the checks in report order. The arguments are those of :func:`.needed.startup_checks`."""
    arena = arena or memory.arena_bytes(config.store, available_memory())
    allocated = bool(running) or config.store.huge_pages == "huge"
    return [
        (Group.RUNTIME, "python", host.check_python),
        *startup_checks(config, running=running, ask=True, arena=arena),
        (Group.MEMORY, "gpu driver", partial(memory.check_gpu_driver, arena, allocated=allocated)),
        (Group.MEMORY, "shared memory", memory.check_dev_shm),
        (Group.HOST, "cpu", host.check_cpu),
        (Group.HOST, "clock", host.check_clock),
        (Group.HOST, "open files", partial(host.check_descriptors, config)),
        (Group.HOST, "environment", host.check_environment),
        (Group.NETWORK, "kernel limits", host.check_kernel),
        (Group.TRANSPORT, "nixl", partial(transport.check_nixl, config.transport)),
        (Group.TRANSPORT, "rdma", transport.check_rdma),
    ]
