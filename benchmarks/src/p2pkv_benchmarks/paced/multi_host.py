"""Runs one host's part of a paced engine that has several ranks. Runs in vLLM's environment."""

from __future__ import annotations

import ctypes
import multiprocessing
import os
from collections.abc import Sequence
from typing import Any, Final
from unittest.mock import patch

from torch import distributed
from vllm.distributed.device_communicators import shm_broadcast
from vllm.entrypoints.cli import serve
from vllm.entrypoints.common.cli_args import make_arg_parser
from vllm.utils.argparse_utils import FlexibleArgumentParser
from vllm.v1.executor import multiproc_executor
from vllm.v1.worker.gpu import kv_connector

from p2pkv.errors import P2PKVError
from p2pkv_benchmarks.paced.engines import DRAIN_S
from p2pkv_benchmarks.paced.socket_queue import SocketQueue

CLONE_NEWNS: Final = 0x20000  # linux/sched.h
MS_REC: Final = 0x4000  # linux/mount.h
MS_SLAVE: Final = 0x80000
TRANSFER_POLL_S: Final = 0.005
"""Time between a worker's polls for finished transfers during a step. vLLM polls 2,500 times a second."""


def avoid_busy_waits() -> None:
    """Make the scheduler and the workers that this process starts sleep while they wait."""
    patch.object(shm_broadcast, "MessageQueue", SocketQueue).start()
    patch.object(multiproc_executor, "MessageQueue", SocketQueue).start()
    # The engine core then reads new requests after a step instead of during it, as it does with one worker.
    patch.object(multiproc_executor.FutureWrapper, "wait_briefly", None).start()
    patch.object(kv_connector, "_POLL_INTERVAL_S", TRANSFER_POLL_S).start()
    _share_process_groups()


def run_headless() -> None:
    """Run the worker of a host other than the first, with the arguments in ``sys.argv``, until SIGTERM."""
    _mount_own_shared_memory()
    arguments = make_arg_parser(FlexibleArgumentParser()).parse_args()
    arguments.api_server_count = 0
    try:
        serve.run_headless(arguments)
    finally:
        # vLLM stops its workers in an exit handler, which a forked process does not run.
        for worker in multiprocessing.active_children():
            worker.terminate()
            worker.join(DRAIN_S)


def _mount_own_shared_memory() -> None:
    """Give the calling thread and its children an empty ``/dev/shm``. Connectors tell hosts apart by it."""
    libc = ctypes.CDLL(None, use_errno=True)
    _require_success(libc.unshare(CLONE_NEWNS))
    _require_success(libc.mount(None, b"/", None, MS_REC | MS_SLAVE, None))  # or the machine would get the next mount
    _require_success(libc.mount(b"tmpfs", b"/dev/shm", b"tmpfs", 0, None))


def _require_success(result: int) -> None:
    if result != 0:
        raise P2PKVError("cannot mount a host's own /dev/shm", reason=os.strerror(ctypes.get_errno()))


def _share_process_groups() -> None:
    """Make the groups with the same ranks share one process group. Each would poll 100 times a second."""
    new_group = distributed.new_group
    groups: dict[tuple[int, ...], Any] = {}

    def shared_group(ranks: Sequence[int], *arguments: Any, **options: Any) -> Any:
        if len(ranks) == distributed.get_world_size():
            return distributed.group.WORLD
        if tuple(ranks) not in groups:
            groups[tuple(ranks)] = new_group(ranks, *arguments, **options)
        return groups[tuple(ranks)]

    patch.object(distributed, "new_group", shared_group).start()
    patch.object(distributed, "destroy_process_group").start()
