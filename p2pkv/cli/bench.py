"""``p2pkv bench``: run benchmarks on this machine. They are implemented in :mod:`p2pkv.bench`."""

from __future__ import annotations

import contextlib
import math
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import typer
from msgspec.structs import replace

from p2pkv.bench.fleet.layouts import Kind
from p2pkv.bench.report import Report, write_tables
from p2pkv.cli.app import application
from p2pkv.cli.durations import duration_option
from p2pkv.errors import InvalidArgument
from p2pkv.launch.engine import Connector
from p2pkv_benchmarks.hit_rate import Model, Routing
from p2pkv_benchmarks.route import RouteComparison
from p2pkv_benchmarks.single import plans

app = application(
    help="Run benchmarks and compare them with baselines measured in the same run.",
    no_args_is_help=True,
)

Json = Annotated[bool, typer.Option("--json", help="Print one JSON object.")]
Quick = Annotated[bool, typer.Option("--quick", help="Take fewer samples, for CI and smoke tests.")]
Check = Annotated[bool, typer.Option("--check", help="Exit with 1 if a benchmark target is missed.")]


def finish(report: Report, *, json: bool, check: bool) -> None:
    """Print a benchmark report and exit. If ``check`` is true, the exit code is 1 when any result misses its pass/fail
    threshold.
    """
    if json:
        print(report.to_json())
    else:
        write_tables(report, sys.stdout)
    raise typer.Exit(1 if check and not report.ok else 0)


@contextlib.contextmanager
def interruptible() -> Iterator[None]:
    """Make SIGINT, SIGTERM and SIGHUP raise KeyboardInterrupt inside this context, so that an interrupted benchmark
    cleans up its engines, files and network namespaces.

    The handlers are installed even if SIGINT was ignored, as it is when a shell starts the command in the background.
    SIGHUP stays ignored under ``nohup``.
    """

    def on_hangup(*_: object) -> None:
        signal.signal(signal.SIGHUP, signal.SIG_IGN)  # a closing terminal sends another, which would end the cleanup
        raise KeyboardInterrupt

    before = {number: signal.signal(number, signal.default_int_handler) for number in (signal.SIGINT, signal.SIGTERM)}
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        before[signal.SIGHUP] = signal.signal(signal.SIGHUP, on_hangup)
    try:
        yield
    finally:
        for number, handler in before.items():
            if handler is not None:  # None: the handler was not installed from Python
                signal.signal(number, handler)


@app.command()
def fleet(
    context: typer.Context,
    engines: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME=URL,...",
            help="Measure engines that you run, or their router; repeatable. The API key is $OPENAI_API_KEY.",
        ),
    ] = None,
    model: Annotated[str, typer.Option(help="With --engines: the model to request; default: their first.")] = "",
    system: Annotated[
        str,
        typer.Option(
            metavar="NAME,...",
            help="Systems to start here, as CACHE or CACHE+ROUTER, such as offload, mooncake+sticky or p2pkv-router.",
        ),
    ] = "",
    baseline: Annotated[
        Path | None,
        typer.Option(
            metavar="DIRECTORY", help="Another installed p2pkv, for systems with its version, such as p2pkv@1.3.0."
        ),
    ] = None,
    scenario: Annotated[
        str,
        typer.Option(
            metavar="NAME,...", help="Scenarios to run, such as steady, capacity or counts; default: the main ones."
        ),
    ] = "",
    replicas: Annotated[
        int | None, typer.Option(min=1, max=16, help="Replicas to start here; default: 4, or 3 for capacity.")
    ] = None,
    hosts_per_replica: Annotated[
        int, typer.Option(min=1, max=2, help="For capacity and counts: the hosts that each replica spans.")
    ] = 1,
    layout: Annotated[
        Kind,
        typer.Option(
            case_sensitive=False,
            help="For capacity and counts: the simulated model has only full attention, sliding windows, recurrent "
            "state, or two ranks per KV head.",
        ),
    ] = Kind.DENSE,
    connector: Annotated[
        Connector, typer.Option(help="The connector of the p2pkv replicas that start here.")
    ] = Connector.PAGES,
    changes: Annotated[
        bool, typer.Option(help="Also add, restart and kill parts of the systems that start here.")
    ] = True,
    cache_tokens: Annotated[
        int | None,
        typer.Option(
            help="Tokens that all nodes' host memory holds together; default: 50 longest prompts, "
            "or for capacity 4.8 per GPU, and 9.6 with a hybrid --layout."
        ),
    ] = None,
    prompt_tokens: Annotated[
        int | None,
        typer.Option(
            help="Tokens of the longest prompt; default: 40,000, 20,000 for capacity, or 3,072 with --engines."
        ),
    ] = None,
    output_tokens: Annotated[int, typer.Option(min=4, help="Tokens of each response.")] = 40,
    concurrency: Annotated[
        int | None, typer.Option(min=1, max=4_096, help="Sessions at a time; default: 6 times --replicas.")
    ] = None,
    trace: Annotated[
        list[Path] | None,
        typer.Option(help="A trace to replay as another scenario; repeatable. Capacity uses the first."),
    ] = None,
    working_set: Annotated[
        float, typer.Option(help="Under tight memory: all sessions' longest prompts, as a multiple of that memory.")
    ] = 1.5,
    runs: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="Runs of each scenario, each with its own seed; default: 3, or 1 for single points, for capacity "
            "with --engines, and with --quick.",
        ),
    ] = None,
    sessions: Annotated[
        str,
        typer.Option(
            metavar="N,...", help="For capacity and counts: measure these numbers of sessions, without a search."
        ),
    ] = "",
    ttft_s: Annotated[
        float | None,
        duration_option("--ttft", 0.001, 600, "The objective's p90 TTFT; default: 1 s per 10,000 --prompt-tokens."),
    ] = None,
    decode_speed: Annotated[
        float, typer.Option(min=1, help="The objective's output tokens/s, for nine in ten requests.")
    ] = 20.0,
    window_s: Annotated[
        float | None,
        duration_option(
            "--window", 1, 3_600, "The measured time of a point; default: 6 s per 1,000 --prompt-tokens in a search."
        ),
    ] = None,
    gpus: Annotated[
        int | None, typer.Option(min=1, max=4_096, help="With --engines, for capacity: the GPUs of each system.")
    ] = None,
    seed: Annotated[int, typer.Option(help="The seed of the workloads.")] = 1,
    out: Annotated[Path, typer.Option(help="The directory for plots, measurements and logs.")] = Path("results/fleet"),
    add: Annotated[bool, typer.Option("--add", help="Compare with the measurements that --out has already.")] = False,
    resume: Annotated[bool, typer.Option("--resume", help="Measure only what --out lacks or has as invalid.")] = False,
    quick: Quick = False,
    json: Json = False,
    check: Check = False,
) -> None:
    """Compare a fleet's capacity, TTFT and throughput with different KV caches and routers. Without --engines, it
    starts vLLM with simulated GPUs, and needs root and `make bench-setup`.
    """
    from p2pkv.bench.fleet import endpoints, results, selection, sizing
    from p2pkv.bench.fleet import run as bench
    from p2pkv.bench.fleet.capacity import profile
    from p2pkv.bench.fleet.capacity import run as capacity
    from p2pkv.bench.fleet.records import ResultDirectory
    from p2pkv.bench.fleet.workloads import Shape, sizes
    from p2pkv_benchmarks.fleet import systems
    from p2pkv_benchmarks.harness.baseline import find_baseline

    if engines and system:
        raise InvalidArgument("--system cannot be combined with --engines")
    if model and not engines:
        raise InvalidArgument("--model requires --engines")
    if gpus and not engines:
        raise InvalidArgument("--gpus requires --engines", hint="Each of the --replicas has one simulated GPU.")
    is_default_model = layout is Kind.DENSE and hosts_per_replica == 1
    if engines and not is_default_model:
        raise InvalidArgument(
            "--layout and --hosts-per-replica describe simulated GPUs", hint="Omit them with --engines."
        )
    is_alone = replicas == 1 and not engines
    sweep_gpus = gpus or replicas or sizing.PACED_REPLICAS
    replicas = replicas or 4
    tokens = sizes(cache_tokens, prompt_tokens, paced=not engines)
    traces = tuple(os.path.abspath(path) for path in trace or ())
    shape = Shape(
        *tokens, output_tokens, concurrency or 6 * replicas, runs or (1 if quick else 3), seed, traces, working_set
    )
    chosen = selection.select(
        _names(scenario),
        shape,
        paced=not engines,
        changes=changes and not is_alone,  # no other replica could serve the requests
        quick=quick,
        is_default_fleet=is_default_model and not is_alone,
    )
    if not chosen.regimes and (sessions or ttft_s or window_s or gpus):
        raise InvalidArgument(
            "--sessions, --ttft, --window and --gpus need a capacity scenario", hint="Add --scenario capacity."
        )
    if engines and chosen.regimes and not gpus:
        raise InvalidArgument("capacity on --engines requires --gpus")
    if engines and chosen.scenarios and resume:
        raise InvalidArgument("with --engines, --resume continues only --scenario capacity", hint="Use --add.")
    # These are not errors, because --add needs the flags of the saved measurements, whatever their scenarios.
    for option in chosen.unused_options(paced=not engines):
        source = context.get_parameter_source(option)
        if source and source.name == "COMMANDLINE":
            print(f"warning: --{option.replace('_', '-')} has no effect on this run's scenarios", file=sys.stderr)
    sized = sizing.with_defaults(
        prompt_tokens or min(shape.prompt_tokens, sizing.PACED_PROMPT_TOKENS),
        host_tokens=cache_tokens,
        gpus=sweep_gpus,
        ttft_s=ttft_s,
        decode_per_s=decode_speed,
        window_s=window_s,
        layout=layout,
        hosts_per_replica=hosts_per_replica,
    )
    counts = capacity.parse_sessions(_names(sessions), sized)
    followed = profile.from_trace(trace[0]) if trace and chosen.regimes else profile.AGENTIC
    sweep_runs = runs or (1 if quick or engines else None)
    options = capacity.Options(shape, sized, followed, sweep_runs, counts, resume, connector)
    started = list(dict.fromkeys(map(systems.parse, _names(system.lower()))))
    installation = find_baseline(baseline) if baseline else None
    systems.require_baseline(started, installation)
    urls = endpoints.parse_engines(engines or ())
    directory = ResultDirectory(out, shape, add=add, resume=resume, sizing=sized if chosen.regimes else None)
    if any((saved.cpu_busy is None) != bool(engines) for saved in directory.measurements):
        raise InvalidArgument("paced engines and --engines cannot share a table", hint="Choose another --out.")
    sweeps = capacity.plan(chosen.regimes, [*urls, *(named.name for named in started)], options, directory)
    with interruptible():
        if engines:
            bench.on_endpoints(urls, model, chosen.scenarios, shape, directory, sweeps)
        else:
            jobs = bench.plan(started, chosen.scenarios, shape, replicas, connector)
            bench.on_paced_engines(
                bench.unfinished(jobs, directory) if resume else jobs, directory, sweeps, installation
            )
    measured = bench.report(directory, chosen.order, quick=quick)
    has_empty_run = any(isinstance(row, results.FleetRow) and row.requests_per_s is None for row in measured.rows)
    is_valid = all(map(results.is_valid, directory.measurements))
    finish(measured, json=json, check=check or has_empty_run or not is_valid)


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
        measured = bench.run(transports=_names(transport), rival=_names(rival), quick=quick)
    finish(measured, json=json, check=check)


def _names(text: str) -> list[str]:
    return [name.strip() for name in text.split(",") if name.strip()]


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
    blocks: Annotated[list[str] | None, typer.Option(help="Has no effect: blocks have their real size.")] = None,
    path: Annotated[Path | None, typer.Option(help="A directory for the simulated storage's sparse files.")] = None,
    baseline: Annotated[
        Path | None, typer.Option(metavar="DIRECTORY", help="Another installed p2pkv, to measure in real time too.")
    ] = None,
    quick: Quick = False,
    json: Json = False,
    check: Check = False,
) -> None:
    """Measure hits and saves at full size, on simulated GPUs, NICs, drives and S3. Needs a C compiler."""
    if blocks:
        print("warning: --blocks has no effect, because all blocks have their real size", file=sys.stderr)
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


UnusedModel = Annotated[Path | None, typer.Option("--model", help="Has no effect: the model is simulated.")]
PROMPT_TOKENS_MAX = 262_144


@app.command()
def ttft(
    model: UnusedModel = None,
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
    _single_requests(plans.ttft(tokens or (), mbit or (), quick=quick), model, quick=quick, json=json, check=check)


@app.command()
def hit(
    model: UnusedModel = None,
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
    _single_requests(plan, model, quick=quick, json=json, check=check)


@app.command()
def busy(
    transport: Annotated[str, typer.Option(help="auto, tcp or nixl.")] = "auto",
    model: UnusedModel = None,
    quick: Quick = False,
    json: Json = False,
    check: Check = False,
) -> None:
    """Measure hits while the engine is busy, or its peer's is busy, stopped or dead. Needs root and
    `make bench-setup`.
    """
    if transport not in ("auto", "tcp", "nixl"):
        raise typer.BadParameter("must be auto, tcp or nixl", param_hint="--transport")
    _single_requests(plans.busy(transport, quick=quick), model, quick=quick, json=json, check=check)


def _single_requests(plan: plans.Plan, model: Path | None, *, quick: bool, json: bool, check: bool) -> None:
    from p2pkv_benchmarks.single import results, run

    if model is not None:
        print("warning: --model has no effect, because the engines simulate their model", file=sys.stderr)
    with interruptible():
        measured = run.measure(plan, Path("results", plan.name))
    if not measured.valid:
        print(f"error: this run is invalid: the CPUs were {measured.cpu_busy:.0%} busy", file=sys.stderr)
    finish(results.report(plan, measured, quick=quick), json=json, check=check or not measured.valid)
