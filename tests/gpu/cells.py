"""Runs the tests of each cell in a thread, so that all engines start at once."""

from __future__ import annotations

import contextlib
import os
import subprocess
import tempfile
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.gpu.engines import Engine
from p2pkv.errors import P2PKVError
from p2pkv.launch.agent import AGENT_S, LOOPBACK, LocalAgent
from p2pkv.launch.child import ProcessFailed
from tests.gpu.setups import Node, Replica

START_S = float(os.environ.get("TEST_GPU_START_S", 600))
ENGINE_GPU_GIB = 6
ENGINE_HOST_GIB = 8
"""An engine's processes and its share of the arenas."""


def engine_capacity() -> int:
    """Return how many engines fit into the free memory of the host and of the first visible GPU."""
    device = os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",")[0] or "0"
    query = ["nvidia-smi", f"--id={device}", "--query-gpu=memory.free", "--format=csv,noheader,nounits"]
    free_mib = ""
    with contextlib.suppress(FileNotFoundError):  # a container may lack the tool
        free_mib = subprocess.run(query, capture_output=True, text=True, timeout=60).stdout.strip()
    available_kib = Path("/proc/meminfo").read_text().partition("MemAvailable:")[2].split()[0]
    on_host = (int(available_kib) >> 20) // ENGINE_HOST_GIB
    if not free_mib.isdigit():  # the GPU shares the host's memory, or does not report its own
        return on_host
    return min(on_host, (int(free_mib) >> 10) // ENGINE_GPU_GIB)


class Slots:
    """A limit on the number of engines that run at once."""

    def __init__(self, count: int) -> None:
        self._free = count
        self._changed = threading.Condition()

    @contextlib.contextmanager
    def take(self, count: int) -> Iterator[None]:
        with self._changed:
            self._changed.wait_for(lambda: self._free >= count)  # every holder's waits are bounded
            self._free -= count
        try:
            yield
        finally:
            with self._changed:
                self._free += count
                self._changed.notify_all()


@dataclass
class Job:
    """A test. Its function gets a running engine for each ``Replica`` in its arguments, and an agent for a ``Node``."""

    name: str
    function: Callable[..., None]
    arguments: dict[str, object]
    outcome: Future[None] = field(default_factory=Future)

    @property
    def replicas(self) -> list[Replica]:
        return [each for each in self.arguments.values() if isinstance(each, Replica)]

    @property
    def nodes(self) -> list[Node]:
        named = [each for each in self.arguments.values() if isinstance(each, Node)]
        return named + [replica.node for replica in self.replicas]


class Cell(threading.Thread):
    """A thread that starts the processes that its jobs need, and then runs the jobs in order."""

    def __init__(self, jobs: list[Job], slots: Slots, logs: Path) -> None:
        super().__init__(daemon=True)  # the processes end with the thread
        self.replicas = list(dict.fromkeys(replica for job in jobs for replica in job.replicas))
        self._nodes = list(dict.fromkeys(node for job in jobs for node in job.nodes))
        self._jobs = jobs
        self._slots = slots
        self._logs = logs
        self._agents: dict[Node, LocalAgent] = {}
        self._engines: dict[Replica, Engine] = {}
        self._created_s = time.monotonic()

    def run(self) -> None:
        try:
            with self._slots.take(len(self.replicas)), contextlib.ExitStack() as exits:
                self._start_processes(exits)
                for job in self._jobs:
                    self._run_job(job)
        except BaseException as error:
            for job in self._jobs:
                if not job.outcome.done():
                    self._finish(job, error)

    def _start_processes(self, exits: contextlib.ExitStack) -> None:
        # pytest's directories can exceed the limit on a socket's path.
        directory = Path(exits.enter_context(tempfile.TemporaryDirectory(prefix="p2pkv-gpu-")))
        for node in self._nodes:
            seeds = [f"{LOOPBACK}:{agent.peer_port}" for agent in self._agents.values()]
            self._agents[node] = node.start(directory, self._logs, seeds)
            exits.callback(self._agents[node].stop)
            exits.callback(self._agents[node].kill)  # this runs first, so that the agent hands over no blocks
        for replica in self.replicas:
            self._engines[replica] = exits.enter_context(
                replica.start(directory, self._logs, self._agents[replica.node])
            )

    def _run_job(self, job: Job) -> None:
        try:
            arguments = {name: self._running(value) for name, value in job.arguments.items()}
            self._record(f"started {job.name}")
            job.function(**arguments)
        except BaseException as error:
            for replica in job.replicas:
                error.add_note(_describe(self._engines[replica], "vllm:p2pkv"))
            for node in dict.fromkeys(job.nodes):
                error.add_note(_describe(self._agents[node], "p2pkv_"))
            self._finish(job, error)
        else:
            self._finish(job, None)

    def _running(self, value: object) -> object:
        """Wait for the process that a test's argument describes, and return it. Return any other argument as it is."""
        if isinstance(value, Node):
            agent = self._agents[value]
            agent.wait_started()
            if value.transport == "nixl":
                agent.child.wait_until(lambda: any(agent.metrics("p2pkv_nixl_ready").values()), AGENT_S)
            return agent
        if isinstance(value, Replica):
            self._running(value.node)
            engine = self._engines[value].wait(START_S)
            wait_connected(engine)
            return engine
        return value

    def _finish(self, job: Job, error: BaseException | None) -> None:
        if error is None:
            self._record(f"PASSED {job.name}")
            job.outcome.set_result(None)
        else:
            self._record(f"FAILED {job.name}\n{''.join(traceback.format_exception(error))}")
            job.outcome.set_exception(error)

    def _record(self, text: str) -> None:
        """Write a result at once. pytest reports in its own order, and not at all if it is killed."""
        with (self._logs / "results.log").open("a") as results:
            results.write(f"[{time.monotonic() - self._created_s:5.1f} s] {text}\n")


def wait_connected(engine: Engine) -> None:
    """Wait until an engine shares through its agent's current process."""

    def is_connected() -> bool:
        engine.step()  # vLLM exports a connector's metrics with a step's output
        if engine.metric("vllm:p2pkv_sharing_disabled"):
            reasons = [line for line in engine.log().splitlines() if "p2pkv:" in line]
            raise ProcessFailed(f"{engine.name} does not share: {reasons}")
        has_workers = any(engine.agent.metrics("p2pkv_hbm_workers").values())
        return has_workers and engine.metric("vllm:p2pkv_agent_node", node=engine.agent.node) == 1

    engine.child.wait_until(is_connected, AGENT_S)


def _describe(process: Engine | LocalAgent, prefix: str) -> str:
    """Return a process's nonzero metrics and the end of its log."""
    samples = {}
    with contextlib.suppress(OSError, P2PKVError, ValueError):  # the process may never have started
        samples = process.metrics(prefix)
    skipped = ("_bucket", "_created", "_seconds", "_index_", "_gossip_")
    figures = [
        f"{name.removeprefix(prefix)}={value:g}"
        for name, value in samples.items()
        if value and not any(part in name for part in skipped)
    ]
    return f"--- {process.name}: {' '.join(figures)}\n{process.child.tail()}"
