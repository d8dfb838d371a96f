"""The subcommands of ``p2pkv bench`` other than ``fleet``."""

from __future__ import annotations

import math
import sys
from pathlib import Path
from typing import Annotated

import typer
from msgspec.structs import replace

from p2pkv.bench.fleet.names import Connector
from p2pkv.bench.report import Report
from p2pkv.cli.app import application
from p2pkv.cli.durations import duration_option
from p2pkv.cli.measuring import Check, Json, Quick, finish, interruptible, split_names
from p2pkv.errors import InvalidArgument
from p2pkv_benchmarks.hit_rate import Model, Routing
from p2pkv_benchmarks.route import RouteComparison
from p2pkv_benchmarks.single import plans

app = application()


@app.command()
def fetch(
    transport: Annotated[str, typer.Option(help="tcp, nixl or tcp,nixl; default: all installed.")] = "",
    rival: Annotated[
        str,
        typer.Option(
            help="Baselines to add: mooncake,peercache,kvcr,lmcache,vllm (see make bench-rivals). Or sglang alone, "
            "for SGLang's connectors beside Mooncake's; sglang:latent:peer selects rows."
        ),
    ] = "",
    quick: Quick = False,
    json: Json = False,
    check: Check = False,
) -> None:
    """Benchmark fetching KV blocks from another host, compared with raw TCP and raw NIXL transfers. Uses the loopback
    interface unless run as root.
    """
    from p2pkv_benchmarks import fetch as bench

    with interruptible():
        measured = bench.run(transports=split_names(transport), rival=split_names(rival), quick=quick)
    finish(measured, json=json, check=check)


@app.command()
def failover(
    transport: Annotated[str, typer.Option(help="tcp or nixl.")] = "tcp",
    quick: Quick = False,
    json: Json = False,
    check: Check = False,
) -> None:
    """Measure local read latency while a peer is killed, and the latency of requests for blocks that only the killed
    peer held.
    """
    from p2pkv_benchmarks import failover as bench

    finish(bench.run(quick=quick, transport=transport), json=json, check=check)


@app.command()
def stress(
    reads: Annotated[
        int | None, typer.Option(min=1, help="Blocks to read; default: 1,000,000, or 100,000 with --quick.")
    ] = None,
    transport: Annotated[str, typer.Option(help="tcp or nixl.")] = "tcp",
    quick: Quick = False,
    json: Json = False,
    check: Check = False,
) -> None:
    """Stress-test reading 4 KiB blocks from a peer that constantly evicts blocks and reuses their memory. The peer is
    also paused and killed during the test.
    """
    from p2pkv_benchmarks import stress as bench

    count = reads or (bench.READS_QUICK if quick else bench.READS)
    finish(bench.run(reads=count, transport=transport), json=json, check=check)


@app.command()
def pool(
    soak_s: Annotated[
        int | None,
        duration_option(
            "--soak-s",
            0,
            30 * 86_400,
            "Duration of the soak; 0 skips it. Default: 600, or 20 with --quick.",
            whole=True,
        ),
    ] = None,
    quick: Quick = False,
    json: Json = False,
    check: Check = False,
) -> None:
    """Measure the network traffic and load latency of nodes that share their memory, and soak them with faults."""
    from p2pkv_benchmarks.pool import run as bench

    with interruptible():
        measured = bench.run(quick=quick, soak_s=soak_s)
    finish(measured, json=json, check=check)


@app.command("hit-rate")
def hit_rate(
    trace: Annotated[Path, typer.Option(help="A request trace in the format of `p2pkv record`.")],
    requests: Annotated[int, typer.Option(min=2, help="Number of the trace's first requests to replay.")] = 6000,
    nodes: Annotated[int, typer.Option(min=1, max=64, help="Number of agents in the cell.")] = 8,
    share: Annotated[
        float, typer.Option(min=0, max=4, help="The cell's memory, as a share of the distinct blocks.")
    ] = 0.15,
    routing: Annotated[
        list[Routing] | None, typer.Option(help="Where requests go; repeatable. Default: random.")
    ] = None,
    model: Annotated[Model, typer.Option(help="The model's KV groups beside full attention.")] = Model.DENSE,
    seconds: Annotated[int, duration_option("--seconds", 1, 1800, "Duration of each replay.", whole=True)] = 60,
    quick: Quick = False,
    json: Json = False,
    check: Check = False,
) -> None:
    """Replay a trace on real agents, and compare the cell's hit rate with one large agent and with its prediction."""
    from p2pkv.bench.trace import read
    from p2pkv_benchmarks.hit_rate import run as bench

    played, routings = read(trace)[:requests], routing or [Routing.RANDOM]
    with interruptible():
        measured = bench.run(
            played, nodes=nodes, share=share, routings=routings, seconds=seconds, model=model, quick=quick
        )
    finish(measured, json=json, check=check)


@app.command()
def idle(quick: Quick = False, json: Json = False, check: Check = False) -> None:
    """Measure the CPU usage of idle agents."""
    from p2pkv_benchmarks import idle as bench

    finish(bench.run(quick=quick), json=json, check=check)


@app.command()
def restart(quick: Quick = False, json: Json = False, check: Check = False) -> None:
    """Measure how soon a restarted agent serves hits from a million kept blocks. Needs 6 GiB of memory."""
    from p2pkv_benchmarks import restart as bench

    with interruptible():
        measured = bench.run(quick=quick)
    finish(measured, json=json, check=check)


@app.command()
def node(
    source: Annotated[
        list[str] | None,
        typer.Option(
            help="registration, pool, memory, peer, full-arena, pages, disk, peer-disk, s3, s3-slow-get, prefill, "
            "prefill-to-disk, prefill-to-s3, window or state; repeatable; default: all."
        ),
    ] = None,
    path: Annotated[Path | None, typer.Option(help="A directory for the simulated storage's sparse files.")] = None,
    baseline: Annotated[
        Path | None, typer.Option(metavar="DIRECTORY", help="Another installed p2pkv, to measure in real time too.")
    ] = None,
    quick: Quick = False,
    json: Json = False,
    check: Check = False,
) -> None:
    """Measure hits and saves at full size, on simulated GPUs, NICs, drives and S3. Needs a C compiler."""
    _simulated_node("node", source or [], path, baseline, quick=quick, json=json, check=check)


@app.command()
def saves(quick: Quick = False, json: Json = False, check: Check = False) -> None:
    """Measure the throughput of saving KV pages. The same as `p2pkv bench node --source prefill`."""
    _simulated_node("saves", ["prefill"], None, None, quick=quick, json=json, check=check)


def _simulated_node(
    name: str, sources: list[str], path: Path | None, baseline: Path | None, *, quick: bool, json: bool, check: bool
) -> None:
    from p2pkv_benchmarks.harness.baseline import find_baseline
    from p2pkv_benchmarks.node.run import FAILED_CASES, run

    installed = None if baseline is None else find_baseline(baseline)
    with interruptible():
        measured = run(sources, storage=path, quick=quick, name=name, baseline=installed)
    unmeasured = any(claim.id == FAILED_CASES and not claim.ok for claim in measured.claims)
    finish(measured, json=json, check=check or unmeasured)


@app.command()
def store(
    path: Annotated[Path | None, typer.Option(help="A directory on the disk to measure.")] = None,
    quick: Quick = False,
    json: Json = False,
    check: Check = False,
) -> None:
    """Measure disk tier throughput against plain I/O on the same disk, and its recovery time after a restart."""
    from p2pkv_benchmarks import store as bench

    finish(bench.run(path=path, quick=quick), json=json, check=check)


@app.command()
def route(
    trace: Annotated[
        list[Path] | None, typer.Option(help="A request trace in the format of `p2pkv record`; repeatable.")
    ] = None,
    speed: Annotated[list[float] | None, typer.Option(help="Speedup of the trace's request rate; repeatable.")] = None,
    replicas: Annotated[int, typer.Option(min=1, help="Number of simulated engines.")] = 8,
    prefillers: Annotated[int, typer.Option(min=0, help="How many of them only compute prompts.")] = 0,
    compare: Annotated[
        RouteComparison,
        typer.Option(help="Compare routing policies, the router with and without its queue, or rules for prefillers."),
    ] = RouteComparison.POLICIES,
    policy: Annotated[
        str, typer.Option(metavar="NAME,...", help="Policies to run, such as round-robin,p2pkv.")
    ] = "all",
    runs: Annotated[int, typer.Option(min=1, help="Number of runs to average, with the random seeds 1, 2, ...")] = 1,
    plot: Annotated[typer.FileTextWrite | None, typer.Option(lazy=False, help="Write an SVG plot of TTFT.")] = None,
    engines: Annotated[
        str, typer.Option(metavar="URL,...", help="Run a small trace on these idle engines and in the simulator.")
    ] = "",
    seed: Annotated[str, typer.Option(metavar="HOST:PORT", help="With --engines: an agent in their cell.")] = "",
    quick: Quick = False,
    json: Json = False,
    check: Check = False,
) -> None:
    """Simulate routing policies on a trace: round robin, affinity, weighted scores and the p2pkv router."""
    if engines:
        from p2pkv import config
        from p2pkv_benchmarks.route import real_engines

        given = [config.SettingValue("peer.port", 0, "this command")]
        if seed:
            given.append(config.SettingValue("peer.seeds", seed, "--seed"))
        report = real_engines.run(urls=engines.split(","), settings=config.load(None, overrides=given))
        finish(_with_json_names(report) if json else report, json=json, check=check)
    from p2pkv_benchmarks.route import run as bench
    from p2pkv_benchmarks.route.engine_model import SimulatedEngines
    from p2pkv_benchmarks.route.plot import svg

    if compare is not RouteComparison.POLICIES and (plot is not None or policy != "all"):
        raise InvalidArgument("--plot and --policy apply only to --compare policies")
    report = bench.run(
        traces=trace or (),
        speeds=speed or (1.0, 2.0, 4.0),
        policies=() if policy == "all" else policy.split(","),
        engines=SimulatedEngines(replicas=replicas, prefillers=prefillers),
        comparison=compare,
        runs=runs,
        quick=quick,
    )
    if plot is not None:
        plot.write(svg([row for row in report.rows if isinstance(row, bench.RouteRow)]))
    finish(_with_json_names(report) if json else report, json=json, check=check)


def _with_json_names(report: Report) -> Report:
    from p2pkv_benchmarks.route.policies import JSON_NAMES

    rows = [
        replace(row, policy=name) if (name := JSON_NAMES.get(getattr(row, "policy", ""))) else row
        for row in report.rows
    ]
    return replace(report, rows=rows)


@app.command()
def index(
    rival: Annotated[
        str, typer.Option(help="dynamo: compare with Dynamo's radix tree (needs ai-dynamo-runtime).")
    ] = "",
    quick: Quick = False,
    json: Json = False,
    check: Check = False,
) -> None:
    """Measure the prefix index's lookup latency, insert cost and memory for 100 nodes, compared with a plain dictionary
    and the reference implementation.
    """
    from p2pkv_benchmarks.index import run as bench

    finish(bench.run(quick=quick, rival=rival), json=json, check=check)


@app.command()
def gossip(quick: Quick = False, json: Json = False, check: Check = False) -> None:
    """Measure the overhead of gossip for one agent in a 1,000-node cluster, with real sockets and encryption."""
    from p2pkv_benchmarks.gossip import run as bench

    finish(bench.run(quick=quick), json=json, check=check)


@app.command()
def faults(quick: Quick = False, json: Json = False, check: Check = False) -> None:
    """Measure fetching a long prefix from four peers on 1 Gb/s links, with and without a faulty peer. Needs root."""
    from p2pkv_benchmarks import faults as bench

    with interruptible():
        measured = bench.run(quick=quick)
    finish(measured, json=json, check=check)


PROMPT_TOKENS_MAX = 262_144


@app.command()
def ttft(
    tokens: Annotated[
        list[int] | None,
        typer.Option(
            min=256, max=PROMPT_TOKENS_MAX, help="Prompt length, a multiple of 256. Repeatable. Default: 256 to 8192."
        ),
    ] = None,
    mbit: Annotated[
        list[float] | None,
        typer.Option(min=1, help="Link speed in Mb/s, for KV of 1/1024 the real size. Repeatable. Default: 10 to 400."),
    ] = None,
    quick: Quick = False,
    json: Json = False,
    check: Check = False,
) -> None:
    """Measure TTFT with and without p2pkv, by prompt length and link speed. Needs root and `make bench-setup`."""
    if any(length % 256 for length in tokens or ()):
        raise typer.BadParameter("must be a multiple of 256", param_hint="--tokens")
    if not all(math.isfinite(rate * 1e6) for rate in mbit or ()):
        raise typer.BadParameter("must be a finite number", param_hint="--mbit")
    _single_requests(plans.ttft(tokens or (), mbit or (), quick=quick), quick=quick, json=json, check=check)


@app.command()
def hit(
    tokens: Annotated[
        int | None,
        typer.Option(min=256, max=PROMPT_TOKENS_MAX, help="Tokens of the cached prefix; default: 4,096 and 100,096."),
    ] = None,
    connector: Annotated[list[Connector] | None, typer.Option(help="Repeatable; default: pages.")] = None,
    quick: Quick = False,
    json: Json = False,
    check: Check = False,
) -> None:
    """Measure what p2pkv and other caches add to a miss, a hit from each tier, and a decode step. Needs root and
    `make bench-setup`.
    """
    plan = plans.hit(tokens, connector or [Connector.PAGES], quick=quick)
    _single_requests(plan, quick=quick, json=json, check=check)


@app.command()
def busy(
    transport: Annotated[str, typer.Option(help="auto, tcp or nixl.")] = "auto",
    quick: Quick = False,
    json: Json = False,
    check: Check = False,
) -> None:
    """Measure hits while the engine is busy, or its peer's is busy, stopped or dead. Needs root and
    `make bench-setup`.
    """
    if transport not in ("auto", "tcp", "nixl"):
        raise typer.BadParameter("must be auto, tcp or nixl", param_hint="--transport")
    _single_requests(plans.busy(transport, quick=quick), quick=quick, json=json, check=check)


def _single_requests(plan: plans.Plan, *, quick: bool, json: bool, check: bool) -> None:
    from p2pkv_benchmarks.single import results, run

    with interruptible():
        measured = run.measure(plan, Path("results", plan.name))
    if not measured.valid:
        print(f"error: this run is invalid: the CPUs were {measured.cpu_busy:.0%} busy", file=sys.stderr)
    finish(results.report(plan, measured, quick=quick), json=json, check=check or not measured.valid)
