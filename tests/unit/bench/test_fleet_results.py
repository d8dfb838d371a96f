"""The fleet benchmark's figures, verdicts and output directory."""

from xml.etree import ElementTree

import pytest

from p2pkv.bench.fleet import plot, results
from p2pkv.bench.fleet.endpoints import require_cold_start
from p2pkv.bench.fleet.records import Record, ResultDirectory, Sample
from p2pkv.bench.fleet.workloads import Shape
from p2pkv.errors import ConfigError, InvalidArgument
from p2pkv_benchmarks.fleet.results import baseline_rows, slow_rows


def record(ttft_s, *, user=0, ended_at=2.0, cached=900, output="a"):
    return Record(user, 0.0, ended_at, ttft_s, 1_000, cached, 100, output)


def runs(system, *ttfts_s, busy=0.5, requests="r"):
    return [Sample(system, "steady", n, f"{requests}{n}", [record(s)], cpu_busy=busy) for n, s in enumerate(ttfts_s)]


@pytest.mark.parametrize(
    ("own", "verdict"),
    [
        (runs("a", 0.5, 1.1, 1.9), "better"),  # although the runs differ more than the systems do
        (runs("a", 1.2, 2.5, 4.9), "worse"),
        (runs("a", 0.9, 2.1, 3.8), "level"),
        (runs("a", 1.0, 2.0, 4.0), "level"),
        (runs("a", 0.5), "one run"),
        (runs("a", 0.5, 1.0, 2.0, busy=0.76), "invalid"),
        (runs("a", 0.5, 1.0, 2.0, requests="other"), "different requests"),
        (runs("a", 0.5, None, 2.0), "no request served"),
    ],
)
def test_verdicts(own, verdict):
    assert results.compare(own, runs("b", 1.0, 2.0, 4.0), "ttft_mean").verdict == verdict


def test_each_system_is_compared_with_the_best_of_its_rivals():
    ttfts = {"offload": 4, "offload+hash": 3, "mooncake": 2, "offload+router": 1, "p2pkv": 3, "p2pkv-router": 1.5}
    table = results.tabulate([runs(*each)[0] for each in (ttfts | {"p2pkv-router.again": 1}).items()], [])
    ratios = list(results.ratio_rows(table))
    over = [row.over for row in ratios if row.figure == "ttft_mean"]
    assert over == ["mooncake", "offload+hash", "mooncake", "p2pkv-router"]
    found = {target.id: target.value for target in results.targets(results.fleet_rows(table), ratios) if target.goal}
    assert found == {"fleet.steady.p2pkv-router.ttft_mean": 0.75}


@pytest.mark.parametrize(("ttft_s", "busy", "ok"), [(1.03, 0.5, True), (1.1, 0.5, False), (0.5, 0.9, False)])
def test_steady_traffic_must_be_level_with_the_best_rival_in_valid_runs(ttft_s, busy, ok):
    table = results.tabulate(runs("p2pkv-router", ttft_s, busy=busy) + runs("mooncake", 1.0), [])
    *_, target = results.targets(results.fleet_rows(table), list(results.ratio_rows(table)))
    assert (target.id, target.ok) == ("fleet.steady.p2pkv-router.ttft_mean", ok)


def test_failed_requests_add_no_throughput_and_different_outputs_are_counted():
    records = [record(None), record(1.0), record(3.0, user=1, ended_at=6.0, output="b")]
    samples = [Sample("a", "s", 1, "r", [record(1.0)] * 3), Sample("b", "s", 1, "r", records)]
    row = results.fleet_rows(results.tabulate(samples, []))[1]
    assert (row.failed, row.requests_per_s, row.ttft_mean_ms, row.equal_share) == (1, 0.5, 2_000, 0.5)


def test_the_slowest_requests_are_explained():
    sample = Sample("a", "s", 1, "r", [*[record(0.1)] * 9, record(1.0, cached=0)], cpu_busy=0.1)
    [row] = slow_rows(results.tabulate([sample], []))
    assert (row.new_ms, row.recomputed_ms, row.waiting_ms) == (27, 89, 884)


def test_the_plot_shows_names_as_text_and_marks_a_failed_system():
    svg = plot.bars(results.fleet_rows(results.tabulate(runs("<a>", None), [])), "")
    assert {"<a>", "failed"} <= set(ElementTree.fromstring(svg).itertext())


def test_measurements_are_added_only_for_the_same_workload_and_replaced_ones_are_kept(tmp_path):
    ResultDirectory(tmp_path, Shape(), add=False).save(runs("a", 1.0) + runs("b", 1.0))
    (added := ResultDirectory(tmp_path, Shape(), add=True)).save(runs("b", 2.0))
    assert added.samples == runs("a", 1.0) + runs("b", 2.0)
    assert (tmp_path / "measurements.previous.json").exists()
    with pytest.raises(InvalidArgument, match="seed=1"):
        ResultDirectory(tmp_path, Shape(seed=2), add=True)
    before = (tmp_path / "measurements.json").read_bytes()
    ResultDirectory(tmp_path, Shape(), add=False).save(runs("c", 1.0))
    assert (tmp_path / "measurements.previous.json").read_bytes() == before


def test_hits_that_no_request_has_computed_are_rejected():
    require_cold_start([record(1.0)])
    with pytest.raises(ConfigError, match="has not computed"):
        require_cold_start([record(1.0, cached=990)])


@pytest.mark.parametrize(("ttfts_s", "verdict"), [((0.9, 1.1, 1.1), "level"), ((1.2, 1.21, 1.22), "worse")])
def test_a_version_is_compared_with_its_baseline(ttfts_s, verdict):
    table = results.tabulate([*runs("p2pkv", *ttfts_s), *runs("p2pkv@1.3.0", 1.0, 1.0, 1.0)], [])
    (row,) = (row for row in baseline_rows(table) if row.figure == "ttft_mean")
    assert row.verdict == verdict
