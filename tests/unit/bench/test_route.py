"""The simulated engines behind `p2pkv bench route`."""

from __future__ import annotations

import json
import random
from pathlib import Path
from xml.etree import ElementTree

import pytest
from typer.testing import CliRunner

from p2pkv.bench import route
from p2pkv.bench.route import ALONE, CHOOSERS, OURS, Engines, Routed
from p2pkv.cli.bench import app
from p2pkv.errors import InvalidArgument


@pytest.fixture
def trace(tmp_path: Path) -> Path:
    """Forty talks of ten turns each, that begin alike."""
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


def test_the_router_is_quick_where_prompts_share_beginnings(trace: Path) -> None:
    made = route.run(traces=[trace], speeds=[1.0], engines=Engines(replicas=4))
    rows = {row.policy: row for row in made.rows if isinstance(row, Routed)}
    assert list(rows) == list(CHOOSERS) and all(row.requests == 400 for row in rows.values())
    best = min(row.mean_s or 0.0 for name, row in rows.items() if name not in (OURS, ALONE))
    assert (rows[OURS].mean_s or 9.0) < 1.2 * best, "such talks suit a fixed engine each best"
    assert (rows[OURS].mean_s or 9.0) < (rows["least loaded"].mean_s or 0.0)
    assert (rows[OURS].computed_percent or 99) < 30 and (rows["round robin"].computed_percent or 99) < 30, "it pulls"
    assert [claim.id for claim in made.claims] == ["route.pick", "route.talks.1x.mean", "route.talks.1x.p99"]


def test_one_engine_leaves_no_choice(trace: Path) -> None:
    made = route.run(traces=[trace], speeds=[1.0], engines=Engines(replicas=1))
    assert len({(row.mean_s, row.p99_s) for row in made.rows if isinstance(row, Routed)}) == 1


def test_without_a_trace_there_is_a_hint() -> None:
    with pytest.raises(InvalidArgument) as refused:
        route.run(traces=[])
    assert "p2pkv record" in refused.value.hint


def test_policies_are_chosen_as_they_are_typed_and_plotted(trace: Path, tmp_path: Path) -> None:
    plot = tmp_path / "times.svg"
    command = ["route", "--trace", str(trace), "--speed", "1", "--json", "--plot", str(plot), "--policy"]
    done = CliRunner().invoke(app, [*command, "round-robin, Ours_no_pulls"])
    assert [row["policy"] for row in json.loads(done.stdout)["rows"]] == ["round robin", ALONE]
    assert len(ElementTree.parse(plot).findall("{*}circle")) == 2
    with pytest.raises(InvalidArgument) as refused:
        route.run(traces=[trace], policies=["fastest"])
    assert "least-loaded" in refused.value.hint
