"""Tests for the fleet benchmark's tables, plots and saved measurements."""

from collections import Counter
from xml.etree import ElementTree

import pytest

from p2pkv.bench.fleet import plot, results
from p2pkv.bench.fleet.aiperf import Record, parse_record
from p2pkv.bench.fleet.changes import DEATH, JOIN, ROLL, Timeline
from p2pkv.bench.fleet.measure import Measurement, Sample, increase, require_cold_start
from p2pkv.bench.fleet.results import ResultDirectory
from p2pkv.bench.fleet.run import parse_engines
from p2pkv.bench.fleet.workloads import Phase, Shape
from p2pkv.errors import ConfigError, InvalidArgument


def run_of(workload, ttft_s, cached, *, first=0, output="a"):
    """Ten requests of 100 tokens, one after the other."""
    records = [Record(first + n, n * ttft_s, (n + 1) * ttft_s, ttft_s, 100, cached, output) for n in range(10)]
    return Sample(workload, records, cpu_s=ttft_s)


def measured(system, *samples):
    return Measurement(system, Shape(), list(samples))


def test_a_row_has_the_medians_of_the_runs():
    runs = [run_of("agentic", *each, first=10 * n) for n, each in enumerate([(0.1, 90), (5.0, 0), (0.2, 75)])]
    [row] = results.fleet_rows([measured("p2pkv", *runs)])
    assert (row.requests, row.requests_per_s, row.ttft_mean_ms, row.computed_share) == (30, 5.0, 200.0, 0.25)


def test_failed_requests_add_no_throughput_and_different_outputs_are_counted():
    other = run_of("agentic", 1.0, 50)
    other.records[3] = Record(3, 3.0, 3.1, None, 0, 0)
    other.records[4] = Record(4, 4.0, 5.0, 1.0, 100, 50, "b")
    _, row = results.fleet_rows([measured("vllm", run_of("agentic", 1.0, 0)), measured("p2pkv", other)])
    assert (row.failed, row.requests_per_s, row.equal_share) == (1, 0.9, 0.8889)


def test_targets_compare_with_the_best_other_system():
    systems = {"vllm": (1.0, 0), "mooncake": (0.2, 90), "p2pkv": (0.125, 80), "p2pkv-router": (0.1, 95)}
    rows = results.fleet_rows(
        [measured(name, run_of("agentic", *each), run_of("long-16", *each, first=10)) for name, each in systems.items()]
    )
    assert {each.id: (each.value, each.ok) for each in results.targets(rows)} == {
        "fleet.failed": (0.0, True),
        "fleet.agentic.computed_over_best": (2.0, False),
        "fleet.agentic.ttft_over_best": (0.5, True),
        "fleet.long-16.computed_over_best": (2.0, False),
        "fleet.long-16.throughput_over_vllm": (8.0, True),
        "fleet.long-16.ttft_over_vllm": (0.125, False),
    }


def test_the_worst_run_is_compared_with_the_same_run_of_the_others():
    systems = {"mooncake": (50, 80, 90), "p2pkv": (60, 80, 70)}
    both = [measured(name, *(run_of("long-16", 1.0, each) for each in runs)) for name, runs in systems.items()]
    [target] = results.run_targets(list(results.run_rows(both)))
    assert (target.id, target.value, target.ok) == ("fleet.long-16.worst_run_over_best", 3.0, False)


def test_a_phase_has_the_causes_counted_until_the_next_one_starts():
    counts = [(0.0, Counter(new=5)), (1.0, Counter(new=9)), (2.0, Counter(new=9, gap=1)), (3.0, Counter(new=99, gap=1))]
    assert increase(counts, 0.9, 2.9) == {"new": 4, "gap": 1}


def test_each_period_counts_the_requests_that_ended_in_it():
    records = [Record(n, at - 0.1, at, 0.1, 100, 10 * n) for n, at in enumerate([5, 15, 25, 35, 45])]
    timeline = Timeline(records, {JOIN: 20.0, DEATH: 40.0}, 10.0)
    assert [(row.period, row.hit_rate) for row in results.change_rows("p2pkv", [timeline])] == [
        ("before", 0.1), (JOIN, 0.2), ("no coordinator", 0.3), (DEATH, 0.4)
    ]  # fmt: skip
    assert len(ElementTree.fromstring(plot.hit_rates({"p2pkv": [timeline]}, ["p2pkv"])).findall("{*}polyline")) == 1


def test_runs_are_added_up_although_their_rolling_restarts_differ_in_length():
    records = [Record(n, at - 0.1, at, 0.1, 100, 10 * n) for n, at in enumerate([45, 55, 65])]
    runs = [Timeline(records, {JOIN: 20.0, ROLL: 40.0, DEATH: 40.0 + each}, 10.0, each) for each in (10.0, 20.0)]
    *_, roll, death = results.change_rows("p2pkv", runs)
    assert (roll.period, roll.runs, roll.seconds, roll.requests) == (ROLL, 2, 30.0, 3)
    assert (death.requests, death.hit_rate) == (2, 0.15)
    assert "for 10 to 20 s" in plot.hit_rates({"p2pkv": runs}, ["p2pkv"])


def test_the_plot_shows_names_as_text_and_marks_a_failed_system():
    failed = Sample("<b>&", [Record(0, 0.0, 1.0, None, 0, 0)], None)
    rows = results.fleet_rows([measured("vllm", run_of("<b>&", 1.0, 0)), measured("p2pkv", failed)])
    texts = [each.text for each in ElementTree.fromstring(plot.bars(rows, "a note")).findall("{*}text")]
    assert {"<b>&", "failed", "1,000", "a note"} <= set(texts)


def test_measurements_are_added_only_for_the_same_workload(tmp_path):
    ResultDirectory(tmp_path, Shape(), add=False).save(first := measured("vllm", run_of("agentic", 1.0, 0)))
    assert ResultDirectory(tmp_path, Shape(), add=True).measurements == [first]
    assert ResultDirectory(tmp_path, Shape(seed=2), add=False).measurements == []
    with pytest.raises(InvalidArgument, match=r"other workloads.*seed=1"):
        ResultDirectory(tmp_path, Shape(seed=2), add=True)
    with pytest.raises(InvalidArgument, match="no measurements"):
        ResultDirectory(tmp_path / "typo", Shape(), add=True)


def test_replaced_measurements_are_kept(tmp_path):
    ResultDirectory(tmp_path, Shape(), add=False).save(measured("baseline"))
    directory = ResultDirectory(tmp_path, Shape(), add=False)
    directory.save(measured("first"))
    directory.save(measured("second"))
    assert "baseline" in (tmp_path / "measurements.previous.json").read_text()


@pytest.mark.parametrize(
    ("usage", "error", "failed"), [(8, None, False), (2, None, True), (None, None, True), (8, {"code": 503}, True)]
)
def test_a_stream_that_breaks_off_is_a_failure(usage, error, failed):
    metrics = {"time_to_first_token": {"value": 5.0}} | ({"usage_completion_tokens": {"value": usage}} if usage else {})
    metadata = {"conversation_id": "0", "request_start_ns": 0, "request_end_ns": 1}
    record, reason = parse_record({"metadata": metadata, "metrics": metrics, "error": error}, 8)
    assert (record.ttft_s is None, bool(reason)) == (failed, failed)


def test_hits_that_no_request_has_computed_are_rejected():
    def check(first_ttft_s, *cached):
        phases = [Phase("", "c", 1, [[1, 2]]), Phase("long", "c", 1, [[1, 2, 3], [1, 2, 4]])]
        records = [Record(n, 0.0, 1.0, 0.1 if n else first_ttft_s, 48, each) for n, each in enumerate(cached)]
        require_cold_start(phases, records, Shape())

    check(0.1, 0, 32, 32)
    check(0.1, 16, 32, 0)  # a later request was served first
    check(None, 0, 32, 32)
    with pytest.raises(ConfigError, match="has not computed"):
        check(0.1, 16, 32, 32)


@pytest.mark.parametrize(
    "text", ["a=http://h:1,http://i:2", " a = h:1/v1, i:2/ ", "a=http://h:1/v1/completions http://i:2/v1/,"]
)
def test_engines_are_accepted_as_people_type_them(text):
    assert parse_engines([text]) == {"a": ["http://h:1", "http://i:2"]}


@pytest.mark.parametrize("text", ["http://h:1", "a=", "../a=h:1", "a=ftp://h", "a=h:port", "a=http://me:secret@h"])
def test_invalid_engines_are_rejected_without_repeating_them(text):
    with pytest.raises(InvalidArgument, match="--engines") as raised:
        parse_engines([text])
    assert "secret" not in str(raised.value)
