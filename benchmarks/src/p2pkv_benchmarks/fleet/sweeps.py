"""Measures a capacity sweep on paced engines."""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Iterator
from statistics import fmean
from typing import Final

from msgspec.structs import replace

from p2pkv.bench.fleet import pace
from p2pkv.bench.fleet.capacity.load import Load, Signals
from p2pkv.bench.fleet.capacity.regimes import Disruption, Regime, Timing
from p2pkv.bench.fleet.capacity.run import Sweep
from p2pkv.bench.fleet.points import Point
from p2pkv.bench.fleet.scenarios import Scenario
from p2pkv.bench.fleet.sizing import HOST_OVER_GPU, Sizing
from p2pkv.bench.progress import Progress
from p2pkv.errors import InvalidArgument
from p2pkv_benchmarks.fleet import contents, deployment, systems, uses
from p2pkv_benchmarks.harness.procfs import BusyMeter
from p2pkv_benchmarks.paced.engines import EngineSizes, Launcher
from p2pkv_benchmarks.paced.nodes import NodeSpec

WARM_UP_SSD_SHARE: Final = 0.7
"""The share of the SSDs' write speed at which a warm-up stores tokens. A faster one would make caches drop writes."""
SAMPLES: Final = 8
"""How often in a window the size of the sessions and the contents of the tiers are read."""
SSD_OVER_HOST: Final = 24
"""The size of an SSD, as a multiple of the host memory. No sweep fills it, because vLLM's file tier has no limit."""
STEP_TOKENS: Final = 1_024
"""vLLM's default of 8,192, at the default scale."""


def measure(sweep: Sweep, launcher: Launcher) -> Iterator[Point]:
    """Start fleets, and yield the remaining points. The caller must record them in the sweep."""
    while sweep.next_sessions():
        yield from _on_new_fleet(sweep, launcher)


def _on_new_fleet(sweep: Sweep, launcher: Launcher) -> Iterator[Point]:
    name = sweep.regime.name
    replicas = sweep.sizing.gpus
    system = systems.parse(sweep.system)
    job = deployment.Job(system, [Scenario(name)], sweep.run, sweep.options.shape, replicas, sweep.options.connector)
    spec = _node(sweep.regime, job.node(), sweep.sizing)
    ssd_tokens_per_s = replicas * pace.SSD_WRITE_BYTES_PER_S / pace.TOKEN_BYTES
    speed = WARM_UP_SSD_SHARE * ssd_tokens_per_s if spec.ssd_tokens else math.inf
    logs = sweep.out.path / "logs" / f"{sweep.system}-{name}-{sweep.run}"
    if sweep.regime.counts:
        logs = logs.with_name(f"{logs.name}-{sweep.next_sessions()}")  # each point's fleet empties its directory
    with deployment.start(job, spec, launcher, logs) as fleet:
        frontend = fleet.frontend()
        load = Load(frontend, sweep.population, sweep.sizing, sweep.seed, paced=True, warm_tokens_per_s=speed)
        points = sweep.measure_points(load, functools.partial(_measure_point, sweep, fleet, load))
        # On a used fleet, the requests would depend on which other points were measured.
        yield from itertools.islice(points, 1) if sweep.regime.counts else points


def _measure_point(
    sweep: Sweep, fleet: deployment._Fleet, load: Load, sessions: int, timing: Timing, may_end_early: bool
) -> Point:
    signals = Signals()
    signals.changing.set()
    playing = deployment.in_background(load.play(signals, timing, ends_if_hopeless=may_end_early))
    signals.started.wait()
    busy = BusyMeter()
    cpu_s_before = fleet.cpu_seconds()
    causes_before = fleet.computed_tokens()
    _disrupt(sweep, fleet)  # on this thread, because a child process ends with the thread that started it
    signals.changing.clear()
    open_tokens = [load.open_tokens]
    censuses = []
    takes_census = sweep.regime.counts
    while not signals.ended.wait(timing.window_s / (SAMPLES + 0.5)):
        open_tokens.append(load.open_tokens)
        try:
            held = contents.read(fleet.nodes) if takes_census else None
        except InvalidArgument as error:
            Progress().say(f"warning: {sweep.system}: the report will lack the tiers' contents: {error}")
            held = None
        takes_census = held is not None
        if held:
            censuses.append(uses.count(held, load.open_sessions, load.past_prompts))
    cpu_busy = busy.share()
    cpu_s = {role: round(seconds - cpu_s_before[role], 2) for role, seconds in fleet.cpu_seconds().items()}
    point = sweep.point(sessions, playing.result(), fmean(open_tokens))
    fleet.check_router()
    causes = fleet.computed_tokens() - causes_before
    return replace(
        point,
        cpu_busy=cpu_busy,
        cpu_s=cpu_s,
        causes=dict(causes.most_common()),
        gpu_tokens=fleet.gpu_tokens,
        census=uses.mean(censuses) if censuses else None,
    )


def _disrupt(sweep: Sweep, fleet: deployment._Fleet) -> None:
    if sweep.regime.disruption is Disruption.NODE_RESTARTS:
        fleet.restart_nodes()
    elif sweep.regime.disruption is Disruption.ENGINE_RESTARTS:
        fleet.restart_engines()
    elif sweep.regime.disruption is Disruption.ENGINE_CRASH:
        fleet.crash_engine()


def _node(regime: Regime, usual: NodeSpec, sizing: Sizing) -> NodeSpec:
    """Return a system's ``usual`` node with a scenario's hardware."""
    host_tokens = sizing.host_tokens // sizing.gpus
    gpu_tokens = max(round(host_tokens / HOST_OVER_GPU), 2 * sizing.prompt_tokens)
    layout = sizing.scaled_layout
    engine = EngineSizes(
        context_tokens=sizing.prompt_tokens,
        gpu_tokens=gpu_tokens,
        step_tokens=STEP_TOKENS,
        block_tokens=layout.block_tokens,
        layout=layout,
        hosts=sizing.hosts_per_replica,
    )
    return usual._replace(
        engine=engine,
        host_tokens=regime.host_factor * host_tokens,
        ssd_tokens=SSD_OVER_HOST * host_tokens if regime.has_ssd else 0,
        link_gbit_s=regime.link_gbit_s,
        to_scale=True,
        keeper=regime.disruption is Disruption.NODE_RESTARTS,
    )
