"""Tests for the routing simulation behind ``p2pkv bench route``."""

from __future__ import annotations

import json
import random
from pathlib import Path
from xml.etree import ElementTree

import pytest
from typer.testing import CliRunner

from p2pkv.bench.trace import Request, read
from p2pkv.errors import InvalidArgument
from p2pkv.scheduler.routing.queue import HOLD_S
from p2pkv_benchmarks.cli.bench import app
from p2pkv_benchmarks.route import RouteComparison
from p2pkv_benchmarks.route import run as route
from p2pkv_benchmarks.route.engine_model import SimulatedEngines
from p2pkv_benchmarks.route.policies import CHOOSERS, ROUTER, ROUTER_NO_PULLS
from p2pkv_benchmarks.route.run import RouteRow
from p2pkv_benchmarks.route.simulation import RouterOptions, simulate


@pytest.fixture
def trace(tmp_path: Path) -> Path:
    """Write a trace of 40 conversations with 10 turns each and a common prefix."""
    rng, lines, number = random.Random(1), [], 1
    for _ in range(40):
        at, chain = rng.uniform(0, 60_000), [0]
        for _ in range(10):
            chain = [*chain, *range(number, number + 4)]
            number += 4
            lines.append({"timestamp": at, "hash_ids": chain})
            at += rng.uniform(2_000, 20_000)
    path = tmp_path / "talks.jsonl"
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))
    return path


@pytest.mark.long
def test_router_is_fast_with_shared_prefixes(trace: Path) -> None:
    made = route.run(traces=[trace], speeds=[1.0], engines=SimulatedEngines(replicas=4))
    rows = {row.policy: row for row in made.rows if isinstance(row, RouteRow)}
    assert list(rows) == list(CHOOSERS) and all(row.requests == 400 for row in rows.values())
    best = min(row.mean_s or 0.0 for name, row in rows.items() if name not in (ROUTER, ROUTER_NO_PULLS))
    assert (rows[ROUTER].mean_s or 9.0) < 1.2 * best, "such talks suit a fixed engine each best"
    assert (rows[ROUTER].mean_s or 9.0) < (rows["least loaded"].mean_s or 0.0)
    assert (rows[ROUTER].computed_percent or 99) < 30 and (rows["round robin"].computed_percent or 99) < 30, "it pulls"
    assert made.rows[-1].case.startswith("CPU time of one routing decision")


@pytest.mark.long
def test_one_engine_leaves_no_choice(trace: Path) -> None:
    made = route.run(traces=[trace], speeds=[1.0], engines=SimulatedEngines(replicas=1))
    assert len({(row.mean_s, row.p99_s) for row in made.rows if isinstance(row, RouteRow)}) == 1


@pytest.mark.long
def test_a_seed_determines_the_run_and_runs_are_averaged(trace: Path) -> None:
    engines, state = SimulatedEngines(replicas=4, cache_blocks=150), random.getstate()
    first, again, second = (simulate(read(trace), 2.0, ROUTER, engines, seed=seed).ttfts for seed in (1, 1, 2))
    assert first == again != second and random.getstate() == state
    row, _ = route.run(traces=[trace], speeds=[2.0], policies=[ROUTER], engines=engines, runs=2).rows
    assert isinstance(row, RouteRow) and (row.runs, row.requests) == (2, 400) and row.mean_stdev_s
    assert row.mean_s == pytest.approx(sum(first + second) / 800, rel=1e-3)


def test_idle_engines_lend_their_memory() -> None:
    """All prompts hash to one engine, whose arena holds half of them."""
    prompts = [[0, 1, *range(100 * name, 100 * name + 20)] for name in range(1, 41)]
    requests = [Request(3.0 * number, chain) for number, chain in enumerate(5 * prompts)]
    alone, pooled = (simulate(requests, 1.0, "affinity", SimulatedEngines(n, cache_blocks=400)) for n in (1, 4))
    assert pooled.computed < 0.3 * pooled.requested and alone.computed > 0.5 * alone.requested


@pytest.mark.parametrize(("prefill_over_fetch", "computed_blocks"), [(1.03, 20), (1.1, 11)])
def test_engines_fetch_by_the_rule_of_the_agent(prefill_over_fetch: float, computed_blocks: int) -> None:
    engines = SimulatedEngines(2, link_gb_s=prefill_over_fetch * 10_000 * (128 << 10) / 1e9)
    result = simulate([Request(at_s, list(range(10))) for at_s in (0, 9)], 1.0, "round robin", engines)
    assert result.computed == computed_blocks * engines.block_tokens


def test_a_fetch_does_not_delay_the_next_prefill() -> None:
    long, short = list(range(200)), [1_000]
    requests = [Request(0, long), Request(60, long), Request(60, [2_000]), Request(60, short)]
    _, fetched, _, behind = simulate(requests, 1.0, "round robin", SimulatedEngines(2)).ttfts
    assert (fetched, behind) == pytest.approx((200 * (64 << 20) / 12.5e9 + 0.0512, 0.0512), abs=0.002)


@pytest.mark.parametrize("speed", [0.0, -1.0, float("nan"), float("inf")])
def test_speed_must_be_positive(trace: Path, speed: float) -> None:
    with pytest.raises(InvalidArgument, match="--speed"):
        route.run(traces=[trace], speeds=[speed])


def test_prefill_stalls_decoding_unless_a_prefiller_takes_it() -> None:
    requests = [Request(0, [0], output_tokens=101), Request(0.5, list(range(1, 101)))]
    alone, stalled, spared = (
        simulate(trace, 1.0, ROUTER, engines).latencies[0]
        for trace, engines in (
            (requests[:1], SimulatedEngines(1)),
            (requests, SimulatedEngines(1)),
            (requests, SimulatedEngines(2, prefillers=1)),
        )
    )
    assert (alone, stalled, spared) == pytest.approx((0.0512 + 1.0, 0.0512 + 1.0 + 5.12, 0.0512 + 1.0), abs=0.005)


@pytest.mark.long
def test_queue_helps_an_overloaded_fleet_and_its_urgent_requests(trace: Path) -> None:
    engines = SimulatedEngines(2, cache_blocks=150)
    made = route.run(traces=[trace], speeds=[4.0], comparison=RouteComparison.QUEUE, engines=engines)
    without, queue, priorities, _ = made.rows
    assert queue.mean_s < without.mean_s * 2 / 3 and queue.computed_percent < without.computed_percent
    assert priorities.urgent_p99_s < queue.urgent_p99_s / 2 and not queue.rejected


@pytest.mark.long
def test_default_router_holds_requests_only_under_overload(trace: Path) -> None:
    requests, engines = read(trace), SimulatedEngines(2, cache_blocks=150)
    held, forwarded = (simulate(requests, 4.0, ROUTER, engines, RouterOptions(holds=each)) for each in (True, False))
    assert held != forwarded and not held.rejected
    assert max(held.ttfts) < max(forwarded.ttfts) + HOLD_S
    held, forwarded = (
        simulate(requests[:50], 4.0, ROUTER, engines, RouterOptions(holds=each)) for each in (True, False)
    )
    assert held == forwarded


@pytest.mark.long
def test_prefill_rules_are_compared(trace: Path) -> None:
    command = ["route", "--trace", str(trace), "--speed", "1", "--json", "--compare", "prefill", "--prefillers", "2"]
    rows = {
        row["rule"]: row["handed_off_percent"] for row in json.loads(CliRunner().invoke(app, command).stdout)["rows"]
    }
    assert rows["from 2,048"] > rows["from 32,768"] == 0 and "by cost" in rows
    with pytest.raises(InvalidArgument, match="needs prefillers"):
        route.run(traces=[trace], comparison=RouteComparison.PREFILL)


def test_missing_trace_has_a_hint() -> None:
    with pytest.raises(InvalidArgument) as refused:
        route.run(traces=[])
    assert "p2pkv record" in refused.value.hint


@pytest.mark.long
def test_policies_are_selected_by_name_and_plotted(trace: Path, tmp_path: Path) -> None:
    plot = tmp_path / "times.svg"
    command = ["route", "--trace", str(trace), "--speed", "1", "--json", "--plot", str(plot), "--policy"]
    done = CliRunner().invoke(app, [*command, "round-robin, Ours_no_pulls"])
    assert [row["policy"] for row in json.loads(done.stdout)["rows"][:-1]] == ["round robin", "ours, no pulls"]
    assert len(ElementTree.parse(plot).findall("{*}circle")) == 2
    command.remove("--json")
    table = CliRunner().invoke(app, [*command, "p2pkv-no-pulls"]).output
    assert "p2pkv, no pulls" in table and "ours" not in table + plot.read_text()
    with pytest.raises(InvalidArgument) as refused:
        route.run(traces=[trace], policies=["fastest"])
    assert "least-loaded" in refused.value.hint
