"""scripts/write_benchmarks.py publishes benchmark results and generates the docs' tables."""

from __future__ import annotations

import importlib.util
import re
from pathlib import Path

import pytest

from p2pkv import __version__
from p2pkv.bench.fleet import run as fleet
from p2pkv.bench.fleet.points import Point, Request
from p2pkv.bench.fleet.records import ResultDirectory
from p2pkv.bench.fleet.sizing import Sizing
from p2pkv.bench.fleet.workloads import Shape
from p2pkv.bench.goals import FLEET, Goal
from p2pkv.bench.report import at_most, make_report
from p2pkv.launch.child import ProcessFailed
from p2pkv_benchmarks.fleet.run import PacedFleets
from p2pkv_benchmarks.harness import goals
from p2pkv_benchmarks.harness.baseline import Baseline
from p2pkv_benchmarks.harness.rows import times
from p2pkv_benchmarks.node import run as node
from p2pkv_benchmarks.node.cases import Measured
from tests.benchmarks.hit_reports import hit_report

SCRIPT = Path(__file__).resolve().parents[2] / "scripts" / "write_benchmarks.py"
UNMEASURED = {"fleet.death.p2pkv-router.ttft_mean"}


def load_script():
    spec = importlib.util.spec_from_file_location("write_benchmarks", SCRIPT)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def paced_report(out):
    return fleet.report(out, [], PacedFleets([], None, 1), quick=False)


@pytest.fixture
def script(tmp_path):
    """The script, working on empty directories and one page, page.md."""
    module = load_script()
    for name in "RESULTS", "PUBLISHED", "DOCS":
        (tmp_path / name).mkdir()
        setattr(module, name, tmp_path / name)
    module.PAGES = ["page.md"]
    return module


def publish(script, section, **reports):
    """Run the script on new reports, and return the page that it generates for one section."""
    for name, report in reports.items():
        (script.RESULTS / f"{name}.json").write_text(report.to_json())
    page = script.DOCS / "page.md"
    page.write_text(f"before\n<!-- generated: {section} -->\nstale\n<!-- /generated -->\nafter\n")
    assert script.main() == 0
    return page.read_text()


def report_with_target(name, value, quick=False):
    return make_report(name, [], [Goal("<=", 2, "x", tolerance=0.5).check(f"{name}.target", value, "")], quick=quick)


def test_docs_match_published_results():
    script = load_script()
    reports = script.load(script.PUBLISHED)
    for name in script.PAGES:
        page = (script.DOCS / name).read_text()
        assert script.render(page, reports) == page, "run scripts/write_benchmarks.py"
    assert script.sessions_plot(reports) == (script.DOCS / "sessions.svg").read_text()


def test_published_results_are_from_the_last_release_or_this_version():
    script = load_script()
    last_release = re.search(r"(?m)^## \[([\d.]+)\]", (script.ROOT / "CHANGELOG.md").read_text())[1]
    versions = {report["version"] for report in script.load(script.PUBLISHED).values()}
    assert versions in ({last_release}, {__version__})


@pytest.mark.parametrize(
    ("fields", "cell"),
    [
        ({"verdict": "better", "low": 1.04, "high": 1.4}, "1.21 (1.04-1.40)"),
        ({"verdict": "one run"}, "1.21"),
        ({"verdict": "lower bound"}, "≥1.21"),
        ({"verdict": "upper bound"}, "≤1.21"),
        ({"verdict": "unknown", "ratio": None}, "-"),
    ],
)
def test_capacity_has_its_ratio_to_the_rival_and_not_to_another_version(script, fields, cell):
    own = {"system": "p2pkv", "low": None, "high": None}
    capacity = own | {"capacity_in": "capacity-host", "fleet": "dense, 2 replicas", "relation": "=", "sessions": 45}
    ratio = own | {"scenario": "capacity-host", "over": "mooncake", "ratio": 1.21} | fields
    over_version = ratio | {"over": "p2pkv@1.4.0", "ratio": 0.9}
    assert f"| 45 | {cell} |" in script.capacity_table({"dense": {"rows": [capacity, ratio, over_version]}})


def test_results_without_a_new_file_stay_published(script):
    publish(script, "targets", hit=report_with_target("hit", 4.0), index=report_with_target("index", 3.0))
    (script.RESULTS / "index.json").unlink()
    page = publish(script, "targets", hit=report_with_target("hit", 1.5))
    assert "| `hit.target` | 1.5 | ≤2.5 (2) | met |" in page
    assert "| `index.target` | 3 | ≤2.5 (2) | **missed** |" in page
    assert "stale" not in page


def test_targets_section_shows_a_goal_missed_within_its_tolerance_and_a_failed_check(script):
    target = Goal(">=", 1.1, "x", tolerance=0.02).check("sim.close", 1.09, "")
    checks = [at_most("sim.wrong", 1, 0, "blocks", ""), at_most("sim.hung", 0, 0, "calls", "")]
    page = publish(script, "targets", sim=make_report("sim", [], [target, *checks]))
    assert "| `sim.close` | 1.09 | ≥1.08 (1.1) | within tolerance |" in page
    assert "1 of 2 checks of correctness and validity pass. **Failed:** `sim.wrong`." in page


def test_published_targets_are_exactly_the_current_goals():
    script = load_script()
    claims = [claim for report in script.load(script.PUBLISHED).values() for claim in report["claims"]]
    published = {(claim["relation"], claim["goal"], claim["limit"]) for claim in claims if claim["goal"] is not None}
    single = [value for value in vars(goals).values() if isinstance(value, Goal)]
    single += [goals.NODE_HYBRID[claim["id"]] for claim in claims if claim["id"] in goals.NODE_HYBRID]
    measured_fleet = [goal for name, goal in {**goals.CAPACITY, **FLEET}.items() if name not in UNMEASURED]
    current = [goal.check("", 0, "") for goal in (*measured_fleet, *goals.NODE.values(), *single)]
    assert published == {(target.relation, target.goal, target.limit) for target in current}


def test_losses_to_baselines_are_bold(script):
    seconds = {"get_into": [0.002], "raw_tcp": [0.0005], "mooncake": [0.001], "peercache": [0.004]}
    case = {"case": "1MiB", "transport": "tcp", "link": "", "blocks": 1, "block_bytes": 1 << 20}
    rows = [
        times(taken, way=way, limits=seconds if way == "get_into" else {}, **case) for way, taken in seconds.items()
    ]
    page = publish(script, "rivals", rivals=make_report("fetch", rows, []))
    assert "| TCP | 1MiB | 2 | - | raw TCP **4.00**; Mooncake Store **2.00**; PeerCache 0.50 |" in page


def test_node_section_survives_a_failed_case(script, monkeypatch):
    def measure(case, library, storage, quick, clock, baseline):
        if case.source == "disk":
            raise ProcessFailed("the disk is full")
        return Measured(gb_s=[5.0 if baseline else 8.0 if clock == "real" else 10.0], from_source=1)

    monkeypatch.setattr(node, "_measure", measure)
    report = node.run(["peer", "disk", "peer-disk", "window"], baseline=Baseline(Path(), "1.4.0"))
    page = publish(script, "node", node=report)
    assert "| 1 | 10 | 8 | 5 | 48 (network) |" in page
    assert "| Eight local drives | 1 | **failed** |" in page
    assert "| 1 | 10 | 8 | 5 | 11.5 (network) |" in page
    assert "| Local memory | 98.3 | 157 | 14.3 |" in page
    claims = script.load(script.PUBLISHED)["node"]["claims"]
    assert [each["value"] for each in claims if each["id"] == "node.failed_cases"] == [1]


def test_quick_runs_are_rejected(script, capsys):
    (script.RESULTS / "hit.json").write_text(report_with_target("hit", 1.0).to_json())
    (script.RESULTS / "faults.json").write_text(report_with_target("faults", 1.0, quick=True).to_json())
    assert script.main() == 1
    assert "quick runs are not published: faults.json" in capsys.readouterr().err
    assert list(script.PUBLISHED.iterdir()) == []


def test_hit_section_has_the_added_times(script):
    page = publish(script, "hit", hit=hit_report())
    assert "| 4,096 | peer's host memory, 391 Mb/s | 30 | +25 (+5) | +40 (+20) | 20 |" in page
    assert page.startswith("before") and page.endswith("after\n")


def test_run_on_busy_cpus_is_rejected(script, capsys):
    (script.RESULTS / "hit.json").write_text(hit_report(cpu_busy=0.8).to_json())
    assert script.main() == 1
    assert "invalid runs are not published: hit.json" in capsys.readouterr().err


def test_overrides_are_listed_until_the_run_is_replaced(script):
    old = make_report("faults", [], [], overrides={"agents": {"store.eviction": "reuse"}})
    assert "`store.eviction=reuse` (agents)" in publish(script, "faults", faults=old)
    assert "reuse" not in publish(script, "faults", faults=make_report("faults", [], []))


def capacity_report(directory):
    out = ResultDirectory(directory, Shape(), add=False, sizing=Sizing(20_000, 288_000, 3, 2.0, 20.0, 30.0))
    request = Request(1.0, 0.5, 1.0, prompt_tokens=700, cached_tokens=320, old_tokens=640, output_tokens=90)
    usual = {
        "system": "p2pkv",
        "run": 1,
        "sessions": 60,
        "window_s": 30.0,
        "cycle_s": 6.0,
        "fill": 2.0,
        "cpu_busy": 0.3,
    }
    for scenario in ("capacity-ssd", "slow-link"):
        point = Point(scenario=scenario, requests=[request], block_tokens=64, **usual)
        out.save_sweep(point.sweep, [point])
    return paced_report(out)


def test_counts_are_published_by_fleet_with_each_caches_best_policy(script):
    out = ResultDirectory(script.RESULTS / "out", Shape(), add=False, sizing=Sizing(20_000, 96_000, 1, 2.0, 20.0, None))
    usual = {"scenario": "counts", "run": 1, "sessions": 9, "window_s": 30.0, "cycle_s": 6.0, "fill": 1.25}
    for system, cached_tokens in {"mooncake": 0, "mooncake+sticky": 320, "p2pkv-router": 576}.items():
        request = Request(
            1.0, 0.5, 1.0, prompt_tokens=700, cached_tokens=cached_tokens, old_tokens=640, output_tokens=9
        )
        point = Point(system=system, requests=[request], block_tokens=64, is_scheduled=True, **usual)
        out.save_sweep(point.sweep, [point])
    page = publish(script, "counts", **{"counts.one": paced_report(out)})
    assert "| dense, 1 replica | - | 50.0 | 10.0 |" in page


def test_capacity_is_published_apart_from_the_fixed_loads(script):
    report = capacity_report(script.RESULTS / "capacity.dense")
    reports = {"capacity.dense": report, "capacity.points": report}
    assert "| `capacity-ssd`, dense | `p2pkv` | ≥60 |  | 1 | 0.5 | 50 | - |" in publish(script, "capacity", **reports)
    assert "| `slow-link` | `p2pkv` | 60 | 0.5 | 1 | 0.5 | 50 | 0 |" in publish(script, "single-points")
    assert list(script.load(script.PUBLISHED)) == list(reports)
    assert (script.DOCS / "capacity.svg").exists()


@pytest.mark.parametrize("name", ["fleet", "capacity.dense"])
def test_a_fleet_run_without_its_rows_or_its_plot_is_rejected(script, name):
    report = capacity_report(script.RESULTS / "fleet")
    (script.RESULTS / "fleet" / "fleet.svg").write_text("of an earlier run")
    (script.RESULTS / f"{name}.json").write_text(report.to_json())
    assert script.main() == 1
    assert list(script.PUBLISHED.iterdir()) == []
