"""``p2pkv sim``: run the production gossip protocol in a simulated cluster (:mod:`p2pkv_benchmarks.sim.cell`)."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Final

import msgspec
import typer

from p2pkv.cli.durations import duration_option
from p2pkv.cli.measuring import Check, Json, finish
from p2pkv.cli.output import check_writable
from p2pkv.config import files
from p2pkv.config.durations import parse_duration
from p2pkv.errors import InvalidArgument
from p2pkv_benchmarks.sim import cell as bench
from p2pkv_benchmarks.sim.cell_plot import svg

REPORT_BYTES_MAX: Final = 1 << 20


def sim(
    nodes: Annotated[int, typer.Option(help="Number of nodes in the cell.")] = 1_000,
    loss: Annotated[float, typer.Option(help="Fraction of frames that are lost.")] = 0.1,
    latency_ms: Annotated[float, duration_option("--latency", 0, 60_000, "One-way network latency.", unit="ms")] = 0.5,
    flush_ms: Annotated[
        float, duration_option("--flush", 0.001, 60_000, "Interval between batches of updates.", unit="ms")
    ] = 100.0,
    frames_per_s: Annotated[
        float, typer.Option(help="Approximate send limit per node; large cells flush and heartbeat less often.")
    ] = 5_000.0,
    changes_per_s: Annotated[float, typer.Option("--changes", help="Ownership changes per node per second.")] = 780.0,
    load_s: Annotated[float, duration_option("--load", 0, 86_400, "Duration of the changes; 0: none.")] = 5.0,
    pair_seconds: Annotated[float, typer.Option(help="Node-pair seconds to watch for false failure detections.")] = 0.0,
    stall: Annotated[str, typer.Option(metavar="NODES:SECONDS", help="Stall nodes during --pair-seconds.")] = "",
    partition_s: Annotated[
        float, duration_option("--partition", 0, 86_400, "Split the cell in half for this long.")
    ] = 0.0,
    restarts: Annotated[int, typer.Option("--restart", help="Number of simultaneous restarts of all nodes.")] = 0,
    chaos: Annotated[
        int, typer.Option(min=0, help="Run this many small cells with random faults instead of one scenario.")
    ] = 0,
    seed: Annotated[int, typer.Option(help="Random seed. The same seed gives identical output.")] = 1,
    replay: Annotated[Path | None, typer.Option(help="Rerun the scenario in a report written with --json.")] = None,
    plot: Annotated[Path | None, typer.Option(help="Write visibility and detection over time as SVG.")] = None,
    json: Json = False,
    check: Check = False,
) -> None:
    """Simulate the gossip protocol in a cluster: update propagation, node failures, partitions, restarts and random
    faults.
    """
    check_writable(plot, "--plot")
    if chaos:
        finish(bench.run_chaos(chaos, first=seed), json=json, check=check)
    if replay is not None:
        scenario = read_scenario(replay)
    else:
        stall_nodes, stall_s = parse_stall(stall)
        scenario = bench.Scenario(
            nodes=nodes, seed=seed, loss=loss, latency_ms=latency_ms, flush_ms=flush_ms, frames_per_s=frames_per_s,
            changes_per_s=changes_per_s, load_s=load_s, pair_seconds=pair_seconds, stall_nodes=stall_nodes,
            stall_s=stall_s, partition_s=partition_s, restarts=restarts,
        )  # fmt: skip
    outcome = bench.run(scenario)
    if plot is not None:
        title = f"{scenario.nodes} nodes, {scenario.loss:.0%} loss, seed {scenario.seed}"
        plot.write_text(svg(title, outcome.visible_ms, outcome.detection))
    finish(outcome.report, json=json, check=check)


def parse_stall(text: str) -> tuple[int, float]:
    """Parse a ``--stall`` value such as ``50:16`` into a node count and seconds.

    Raises:
        InvalidArgument: the value is malformed.
    """
    if not text:
        return 0, 16.0
    nodes, _, seconds = text.partition(":")
    try:
        return int(nodes), parse_duration(seconds or "16")
    except ValueError:
        raise InvalidArgument("--stall must be NODES:SECONDS", value=text, hint="For example 50:16.") from None


def read_scenario(path: Path) -> bench.Scenario:
    """Read the scenario from a simulation report file.

    Raises:
        InvalidArgument: the file is unreadable or contains no scenario.
    """
    try:
        rows = msgspec.json.decode(files.decode(files.read_limited(path, "the report", REPORT_BYTES_MAX), path))["rows"]
        text = next(row["case"] for row in rows if row["case"].startswith("scenario "))
        return msgspec.json.decode(text.removeprefix("scenario "), type=bench.Scenario)
    except (OSError, msgspec.DecodeError, KeyError, TypeError, AttributeError, StopIteration, RecursionError) as error:
        reason = files.TOO_DEEP if isinstance(error, RecursionError) else error
        hint = "Write one with `p2pkv sim --json`."
        raise InvalidArgument("the file is not a simulation report", path=path, reason=reason, hint=hint) from error
