"""Tests for the report, replay and plot of ``p2pkv sim``."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from p2pkv.bench.progress import Progress
from p2pkv.errors import InvalidArgument
from p2pkv_benchmarks.cli.sim import parse_stall, read_scenario
from p2pkv_benchmarks.sim import cell
from p2pkv_benchmarks.sim.cell_plot import cumulative, svg

SMALL = cell.Scenario(
    nodes=12,
    load_s=1.0,
    pair_seconds=2_000,
    stall_nodes=2,
    stall_s=4.0,
    partition_s=15.0,
    restarts=1,
    changes_per_s=100.0,
)


@pytest.fixture(scope="module")
def outcome() -> cell.SimOutcome:
    return cell.run(SMALL, progress=Progress())


def test_small_cell_meets_its_targets(outcome: cell.SimOutcome) -> None:
    claims = {target.id: target for target in outcome.report.claims}
    assert set(claims) == {
        "sim.visible_p99", "sim.crash_known", "sim.partition_heals", "sim.restart",
        "sim.pair_seconds", "sim.false_marks", "sim.violations",
    }  # fmt: skip
    assert outcome.report.ok


def test_replay_is_deterministic(outcome: cell.SimOutcome, tmp_path: Path) -> None:
    path = tmp_path / "report.json"
    path.write_text(outcome.report.to_json())
    assert read_scenario(path) == SMALL
    again = cell.run(read_scenario(path), progress=Progress())
    assert trace_of(again) == trace_of(outcome)
    other = cell.run(cell.Scenario(nodes=12, seed=2, load_s=0.5), progress=Progress())
    assert trace_of(other) != trace_of(outcome)


def trace_of(outcome: cell.SimOutcome) -> str:
    rows = json.loads(outcome.report.to_json())["rows"]
    (trace,) = [row["case"] for row in rows if row["case"].startswith("trace ")]
    return str(trace)


def test_chaos_reports_failing_seeds(monkeypatch: pytest.MonkeyPatch) -> None:
    assert cell.run_chaos(20).ok
    monkeypatch.setattr(cell, "chaos", lambda seed: ("a rule" if seed == 3 else "", 10, 0))
    report = cell.run_chaos(5)
    assert not report.ok and report.claims[0].value == 1
    assert report.rows[0].case == "seed 3: a rule (reproduce: p2pkv sim --chaos 1 --seed 3)"  # type: ignore[attr-defined]


@pytest.mark.parametrize(
    "wrong", [{"nodes": 1}, {"nodes": 5_000}, {"loss": 1.0}, {"loss": -0.1}, {"stall_nodes": 1_000}]
)
def test_invalid_scenario_is_rejected(wrong: dict[str, float]) -> None:
    with pytest.raises(InvalidArgument):
        cell.build(cell.Scenario(**wrong))  # type: ignore[arg-type]


def test_invalid_replay_file_or_stall_option_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "x").write_text('{"rows": []}')
    for path in (tmp_path / "x", tmp_path / "none"):
        with pytest.raises(InvalidArgument, match="not a simulation report"):
            read_scenario(path)
    assert parse_stall("") == (0, 16.0) and parse_stall("50:8") == (50, 8.0) and parse_stall("5") == (5, 16.0)
    with pytest.raises(InvalidArgument, match="NODES:SECONDS"):
        parse_stall("many")


def test_plot_has_both_curves() -> None:
    assert cumulative([]) == [] and cumulative([3.0, 1.0, 2.0])[-1] == (3.0, 1.0)
    picture = svg("<8> nodes", [1.0, 2.0], [(0.0, 1.0), (3.0, 0.0)])
    assert picture.count("<polyline") == 2 and "&lt;8&gt;" in picture
