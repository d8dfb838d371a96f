"""Measures several paced fleets at once, each from a process of its own.

A paced fleet mostly waits. Systems that run concurrently also meet the same drift of the machine's speed.
"""

from __future__ import annotations

import contextlib
import functools
import multiprocessing
import os
import signal
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any, Final, Generic, NamedTuple, TypeVar

from p2pkv.bench.fleet.records import Sample
from p2pkv.errors import P2PKVError
from p2pkv.launch.child import STOP_S, ProcessFailed, before_exec
from p2pkv.store.memory import host_memory
from p2pkv_benchmarks.fleet import deployment
from p2pkv_benchmarks.fleet.deployment import Job
from p2pkv_benchmarks.paced.caches import CACHES
from p2pkv_benchmarks.paced.engines import Launcher

REPLICAS_PER_CPU: Final = 2
REPLICA_BYTES: Final = 3 << 29
"""The memory to allow for a replica, at the default sizes with large blocks."""


_T = TypeVar("_T")


class Task(NamedTuple, Generic[_T]):
    """The measurement of one fleet. ``results`` is called in a process that forks when the task's turn comes."""

    system: str
    results: Callable[[], Iterator[_T]]
    busy_waits: bool


def count(replicas: int, replicas_per_cpu: int = REPLICAS_PER_CPU) -> int:
    """Return the number of fleets that this machine can run at once."""
    on_cpus = len(os.sched_getaffinity(0)) * replicas_per_cpu // replicas
    return max(1, min(on_cpus, count_in_memory(replicas)))


def count_in_memory(replicas: int) -> int:
    """Return the number of fleets for which this machine has the memory."""
    return max(1, host_memory().total_bytes // REPLICA_BYTES // replicas)


def measure(jobs: Sequence[Job], lanes: int, launcher: Launcher, out: Path) -> Generator[Sample]:
    """Run up to ``lanes`` jobs at a time, and yield their samples as they arrive."""
    tasks = []
    for job in jobs:
        samples = functools.partial(deployment.measure, job, launcher, out)
        tasks.append(Task(job.system.name, samples, CACHES[job.system.cache].busy_waits))
    return run(tasks, lambda: lanes)


def run(tasks: Sequence[Task[_T]], lanes: Callable[[], int]) -> Generator[_T]:
    """Run up to ``lanes()`` tasks at a time, and yield their results as they arrive. A task's error ends all tasks.

    A cache that busy-waits runs last and alone, because it would take the CPUs from other fleets.
    """
    yield from _run([task for task in tasks if not task.busy_waits], lanes)
    yield from _run([task for task in tasks if task.busy_waits], lambda: 1)


def _run(tasks: Sequence[Task[_T]], lanes: Callable[[], int]) -> Generator[_T]:
    context = multiprocessing.get_context("fork")
    pending = deque(tasks)
    running = dict[Any, BaseProcess]()
    try:
        while pending or running:
            while pending and len(running) < lanes():
                reader, writer = context.Pipe(duplex=False)
                with writer:
                    task = pending.popleft()
                    running[reader] = context.Process(None, _work, task.system, (task, writer))
                    running[reader].start()
            ready: Any = wait(list(running))[0]  # each of a task's own waits has a timeout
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


def _work(task: Task[_T], results: Connection) -> None:
    os.setsid()  # only the parent handles Ctrl-C, so that a second signal does not interrupt the cleanup
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    before_exec(0)
    with contextlib.suppress(KeyboardInterrupt):
        try:
            for result in task.results():
                results.send(result)
        except P2PKVError as error:
            context = {name: str(value) for name, value in error.context.items()}
            results.send(P2PKVError(f"{task.system}: {error.message}", hint=error.hint, **context))
