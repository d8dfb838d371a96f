"""Runs one system on paced engines, and changes it while it serves a scenario."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import threading
import time
import urllib.request
from collections import Counter
from collections.abc import Coroutine, Iterator, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Final, Literal, NamedTuple, TypeVar

from p2pkv.bench.fleet.client import Frontend
from p2pkv.bench.fleet.names import P2PKV, Connector
from p2pkv.bench.fleet.records import Sample
from p2pkv.bench.fleet.replay import Replay, fingerprint
from p2pkv.bench.fleet.scenarios import Change, Hardware, Scenario, Script, scripts
from p2pkv.bench.fleet.workloads import Shape
from p2pkv.bench.progress import Progress
from p2pkv.launch.child import REPLY_S, ProcessFailed
from p2pkv.launch.queries import responds_ok
from p2pkv_benchmarks.fleet.systems import System
from p2pkv_benchmarks.harness import netns
from p2pkv_benchmarks.harness.netns import Network
from p2pkv_benchmarks.harness.procfs import BusyMeter
from p2pkv_benchmarks.paced import engines, kv_events
from p2pkv_benchmarks.paced.caches import CACHES
from p2pkv_benchmarks.paced.engines import MODEL_NAME, EngineSizes, Launcher
from p2pkv_benchmarks.paced.nodes import Nodes, NodeSpec

ROUTER_PORTS: Final = {"router": 8080, "router2": 8090}
REQUEST_S: Final = 120.0
HOST_OVER_GPU: Final = 2
"""The size of a node's host memory cache, as a multiple of its engine's own KV cache."""
TIGHT_SHARE: Final = 0.25
PRE_STOP_S: Final = 0.5
"""Time between an engine's removal from the router and its SIGTERM, for the requests that are on their way to it."""
MIN_READY_S: Final = 3.0
"""Time between a restarted node's return and the next restart, in which routers notice the return."""
DEATH_AT: Final = 0.2
"""The share of its scenario after which a node dies."""

_T = TypeVar("_T")


class Job(NamedTuple):
    """One run of some scenarios, which have the same hardware, on one system."""

    system: System
    scenarios: Sequence[Scenario]
    run: int
    shape: Shape
    replicas: int
    connector: Connector

    def node(self) -> NodeSpec:
        """Return what each node runs."""
        shape, hardware = self.shape, self.scenarios[0].hardware
        context, host = shape.prompt_tokens + shape.output_tokens, shape.cache_tokens // self.replicas
        if hardware is Hardware.TIGHT_MEMORY:
            host = min(host, max(int(host * TIGHT_SHARE), 3 * context))
        engine = EngineSizes(context, max(host // HOST_OVER_GPU, 2 * context + 1_024))
        if hardware is Hardware.LARGE_BLOCKS:
            engine = engine._replace(block_tokens=256, token_bytes=1_024)
        return NodeSpec(
            self.system.cache,
            engine,
            host,
            self.connector,
            arguments=kv_events.HASH_ARGUMENTS,
            publishes_events=self.system.router.reads_events,
        )


def measure(job: Job, launcher: Launcher, out: Path) -> Iterator[Sample]:
    """Start a fleet, and yield a sample of each scenario."""
    spec = job.node()
    logs = out / "logs" / f"{job.system.name}-{job.scenarios[0].hardware.value}-{job.run}"
    with start(job, spec, launcher, logs) as fleet:
        for script in scripts(job.scenarios, job.shape, job.run, spec.host_tokens * job.replicas):
            yield fleet.serve(script)


@contextlib.contextmanager
def start(job: Job, spec: NodeSpec, launcher: Launcher, logs: Path) -> Iterator[_Fleet]:
    """Run a fleet, with the calling thread on its router's host. The network has room for one replica that joins."""
    host_count = (job.replicas + 1) * spec.engine.hosts + 1
    os.environ["no_proxy"] = "*"  # the emulated hosts have no route to a proxy
    with (
        _launcher_for(job.system, launcher, logs.with_name(f"{logs.name}-fork-server.log")) as own,
        Network(host_count) as network,
        netns.inside(network.names[-1]),
        contextlib.closing(Nodes(own, spec, network, range(job.replicas), logs)) as nodes,
    ):
        network.use_cubic()
        nodes.start()
        fleet = _Fleet(job, nodes)
        fleet.start_router("router")
        yield fleet


@contextlib.contextmanager
def _launcher_for(system: System, shared: Launcher, log: Path) -> Iterator[Launcher]:
    """Yield the shared fork server, or a new one if the system needs another vLLM or another p2pkv."""
    cache = CACHES[system.cache]
    if cache.vllm == shared.vllm and not system.version:
        yield shared
        return
    if cache.vllm != shared.vllm:
        reason = f"it does not load in {shared.vllm.name}"
        Progress().say(f"warning: {system.name} runs on {cache.vllm.name}, because {reason}")
    with contextlib.ExitStack() as stack:
        variables = shared.variables
        if system.version:
            assert shared.baseline is not None
            variables = stack.enter_context(shared.baseline.environment(variables))
        yield stack.enter_context(engines.launcher(log, variables, cache.vllm, cache.modules))


class _Fleet:
    def __init__(self, job: Job, nodes: Nodes) -> None:
        self._job = job
        self._nodes = nodes
        self._program = job.system.router.program
        self._hosts = list(range(job.replicas))  # each replica's first host
        self._joiner = job.replicas
        self._computed_before_restarts = Counter[str]()
        metrics_url = f"http://127.0.0.1:{ROUTER_PORTS['router'] + 1}"
        self._event_use = kv_events.EventUse(metrics_url, reads_store_events=job.system.reads_store_events)

    @property
    def nodes(self) -> Nodes:
        """The fleet's hosts and processes."""
        return self._nodes

    @property
    def gpu_tokens(self) -> int:
        return self._nodes.spec.engine.gpu_tokens * len(self._hosts)

    def cpu_seconds(self) -> dict[str, float]:
        """Return the CPU time used so far, by role. Raise if a process has exited."""
        return self._nodes.cpu_seconds()

    def check_router(self) -> None:
        """Raise ProcessFailed if the router has not followed its policy since the last check."""
        if self._job.system.router.reads_events:
            self._event_use.require()

    def computed_tokens(self) -> Counter[str]:
        """Return the tokens that the running nodes have computed, by cause."""
        return sum(map(self._nodes.computed_tokens, self._hosts), self._computed_before_restarts)

    def restart_nodes(self) -> None:
        """Restart each node's engine and cache server in turn, as a rolling update does."""
        for host in self._hosts:
            self._drain_engine(host)
            self._computed_before_restarts += self._nodes.computed_tokens(host)
            self._nodes.restart(host)
            self._discover("add", host)
            time.sleep(MIN_READY_S)

    def restart_engines(self) -> None:
        """Restart each engine in turn, gracefully. The cache servers keep running."""
        for host in self._hosts:
            self._drain_engine(host)
            self._start_engine(host)
            time.sleep(MIN_READY_S)

    def crash_engine(self) -> None:
        """Kill the first engine, and start it again. Its cache server keeps running."""
        host = self._hosts[0]
        self._nodes.stop_on_all_hosts("engine", host)
        self._discover("remove", host)
        self._start_engine(host)

    def _drain_engine(self, host: int) -> None:
        self._discover("remove", host)
        time.sleep(PRE_STOP_S)
        self._nodes.stop_on_all_hosts("engine", host, gracefully=True)

    def _start_engine(self, host: int) -> None:
        self._nodes.start_engine(host)
        self._discover("add", host)

    def start_router(self, role: str) -> None:
        job, nodes, port = self._job, self._nodes, ROUTER_PORTS[role]
        hosts = self._hosts if self._program == "smg" else range(job.replicas + 1)  # the others need all at their start
        command = job.system.router_command(nodes, hosts, port)
        nodes.run(role, nodes.front, command, {} if self._program == P2PKV else {"PYTHONPATH": ""})
        ready = f"http://127.0.0.1:{port}/{'readyz' if self._program == P2PKV else 'readiness'}"
        nodes.wait_until(lambda: responds_ok(ready), "the router's start")
        self._discover("remove", self._joiner, role)

    def serve(self, script: Script) -> Sample:
        job, nodes, scenario = self._job, self._nodes, script.scenario
        self._resize(job.replicas + (scenario.change is Change.DEATH))
        warm_up = self._replay()
        asyncio.run(warm_up.warm_up(script))
        if warm_up.first_error:
            nodes.cpu_seconds()  # raises the better error if a process has exited
            raise ProcessFailed("a request of the warm-up failed", reason=warm_up.first_error)
        if scenario.change is Change.SECOND_ROUTER:
            self.start_router("router2")
        causes = {host: nodes.computed_tokens(host) for host in self._hosts}
        cpu_s, busy, replay = nodes.cpu_seconds(), BusyMeter(), self._replay()
        playing = in_background(replay.play(script))
        self._change(scenario.change)  # on this thread, because a child process ends with the thread that started it
        records = playing.result()
        self.check_router()
        used = {role: round(seconds - cpu_s[role], 2) for role, seconds in nodes.cpu_seconds().items()}
        counted = sum((nodes.computed_tokens(h) - causes.get(h, Counter()) for h in self._hosts), Counter[str]())
        nodes.stop("router2", nodes.front)
        if replay.first_error and scenario.change is not Change.DEATH:
            Progress().say(f"warning: {job.system.name}, {scenario.name}: a request failed: {replay.first_error}")
        names = job.system.name, scenario.name, job.run, fingerprint(script)
        return Sample(*names, records, MODEL_NAME, busy.share(), used, dict(counted))

    def frontend(self) -> Frontend:
        ports = (port for role, port in ROUTER_PORTS.items() if (role, self._nodes.front) in self._nodes.processes)
        urls = [f"http://127.0.0.1:{port}" for port in ports]
        router = self._job.system.router
        return Frontend(
            urls, MODEL_NAME, "", router.needs_text, REQUEST_S, router.session_end, router.schedules_programs
        )

    def _replay(self) -> Replay:
        return Replay(self.frontend(), self._job.shape, paced=True)

    def _change(self, change: Change | None) -> None:
        seconds = self._job.shape.scenario_s
        started_at = time.monotonic()
        if change is Change.JOIN:
            self._resize(len(self._hosts) + 1)
        elif change is Change.DEATH:
            time.sleep(DEATH_AT * seconds)
            self._resize(len(self._hosts) - 1)
        elif change is Change.RESTARTS:
            for number, host in enumerate(self._hosts):
                time.sleep(max(0.0, started_at + seconds * number / len(self._hosts) - time.monotonic()))
                self._drain_engine(host)
                self._start_engine(host)

    def _resize(self, replicas: int) -> None:
        """Start the node that joins, or kill the first node, unless the fleet has that many replicas."""
        if replicas > len(self._hosts):
            self._hosts.append(self._joiner)
            self._nodes.start_cache(self._joiner)
            self._start_engine(self._joiner)
        elif replicas < len(self._hosts):
            dead = self._hosts.pop(0)
            self._nodes.stop_on_all_hosts("engine", dead)
            self._nodes.stop_on_all_hosts("cache", dead)

    def _discover(self, action: Literal["add", "remove"], host: int, role: str = "router") -> None:
        """Add or remove an engine at a router, as its service discovery would. p2pkv's router is left to notice."""
        router, engine = f"http://127.0.0.1:{ROUTER_PORTS[role]}", self._nodes.url(host)
        try:
            if self._program == "vllm-router":
                _call("POST", f"{router}/{action}_worker?url={engine}")
            elif self._program == "smg" and action == "add":
                self._nodes.wait_until(lambda: not _smg_workers(router, engine), "SMG's removal of an engine")
                _call("POST", f"{router}/workers", {"url": engine})
            elif self._program == "smg":
                for worker in _smg_workers(router, engine):
                    _call("DELETE", f"{router}/workers/{worker}")
        except OSError as error:
            raise ProcessFailed(f"{self._program} cannot {action} engine {host}", reason=error) from error


def _smg_workers(router: str, engine: str) -> list[str]:
    return [each["id"] for each in json.loads(_call("GET", f"{router}/workers"))["workers"] if each["url"] == engine]


def _call(method: str, url: str, body: object = None) -> bytes:
    content = json.dumps(body).encode() if body else None
    request = urllib.request.Request(url, content, {"content-type": "application/json"}, method=method)
    with urllib.request.urlopen(request, timeout=REPLY_S) as response:
        return bytes(response.read())


def in_background(requests: Coroutine[object, object, _T]) -> Future[_T]:
    """Send requests from a thread that does not delay the exit of an interrupted process."""
    played = Future[_T]()

    def play() -> None:
        try:
            played.set_result(asyncio.run(requests))
        except Exception as error:
            played.set_exception(error)

    threading.Thread(target=play, daemon=True).start()
    return played
