"""Tests for the routing simulation behind ``p2pkv bench route``."""

from __future__ import annotations

import json
import random
from pathlib import Path
from xml.etree import ElementTree

import pytest
from typer.testing import CliRunner

from p2pkv.bench.route import run as route
from p2pkv.bench.route.run import CHOOSERS, OURS, OURS_NO_PULLS, RouteRow, SimulatedEngines
from p2pkv.cli.bench import app
from p2pkv.errors import InvalidArgument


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


def test_router_is_fast_with_shared_prefixes(trace: Path) -> None:
    made = route.run(traces=[trace], speeds=[1.0], engines=SimulatedEngines(replicas=4))
    rows = {row.policy: row for row in made.rows if isinstance(row, RouteRow)}
    assert list(rows) == list(CHOOSERS) and all(row.requests == 400 for row in rows.values())
    best = min(row.mean_s or 0.0 for name, row in rows.items() if name not in (OURS, OURS_NO_PULLS))
    assert (rows[OURS].mean_s or 9.0) < 1.2 * best, "such talks suit a fixed engine each best"
    assert (rows[OURS].mean_s or 9.0) < (rows["least loaded"].mean_s or 0.0)
    assert (rows[OURS].computed_percent or 99) < 30 and (rows["round robin"].computed_percent or 99) < 30, "it pulls"
    assert [target.id for target in made.claims] == ["route.pick", "route.talks.1x.mean", "route.talks.1x.p99"]


def test_one_engine_leaves_no_choice(trace: Path) -> None:
    made = route.run(traces=[trace], speeds=[1.0], engines=SimulatedEngines(replicas=1))
    assert len({(row.mean_s, row.p99_s) for row in made.rows if isinstance(row, RouteRow)}) == 1


def test_missing_trace_has_a_hint() -> None:
    with pytest.raises(InvalidArgument) as refused:
        route.run(traces=[])
    assert "p2pkv record" in refused.value.hint


def test_policies_are_selected_by_name_and_plotted(trace: Path, tmp_path: Path) -> None:
    plot = tmp_path / "times.svg"
    command = ["route", "--trace", str(trace), "--speed", "1", "--json", "--plot", str(plot), "--policy"]
    done = CliRunner().invoke(app, [*command, "round-robin, Ours_no_pulls"])
    assert [row["policy"] for row in json.loads(done.stdout)["rows"]] == ["round robin", OURS_NO_PULLS]
    assert len(ElementTree.parse(plot).findall("{*}circle")) == 2
    with pytest.raises(InvalidArgument) as refused:
        route.run(traces=[trace], policies=["fastest"])
    assert "least-loaded" in refused.value.hint
