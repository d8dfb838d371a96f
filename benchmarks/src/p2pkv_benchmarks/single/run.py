"""Starts all systems of a plan, and measures them in turn."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import random
import signal
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from p2pkv.bench.fleet.client import Response
from p2pkv.bench.progress import Progress
from p2pkv.errors import Unavailable
from p2pkv.launch.child import ProcessFailed, guard
from p2pkv_benchmarks.harness import netns
from p2pkv_benchmarks.harness.hosts import hosts_of
from p2pkv_benchmarks.harness.procfs import BusyMeter
from p2pkv_benchmarks.harness.raw_tcp import RawTcp, Setup
from p2pkv_benchmarks.paced import caches, engines, step_log
from p2pkv_benchmarks.paced.nodes import Nodes
from p2pkv_benchmarks.single import deployment
from p2pkv_benchmarks.single.deployment import BLOCK_TOKENS, PREFILL_TOKENS, Deployment, new_prompt
from p2pkv_benchmarks.single.plans import (
    FAST_MBIT_S,
    MOONCAKE,
    OWN,
    PEERS,
    RAW_TCP,
    TOKEN_BYTES,
    Phase,
    Plan,
    Source,
    State,
)
from p2pkv_benchmarks.single.results import DECODE_REQUESTS, Case, Measurements, Sample, StepTime

SETTLE_S: Final = 0.04
"""The pause before a request, in which the previous one's background work ends."""
STAGGER_S: Final = 1.0
"""The time after which the next system's miss starts. A long miss needs the CPUs only at its start and end."""
DECODE_TOKENS: Final = 96
BUSY_REQUESTS: Final = 32
BUSY_TOKENS: Final = 48


def measure(plan: Plan, out: Path) -> Measurements:
    """Run a plan. The directory ``out`` receives the logs, and holds the storage tiers during the run."""
    engines.find_python()
    if why := netns.unavailable_reason(rates=True):
        raise Unavailable("cannot create network namespaces", reason=why, hint=netns.HINT)
    try:
        variables = caches.environment_for(each.cache for each in plan.systems)
    except Unavailable as error:
        Progress().say(f"warning: measuring without Mooncake: {error}")
        plan, variables = plan._replace(systems=[each for each in plan.systems if each != MOONCAKE]), {}
    try:
        with contextlib.ExitStack() as exits:
            return _Run(plan, out.absolute(), variables, exits).measure()
    except OSError as error:
        raise ProcessFailed(f"cannot run bench {plan.name}", reason=error, logs=out) from error


class _Run:
    def __init__(self, plan: Plan, out: Path, variables: dict[str, str], exits: contextlib.ExitStack) -> None:
        self._plan, self._exits, self._progress = plan, exits, Progress()
        self._measured, self._deployments = Measurements(), list[Deployment]()
        self._missed: dict[int, bytes] = {}
        counts = [1 + (each.sources[-1] in PEERS) for each in plan.systems]
        self._progress.say(f"starting {sum(counts)} engines with simulated GPUs; logs are in {out}")
        out.mkdir(parents=True, exist_ok=True)
        scratch = Path(exits.enter_context(tempfile.TemporaryDirectory(dir=out)))
        self._steps = scratch / "steps"
        variables = {**variables, "VLLM_SERVER_DEV_MODE": "1", step_log.VARIABLE: str(self._steps)}
        launcher = exits.enter_context(engines.launcher(out / "fork-server.log", variables))
        # Raw TCP has the first two hosts, and this process the last.
        network = self._network = exits.enter_context(netns.Network(sum(counts) + 3))
        network.use_cubic()
        exits.enter_context(netns.inside(network.names[-1]))
        self._raw = exits.enter_context(RawTcp(max(plan.lengths) * TOKEN_BYTES, hosts_of(network)))
        for system, count, first in zip(plan.systems, counts, itertools.accumulate(counts, initial=2), strict=False):
            name, hosts = f"{system.name}-{system.sources[-1].name.lower()}", range(first, first + count)
            self._progress.say(f"starting {name}")
            spec = deployment.node_spec(system, plan, scratch / name)
            nodes = exits.enter_context(contextlib.closing(Nodes(launcher, spec, network, hosts, out / name)))
            nodes.start()
            self._deployments.append(started := Deployment(system, nodes, network, hosts))
            started.store(deployment.stock_of(system, plan), spec)
        self._baseline = self._deployments[0]

    def measure(self) -> Measurements:
        plan = self._plan
        asyncio.run(self._warm_up())
        for tokens in plan.lengths:
            with self._metered(f"misses of {tokens:,} tokens"):
                for _ in range(plan.misses(tokens)):
                    asyncio.run(self._misses(tokens))
        for phase in plan.phases:
            states = ", ".join(dict.fromkeys(state for _, state in phase.cases))
            with self._metered(f"hits at {phase.mbit_s:,.0f} Mb/s ({states})"):
                self._hits(phase)
        if plan.decode_rounds:
            with self._metered("decode steps"):
                for each in self._in_turn(Source.MISS) * plan.decode_rounds:
                    if each is not self._baseline:
                        asyncio.run(self._decode(each))
        return self._measured

    @contextlib.contextmanager
    def _metered(self, what: str) -> Iterator[None]:
        self._progress.say(f"measuring {what}")
        meter = BusyMeter()
        yield
        self._measured.cpu_busy = max(self._measured.cpu_busy, meter.share())

    def _in_turn(self, source: Source) -> list[Deployment]:
        able = [each for each in self._deployments if source in each.system.sources]
        return random.sample(able, len(able))

    async def _warm_up(self) -> None:
        for tokens in (256, 1_024, 4_096):  # p2pkv learns the engine's prefill rate from these
            await asyncio.gather(*(each.ask(each.reader, new_prompt(tokens)) for each in self._deployments))

    async def _misses(self, tokens: int) -> None:
        prompt = self._missed[tokens] = new_prompt(tokens)
        requests = {}
        for each in self._in_turn(Source.MISS):
            await asyncio.sleep(SETTLE_S)
            request = requests[each.system.name] = asyncio.create_task(each.ask(each.reader, prompt))
            await asyncio.wait([request], timeout=STAGGER_S)
        for name, response in zip(requests, await asyncio.gather(*requests.values()), strict=True):
            sample = Sample(response.ttft_s or 0.0, 1 - response.cached_tokens / tokens)
            self._measured.requests[Case(name, tokens, Source.MISS)].append(sample)

    def _hits(self, phase: Phase) -> None:
        plan, samples = self._plan, self._measured.requests
        self._enter(phase)
        buffers, setups = {n: [memoryview(bytearray(b"\1") * (n * TOKEN_BYTES))] for n in plan.lengths}, {}
        for tokens in plan.lengths if phase.mbit_s >= FAST_MBIT_S else ():  # one stream fills a slower link
            self._raw.tune(buffers[tokens])
            setups[tokens] = self._raw.setup
        for number, tokens in enumerate([plan.lengths[0], *list(plan.lengths) * plan.rounds]):
            # Every hit is compared with this case, so it gets additional samples in every phase.
            alone = Case(self._baseline.system.name, tokens, Source.GPU)
            taken = [(alone, self._hit(self._baseline, alone))]
            for source, state in phase.cases:
                for each in self._in_turn(source):
                    case = Case(each.system.name, tokens, source, state, phase.mbit_s if source in PEERS else None)
                    taken.append((case, self._hit(each, case)))
            self._raw.setup = setups.get(tokens, Setup())
            raw = Case(RAW_TCP, tokens, Source.PEER_HOST, mbit_s=phase.mbit_s)
            taken.append((raw, Sample(self._raw.read(buffers[tokens]))))
            # The run's first hits open the connections. Those after a change of the link or the holder do count.
            for case, sample in taken if number or phase is not plan.phases[0] else ():
                samples[case].append(sample)

    def _enter(self, phase: Phase) -> None:
        self._network.rate(0, phase.mbit_s * 1e6)
        for each in self._in_turn(Source.PEER_HOST):
            self._network.rate(each.holder, phase.mbit_s * 1e6)
            if (Source.PEER_HOST, State.HOLDER_STOPPED) in phase.cases:
                group = each.nodes.processes["engine", each.holder].pid
                self._exits.enter_context(guard(group))  # a stopped engine cannot notice the benchmark's death
                os.killpg(group, signal.SIGSTOP)
            elif (Source.PEER_HOST, State.HOLDER_DEAD) in phase.cases:
                each.nodes.stop("engine", each.holder)

    def _hit(self, each: Deployment, case: Case) -> Sample:
        prompt = self._missed[case.tokens] if case.source in OWN else each.take(case.tokens)
        if case.source is Source.HOST:
            each.empty_pages(each.reader)
        before = each.counters()
        response = asyncio.run(self._ask_during(case.state, each, prompt))
        loaded = deployment.loaded_tokens(each.system, each.counters() - before)
        return Sample(response.ttft_s or 0.0, min(loaded[case.source], response.cached_tokens) / case.tokens)

    async def _ask_during(self, state: State, each: Deployment, prompt: bytes) -> Response:
        self._steps.write_bytes(b"")
        prompts = {State.HOLDER_BUSY: [new_prompt(PREFILL_TOKENS)], State.READER_BUSY: _batch(BUSY_REQUESTS)}
        host, output_tokens = (each.holder, 1) if state is State.HOLDER_BUSY else (each.reader, BUSY_TOKENS)
        load = asyncio.create_task(_ask_all(each, host, others := prompts.get(state, []), output_tokens))
        while not load.done() and all(step.requests != len(others) for step in step_log.read(self._steps)):
            await asyncio.wait([load], timeout=0.01)
        await asyncio.sleep(SETTLE_S * random.uniform(1, 1.5))  # arrive at any point of a decode step
        if others and load.done():
            self._progress.say(f"warning: {each.system.name} was idle again before a hit of the case '{state}'")
        response = await each.ask(each.reader, prompt)
        await load
        return response

    async def _decode(self, cached: Deployment) -> None:
        """Decode beside vLLM alone. In separate turns, the CPU's speed would differ by more than a cache adds."""
        self._steps.write_bytes(b"")
        pair = random.sample([cached, self._baseline], 2)
        await asyncio.gather(*(_ask_all(each, each.reader, _batch(DECODE_REQUESTS), DECODE_TOKENS) for each in pair))
        self._measured.steps[cached.system.name].append((self._step_time(cached), self._step_time(self._baseline)))

    def _step_time(self, each: Deployment) -> StepTime:
        wanted = each.nodes.processes["engine", each.reader].pid, DECODE_REQUESTS, DECODE_REQUESTS
        full = [step for step in step_log.read(self._steps) if (step.engine_pid, step.requests, step.tokens) == wanted]
        # The first of them are launched while a prefill still runs.
        if len(steps := full[2:][-BLOCK_TOKENS - 1 :]) < 2:
            raise ProcessFailed(f"{each.system.name} never decoded a full batch", hint="Use an idle machine.")
        wall_s, cpu_s, count = steps[-1].at_s - steps[0].at_s, steps[-1].cpu_s - steps[0].cpu_s, len(steps) - 1
        return StepTime(1e3 * wall_s / count, 1e3 * cpu_s / count)


def _batch(requests: int) -> list[bytes]:
    """Return short prompts whose pages fill in different decode steps."""
    return [new_prompt(16 + number % BLOCK_TOKENS) for number in range(requests)]


async def _ask_all(each: Deployment, host: int, prompts: Sequence[bytes], output_tokens: int) -> None:
    await asyncio.gather(*(each.ask(host, prompt, output_tokens) for prompt in prompts))
