"""``p2pkv bench``: the flags of ``fleet`` (:mod:`p2pkv.bench.fleet`), and the subcommands that are installed."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

from p2pkv.bench.fleet.layouts import Kind
from p2pkv.bench.fleet.names import Connector
from p2pkv.cli import benchmarks
from p2pkv.cli.app import application
from p2pkv.cli.durations import duration_option
from p2pkv.cli.measuring import Check, Json, Quick, finish, interruptible, split_names
from p2pkv.errors import InvalidArgument


class _Benchmarks(TyperGroup):
    """``fleet``, and the subcommands of p2pkv-benchmarks if that is installed."""

    def __init__(self, **attributes: Any) -> None:
        super().__init__(**attributes)
        if benchmarks.is_installed():
            self.commands.update(typer.main.get_group(benchmarks.load("bench")).commands)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        """Return a subcommand, or ``None`` for an unknown name."""
        if cmd_name not in self.commands:
            benchmarks.require()
        return super().get_command(ctx, cmd_name)


app = application(cls=_Benchmarks, no_args_is_help=True)


@app.callback()
def _describe() -> None:
    """Run benchmarks and compare them with baselines measured in the same run. All but `fleet --engines` need the
    package in the repository's benchmarks directory.
    """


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
            metavar="DIRECTORY", help="Another installed p2pkv, for systems with its version, such as p2pkv@1.5.0."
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
    if not engines:
        benchmarks.require()
    from p2pkv.bench.fleet import endpoints, results, selection, sizing
    from p2pkv.bench.fleet import run as bench
    from p2pkv.bench.fleet.capacity import profile
    from p2pkv.bench.fleet.capacity import run as capacity
    from p2pkv.bench.fleet.records import ResultDirectory
    from p2pkv.bench.fleet.workloads import Shape, sizes

    if engines and (system or baseline):
        raise InvalidArgument("--system and --baseline cannot be combined with --engines")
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
    fleets: bench.Fleets
    if engines:
        fleets = bench.RunningEngines(endpoints.parse_engines(engines), model)
    else:
        fleets = benchmarks.load("paced-fleets")(split_names(system.lower()), baseline, replicas)
    chosen = selection.select(
        split_names(scenario),
        shape,
        fleets.regimes,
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
    counts = capacity.parse_sessions(split_names(sessions), sized)
    followed = profile.from_trace(trace[0]) if trace and chosen.regimes else profile.AGENTIC
    sweep_runs = runs or (1 if quick or engines else None)
    options = capacity.Options(shape, sized, followed, sweep_runs, counts, resume, connector)
    directory = ResultDirectory(out, shape, add=add, resume=resume, sizing=sized if chosen.regimes else None)
    if any((saved.cpu_busy is None) != bool(engines) for saved in directory.measurements):
        raise InvalidArgument("paced engines and --engines cannot share a table", hint="Choose another --out.")
    with interruptible():
        fleets.measure(chosen, options, directory)
    measured = bench.report(directory, chosen.order, fleets, quick=quick)
    has_empty_run = any(isinstance(row, results.FleetRow) and row.requests_per_s is None for row in measured.rows)
    is_valid = all(map(results.is_valid, directory.measurements))
    finish(measured, json=json, check=check or has_empty_run or not is_valid)
