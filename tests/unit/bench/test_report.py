"""Tests for benchmark reports: percentiles, ratios, targets, JSON and tables."""

from __future__ import annotations

import io
import json
import math
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pkv.bench import report
from p2pkv.bench.goals import Goal
from p2pkv.bench.report import (
    Target,
    at_least,
    at_most,
    make_report,
    percentile,
    ratio,
    rounded,
    write_tables,
)
from p2pkv_benchmarks.harness.rows import times


@given(st.floats(0, 1e9), st.floats(0, 1e9))
def test_target_verdict_follows_from_printed_value_and_limit(value: float, limit: float) -> None:
    upper, lower = (make("x", value, limit, "ms", "") for make in (at_most, at_least))
    assert upper.value is not None
    assert upper.ok is (upper.value <= limit)
    assert lower.ok is (upper.value >= limit)


@pytest.mark.parametrize("make", [at_most, at_least])
@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_unmeasured_target_fails(make: object, value: float) -> None:
    assert callable(make)
    target = make("x", value, 1.0, "ms", "")
    assert target.value is None
    assert not target.ok


def test_percentile_is_nearest_rank() -> None:
    values = [float(n) for n in range(1000, 0, -1)]
    assert percentile(values, 50) == 500
    assert percentile(values, 99) == 990
    assert percentile(values, 100) == 1000
    assert percentile([7.0], 1) == percentile([7.0], 99) == 7.0
    assert math.isnan(percentile([], 50))


@given(st.lists(st.floats(0, 1e6), min_size=1), st.floats(1, 100))
def test_percentile_covers_enough_values(values: list[float], percent: float) -> None:
    found = percentile(values, percent)
    assert found in values
    assert sum(value <= found for value in values) >= len(values) * percent / 100 - 1e-9


def test_undefined_ratio_is_nan() -> None:
    assert ratio(3.0, 2.0) == 1.5
    assert math.isnan(ratio(None, 2.0))
    assert math.isnan(ratio(3.0, None))
    assert math.isnan(ratio(3.0, 0.0))


def test_values_have_four_significant_digits() -> None:
    assert rounded(1234.56) == 1235
    assert rounded(0.000123456) == 0.0001235
    assert rounded(math.nan) is None


def test_times_are_relative_to_comparisons() -> None:
    row = times(
        [0.002, 0.004, 0.006],
        case="1MiB",
        way="get_into",
        blocks=1,
        block_bytes=1 << 20,
        failed=2,
        limits={"memcpy": [0.001] * 3, "raw_tcp": []},
    )
    assert (row.samples, row.failed, row.p50_us, row.p99_us) == (3, 2, 4000, 6000)
    assert row.gb_s == rounded((1 << 20) / 0.004 / 1e9)
    assert row.over == {"memcpy": 4.0, "raw_tcp": None}


def _report(*claims: Target) -> report.Report:
    row = times([0.001], case="1MiB", way="memcpy", blocks=1, block_bytes=1 << 20)
    return make_report("fetch", [row], claims)


def test_json_field_names() -> None:
    found = json.loads(_report(at_most("a.b", 1.0, 2.0, "x", "of what")).to_json())
    assert set(found) == {"bench", "version", "when", "cpu", "quick", "overrides", "rows", "claims"}
    assert found["claims"][0].items() >= {"id": "a.b", "value": 1.0, "limit": 2.0, "unit": "x", "ok": True}.items()
    assert found["rows"][0]["p50_us"] == 1000


def test_quick_report_is_marked() -> None:
    assert not _report().quick
    quick, out = make_report("fetch", [], [], quick=True), io.StringIO()
    assert json.loads(quick.to_json())["quick"] is True
    write_tables(quick, out)
    assert out.getvalue().startswith("p2pkv bench fetch (quick): ")


def test_report_is_ok_only_if_all_targets_are_met() -> None:
    good, bad = at_most("good", 1, 2, "x", ""), at_most("bad", 3, 2, "x", "")
    assert _report(good).ok
    assert not _report(good, bad).ok


def test_tables_show_missing_values_and_missed_targets() -> None:
    out = io.StringIO()
    write_tables(_report(at_most("bad", math.nan, 2, "x", "of what")), out)
    (line,) = (line for line in out.getvalue().splitlines() if line.startswith("NOT OK"))
    assert line.split() == ["NOT", "OK", "-", "<=", "2", "x", "of", "what"]
    assert "transport" not in out.getvalue()  # empty in every row


def test_host_is_described_by_cpu_model(tmp_path: Path) -> None:
    cpuinfo = tmp_path / "cpuinfo"
    cpuinfo.write_text("processor\t: 0\nmodel name\t: A Processor @ 2 GHz\nmodel name\t: another\n")
    assert report.describe_host(cpuinfo).startswith("A Processor @ 2 GHz, ")
    assert report.describe_host(tmp_path / "none").endswith(" cores")


@pytest.mark.parametrize(
    ("implementer", "part", "model"),
    [("0x41", "0xd4f", "Neoverse V2"), ("0x41", "0x001", "aarch64"), ("0x48", "0xd40", "aarch64")],
)
def test_arm_host_is_described_by_its_part_number(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, implementer: str, part: str, model: str
) -> None:
    monkeypatch.setattr("platform.machine", lambda: "aarch64")
    cpuinfo = tmp_path / "cpuinfo"
    cpuinfo.write_text(f"processor\t: 0\nCPU implementer\t: {implementer}\nCPU part\t: {part}\n")
    assert report.describe_host(cpuinfo).startswith(f"{model}, ")


@pytest.mark.parametrize(
    ("relation", "value", "ok"),
    [(">=", 1.08, True), (">=", 1.079, False), ("<=", 1.12, True), ("<=", 1.121, False), ("<=", math.nan, False)],
)
def test_goal_may_be_missed_by_its_tolerance_and_is_still_shown(relation, value: float, ok: bool) -> None:
    target = Goal(relation, 1.1, "x", tolerance=0.02).check("a.b", value, "a ratio")
    out = io.StringIO()
    write_tables(_report(target), out)
    assert target.ok is ok
    assert "a ratio; the goal is 1.1" in out.getvalue()
