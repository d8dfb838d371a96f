"""``p2pkv bench``: measure what this project promises, on this machine. The measuring is :mod:`p2pkv.bench`'s."""

from __future__ import annotations

import contextlib
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import typer

from p2pkv.bench.report import Report, write_tables
from p2pkv.cli.app import application

app = application(
    help="Measure against raw sockets and other limits, in the same run.",
    no_args_is_help=True,
)

Json = Annotated[bool, typer.Option("--json", help="One JSON object on standard output instead of tables.")]
Quick = Annotated[bool, typer.Option("--quick", help="Fewer samples: for CI, and to see that it works.")]
Check = Annotated[bool, typer.Option("--check", help="Exit with 1 when a claim does not hold.")]


def finish(report: Report, *, json: bool, check: bool) -> None:
    """Print a report and end."""
    if json:
        print(report.to_json())
    else:
        write_tables(report, sys.stdout)
    raise typer.Exit(1 if check and not report.ok else 0)


@contextlib.contextmanager
def cleaning_up() -> Iterator[None]:
    """SIGTERM is an interrupt meanwhile, as SIGINT is, even where a shell started this in the background with SIGINT
    ignored: engines that stand still and hosts made of namespaces are not to be left behind."""
    numbers = (signal.SIGINT, signal.SIGTERM)
    before = [signal.signal(number, signal.default_int_handler) for number in numbers]
    try:
        yield
    finally:
        for number, handler in zip(numbers, before, strict=True):
            if handler is not None:  # it was not Python's
                signal.signal(number, handler)


@app.command()
def fetch(
    transport: Annotated[str, typer.Option(help="tcp, nixl or tcp,nixl; default: what is installed.")] = "",
    rival: Annotated[
        str, typer.Option(help="Beside these too: mooncake,peercache,kvcr,lmcache,vllm (make bench-rivals).")
    ] = "",
    quick: Quick = False,
    json: Json = False,
    check: Check = False,
) -> None:
    """Blocks from another host, beside raw TCP and raw NIXL of the same bytes (as root; else over loopback)."""
    from p2pkv.bench import fetch as bench

    with cleaning_up():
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
    """Local gets while a peer is killed, and the first get of what only the dead peer had."""
    from p2pkv.bench import failover as bench

    finish(bench.run(quick=quick, transport=transport), json=json, check=check)


@app.command()
def stress(
    reads: Annotated[
        int | None, typer.Option(min=1, help="Blocks to read; default: a million, quick: 100,000.")
    ] = None,
    transport: Annotated[str, typer.Option(help="tcp or nixl.")] = "tcp",
    quick: Quick = False,
    json: Json = False,
    check: Check = False,
) -> None:
    """4 KiB reads from a peer that keeps evicting and reusing slots, and is stopped and killed: not one wrong block."""
    from p2pkv.bench import stress as bench

    count = reads or (bench.READS_QUICK if quick else bench.READS)
    finish(bench.run(reads=count, transport=transport), json=json, check=check)


@app.command()
def idle(quick: Quick = False, json: Json = False, check: Check = False) -> None:
    """CPU time of agents that have nothing to do."""
    from p2pkv.bench import idle as bench

    finish(bench.run(quick=quick), json=json, check=check)


@app.command()
def saves(quick: Quick = False, json: Json = False, check: Check = False) -> None:
    """The share of the agent's event loop that saving eight GPUs' KV pages takes (10 GiB of memory; quick: 5)."""
    from p2pkv.bench import saves as bench

    finish(bench.run(quick=quick), json=json, check=check)


@app.command()
def store(
    path: Annotated[Path | None, typer.Option(help="A directory on the disk to measure.")] = None,
    quick: Quick = False,
    json: Json = False,
    check: Check = False,
) -> None:
    """The disk tier beside a plain loop over the same disk, and how soon it is there after a restart."""
    from p2pkv.bench import store as bench

    finish(bench.run(path=path, quick=quick), json=json, check=check)


@app.command()
def route(
    trace: Annotated[
        list[Path] | None, typer.Option(help="A trace of requests, as `p2pkv record` writes them; repeatable.")
    ] = None,
    speed: Annotated[list[float] | None, typer.Option(help="How much faster requests come than in it.")] = None,
    replicas: Annotated[int, typer.Option(min=1, help="Engines.")] = 8,
    policy: Annotated[str, typer.Option(metavar="NAME,...", help="Only these, such as round-robin,ours.")] = "all",
    plot: Annotated[typer.FileTextWrite | None, typer.Option(lazy=False, help="Write the times as SVG.")] = None,
    engines: Annotated[
        str, typer.Option(metavar="URL,...", help="Real ones, idle: a small trace on them and simulated.")
    ] = "",
    seed: Annotated[str, typer.Option(metavar="HOST:PORT", help="With them: an agent of their cell.")] = "",
    quick: Quick = False,
    json: Json = False,
    check: Check = False,
) -> None:
    """Ways to choose an engine for a request, simulated on a trace: round robin, affinity, weights, the router's."""
    if engines:
        from p2pkv import config
        from p2pkv.bench import route_real

        given = [config.Given("peer.port", 0, "this command")]
        if seed:
            given.append(config.Given("peer.seeds", seed, "--seed"))
        finish(
            route_real.run(urls=engines.split(","), settings=config.load(None, overrides=given)), json=json, check=check
        )
    from p2pkv.bench import route as bench
    from p2pkv.bench.route_plot import svg

    made = bench.run(
        traces=trace or (),
        speeds=speed or (1.0, 2.0, 4.0),
        policies=() if policy == "all" else policy.split(","),
        engines=bench.Engines(replicas=replicas),
        quick=quick,
    )
    if plot is not None:
        plot.write(svg([row for row in made.rows if isinstance(row, bench.Routed)]))
    finish(made, json=json, check=check)


@app.command()
def index(
    rival: Annotated[str, typer.Option(help="dynamo: beside its radix tree too (pip install ai-dynamo-runtime).")] = "",
    quick: Quick = False,
    json: Json = False,
    check: Check = False,
) -> None:
    """The prefix index: lookups, stores and memory of a hundred nodes, beside a dict and the reference."""
    from p2pkv.bench import index as bench

    finish(bench.run(quick=quick, rival=rival), json=json, check=check)


@app.command()
def gossip(quick: Quick = False, json: Json = False, check: Check = False) -> None:
    """What the news of a thousand-node cell costs one agent, with real sockets and seals."""
    from p2pkv.bench import gossip as bench

    finish(bench.run(quick=quick), json=json, check=check)


@app.command()
def faults(quick: Quick = False, json: Json = False, check: Check = False) -> None:
    """A long prefix from four holders behind 1 Gb/s links, and what a bad one among them costs (needs root)."""
    from p2pkv.bench import faults as bench

    with cleaning_up():
        measured = bench.run(quick=quick)
    finish(measured, json=json, check=check)


@app.command()
def ttft(
    model: Annotated[Path, typer.Option(help="Where the small model is kept between runs.")] = Path(
        ".cache/demo-model"
    ),
    quick: Quick = False,
    json: Json = False,
    check: Check = False,
) -> None:
    """Real vLLM, with p2pkv and without: prompt lengths against link speeds (needs `make vllm`, and root)."""
    from p2pkv.bench import ttft as bench
    from p2pkv.bench.progress import Progress
    from p2pkv.demo.ttft import throttled

    progress = Progress()
    with cleaning_up(), throttled(model_dir=model, progress=progress.say) as scene:
        measured = bench.run(scene, quick=quick, progress=progress)
    finish(measured, json=json, check=check)


@app.command()
def busy(
    transport: Annotated[str, typer.Option(help="auto, tcp or nixl.")] = "auto",
    model: Annotated[Path, typer.Option(help="Where the small model is kept between runs.")] = Path(
        ".cache/demo-model"
    ),
    quick: Quick = False,
    json: Json = False,
    check: Check = False,
) -> None:
    """Pulls from beside a vLLM engine that is idle, inside a long prefill, stopped, dead (needs `make vllm`)."""
    from p2pkv.bench import busy as bench
    from p2pkv.bench.progress import Progress
    from p2pkv.demo.busy import busy_source

    progress = Progress()
    with (
        cleaning_up(),
        busy_source(
            transport=transport, prompt_tokens=bench.PROMPT_TOKENS, model_dir=model, progress=progress.say
        ) as scene,
    ):
        measured = bench.run(scene, quick=quick, progress=progress)
    finish(measured, json=json, check=check)
