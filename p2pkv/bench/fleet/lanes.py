"""Measures several paced fleets at once, each from a process of its own.

A paced fleet mostly waits. Systems that run concurrently also meet the same drift of the machine's speed.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import signal
from collections import deque
from collections.abc import Generator, Sequence
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any, Final

from p2pkv.bench.fleet import deployment
from p2pkv.bench.fleet.deployment import Job
from p2pkv.bench.fleet.records import Sample
from p2pkv.bench.paced.caches import CACHES
from p2pkv.bench.paced.engines import Launcher
from p2pkv.errors import P2PKVError
from p2pkv.launch.child import STOP_S, ProcessFailed, before_exec

REPLICAS_PER_CPU: Final = 2
REPLICA_BYTES: Final = 3 << 29
"""The memory to allow for a replica, at the default sizes with large blocks."""


def count(replicas: int) -> int:
    """Return the number of fleets that this machine can run at once."""
    memory_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return max(1, min(len(os.sched_getaffinity(0)) * REPLICAS_PER_CPU, memory_bytes // REPLICA_BYTES) // replicas)


def measure(jobs: Sequence[Job], lanes: int, launcher: Launcher, out: Path) -> Generator[Sample]:
    """Run up to ``lanes`` jobs at a time, and yield their samples as they arrive. A job's error ends all jobs.

    A cache that busy-waits runs last and alone, because it would take the CPUs from other fleets.
    """
    alone = [job for job in jobs if CACHES[job.system.cache].busy_waits]
    yield from _measure([job for job in jobs if job not in alone], lanes, launcher, out)
    yield from _measure(alone, 1, launcher, out)


def _measure(jobs: Sequence[Job], lanes: int, launcher: Launcher, out: Path) -> Generator[Sample]:
    context, pending, running = multiprocessing.get_context("fork"), deque(jobs), dict[Any, BaseProcess]()
    try:
        while pending or running:
            while pending and len(running) < lanes:
                reader, writer = context.Pipe(duplex=False)
                with writer:
                    job = pending.popleft()
                    running[reader] = context.Process(None, _work, job.system.name, (job, launcher, out, writer))
                    running[reader].start()
            ready: Any = wait(list(running))[0]  # each of a job's own waits has a timeout
            try:
                message = ready.recv()
            except EOFError:
                (process := running[ready]).join(STOP_S)
                if process.exitcode != 0:
                    raise ProcessFailed(f"the measurement of {process.name} ended", code=process.exitcode) from None
                del running[ready]
                ready.close()
                continue
            if isinstance(message, P2PKVError):
                raise message
            yield message
    finally:
        for process in running.values():
            process.terminate()
        for reader, process in running.items():
            reader.close()
            process.join(STOP_S)
            process.kill()


def _work(job: Job, launcher: Launcher, out: Path, results: Connection) -> None:
    os.setsid()  # only the parent handles Ctrl-C, so that a second signal does not interrupt the cleanup
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    before_exec(0)
    with contextlib.suppress(KeyboardInterrupt):
        try:
            for sample in deployment.measure(job, launcher, out):
                results.send(sample)
        except P2PKVError as error:
            context = {name: str(value) for name, value in error.context.items()}
            results.send(P2PKVError(f"{job.system.name}: {error.message}", hint=error.hint, **context))
