"""The capacity scenarios' objective, search and targets."""

import dataclasses
from unittest import mock

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from p2pkv.bench.fleet import selection
from p2pkv.bench.fleet.capacity import profile, results, run, targets
from p2pkv.bench.fleet.capacity.regimes import ON_ENGINES
from p2pkv.bench.fleet.layouts import Kind
from p2pkv.bench.fleet.points import Census, Follows, Point, Request
from p2pkv.bench.fleet.records import ResultDirectory
from p2pkv.bench.fleet.sizing import Sizing
from p2pkv.bench.fleet.workloads import Shape
from p2pkv.cli.app import command
from p2pkv.errors import InvalidArgument, Unavailable
from p2pkv_benchmarks.fleet import counts, deployment, regimes, schedule, sweeps, systems
from p2pkv_benchmarks.fleet import targets as paced_targets

SIZING = Sizing(prompt_tokens=20_000, host_tokens=512_000, gpus=4, ttft_s=2.0, decode_per_s=20.0, window_s=30.0)
FAST = Request(
    1.0, wait_s=0.5, decode_s=1.0, prompt_tokens=7_000, cached_tokens=6_400, old_tokens=6_450, output_tokens=60
)


def point(requests, system="p2pkv", sessions=100, **fields):
    usual = {"scenario": "capacity-ssd", "run": 1, "window_s": 30.0, "cycle_s": 6.0, "fill": 2.0, "block_tokens": 64}
    return Point(system=system, sessions=sessions, requests=requests, **(usual | fields))


def sweep(system, late_percents, **fields):
    points = []
    for sessions, late in late_percents.items():
        points.append(point([replace(FAST, wait_s=3.0)] * late + [FAST] * (100 - late), system, sessions, **fields))
    return points


def save(out, points):
    out.save_sweep(points[0].sweep, points)


def ratios(points):
    return [row.ratio for row in targets.ratio_rows(points, SIZING)]


def all_targets(points, sizing=SIZING):
    searches = [each for each in points if each.scenario not in regimes.SINGLE_POINTS]
    return [*targets.targets(searches, sizing), *paced_targets.targets(points, sizing)]


def claims(points):
    return {target.id.split(".", 2)[2]: target for target in all_targets(points)}


@pytest.mark.parametrize(
    ("count", "change", "met"),
    [
        (10, {"wait_s": 3.0}, True),
        (11, {"wait_s": 3.0}, False),
        (11, {"decode_s": 4.0}, False),
        (2, {"decode_s": None}, False),
        (2, {"wait_s": 31.0}, False),
    ],
)
def test_late_slow_failed_and_starved_requests_count_against_the_objective(count, change, met):
    requests = [replace(FAST, **change)] * count + [FAST] * (100 - count)
    assert point(requests).meets_objective(SIZING) == met


def test_only_old_tokens_and_the_windows_outputs_count():
    first_turn = replace(FAST, old_tokens=0, cached_tokens=0)
    half_outside = replace(FAST, sent_at=29.0, cached_tokens=3_200)
    measured = point([FAST, first_turn, half_outside])
    assert measured.recomputed_percent == 25
    assert measured.tokens_per_s == 150 / 30


def test_recomputed_tokens_are_attributed_to_the_parts_of_a_prompt():
    answered = replace(FAST, old_tokens=6_400, answer_tokens=200)
    requests = [
        replace(answered, cached_tokens=6_592),
        replace(answered, cached_tokens=6_336),  # a hybrid model resumes before the previous prompt's last token
        replace(answered, cached_tokens=6_272),
        replace(FAST, follows=Follows.EDITS, old_tokens=700, cached_tokens=512),
        replace(FAST, follows=Follows.STARTS_SESSION, old_tokens=330, cached_tokens=0),
        replace(FAST, decode_s=None, cached_tokens=0),
    ]
    expected = {"answer": 2 * 256, "history": 64, "before_edit": 128, "system_prompt": 320}
    assert point(requests).recomputed_tokens == expected


def test_a_claim_needs_valid_bounds_on_the_right_side():
    own = sweep("p2pkv", {100: 5, 120: 20})
    assert ratios(own + sweep("offload", {50: 5, 60: 20})) == [pytest.approx(2, rel=0.01)]
    assert ratios(sweep("p2pkv", {100: 5}) + sweep("offload", {50: 5})) == [None]
    assert ratios(own + sweep("offload", {50: 5, 60: 20}, cpu_busy=0.9)) == [None]
    assert ratios(own + sweep("offload", {50: 5, 60: 20}, run=2)) == [None]
    assert claims(own + sweep("p2pkv.again", {100: 7, 120: 20}))["p2pkv.repeat"].ok
    assert not claims(own + sweep("p2pkv.again", {120: 5, 144: 20}))["p2pkv.repeat"].ok


def test_a_failed_request_with_ssds_fails_the_check():
    assert claims([point([FAST], is_first=True)])["p2pkv.failed"].ok
    assert not claims([point([FAST, replace(FAST, decode_s=None)], is_first=True)])["p2pkv.failed"].ok


@pytest.mark.parametrize(("resume", "cpu_busy", "expected"), [(True, 0.5, 60), (True, 0.9, 50), (False, 0.5, 50)])
def test_a_resumed_sweep_keeps_its_valid_points(tmp_path, resume, cpu_busy, expected):
    save(ResultDirectory(tmp_path, Shape(), add=False, sizing=SIZING), sweep("p2pkv", {50: 1}, cpu_busy=cpu_busy))
    out = ResultDirectory(tmp_path, Shape(), add=True, sizing=SIZING)
    options = run.Options(Shape(), SIZING, profile.AGENTIC, sessions=[50, 60], resume=resume)
    (left,) = run.plan([regimes.SSD], ["p2pkv"], options, out)
    assert left.next_sessions() == expected


def test_resuming_with_more_runs_measures_only_those(tmp_path):
    save(ResultDirectory(tmp_path, Shape(runs=1), add=False, sizing=SIZING), sweep("p2pkv", {50: 1}))
    out = ResultDirectory(tmp_path, Shape(runs=2), add=False, resume=True, sizing=SIZING)
    options = run.Options(Shape(runs=2), SIZING, profile.AGENTIC, runs=2, sessions=[50], resume=True)
    assert [left.key for left in run.plan([regimes.SSD], ["p2pkv"], options, out)] == [("capacity-ssd", "p2pkv", 2)]


@pytest.mark.parametrize(("hosts", "rivals"), [(1, list(regimes.SSD_RIVALS)), (2, ["mooncake"])])
def test_the_default_rivals_with_ssds_can_run_on_the_fleet(tmp_path, hosts, rivals):
    sizing = dataclasses.replace(SIZING, hosts_per_replica=hosts)
    out = ResultDirectory(tmp_path, Shape(), add=False, sizing=sizing)
    planned = run.plan([regimes.SSD], [], run.Options(Shape(), sizing, profile.AGENTIC), out)
    assert [each.system for each in planned] == ["p2pkv-router", "p2pkv", *rivals]


def test_each_point_of_the_counts_keeps_its_logs(tmp_path, monkeypatch):
    start = mock.Mock(side_effect=Unavailable("no fleet"))
    monkeypatch.setattr(deployment, "start", start)
    out = ResultDirectory(tmp_path, Shape(), add=False, sizing=SIZING)
    options = run.Options(Shape(), SIZING, profile.AGENTIC, sessions=[50, 60])
    measured = run.Sweep(regimes.COUNTS, "p2pkv", 1, options, out)
    for sessions in options.sessions:
        with pytest.raises(Unavailable):
            next(sweeps.measure(measured, None))
        measured.record(point([FAST], sessions=sessions, scenario="counts"))
    first_logs, second_logs = (call.args[-1] for call in start.call_args_list)
    assert first_logs != second_logs


def test_scenarios_outside_the_default_set_run_by_name():
    def names(*given, paced=True):
        available = regimes.PACED if paced else [ON_ENGINES]
        chosen = selection.select(given, Shape(), available, paced=paced, changes=True, quick=False)
        return [scenario.name for scenario in (*chosen.scenarios, *chosen.regimes)]

    assert names() == ["steady", "busy", "fan-out", "death", "restarts", *names("capacity")]
    assert names("tight-memory", "capacity-ssd", "counts") == ["tight-memory", "capacity-ssd", "counts"]
    assert "counts" not in names()
    assert names(paced=False) == ["steady", "busy", "fan-out"]
    assert all(systems.parse(name).name == name for regime in regimes.PACED for name in regime.systems)


def test_sizes_for_the_fixed_loads_start_no_sweep():
    small = Shape(cache_tokens=400_000, prompt_tokens=8_000)
    assert not selection.select([], small, regimes.PACED, paced=True, changes=True, quick=False).regimes


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("--layout state --scenario steady", "work only in the capacity and counts"),
        ("--replicas 1 --scenario busy", "work only in the capacity and counts"),
        ("--layout Window --engines a=localhost:1", "describe simulated GPUs"),
    ],
)
def test_other_models_and_fleets_are_rejected_where_they_would_be_ignored(tmp_path, line, message):
    result = CliRunner().invoke(command(), ["bench", "fleet", *line.split(), "--out", str(tmp_path)])
    assert message in f"{result.stderr} {result.exception}"


def test_resuming_drops_an_invalid_point_beyond_the_bracket(tmp_path):
    out = ResultDirectory(tmp_path, Shape(), add=False, sizing=SIZING)
    options = run.Options(Shape(), SIZING, profile.AGENTIC, resume=True)
    first = run.Sweep(regimes.SSD, "p2pkv", 1, options, out).next_sessions()
    valid = sweep("p2pkv", {first: 5, first + 10: 20})
    save(out, valid + sweep("p2pkv", {2 * first: 90}, cpu_busy=0.9))
    assert run.plan([regimes.SSD], ["p2pkv"], options, out) == []
    assert ResultDirectory(tmp_path, Shape(), add=True).points == valid


def test_an_outage_fails_the_check_and_is_measured_again(tmp_path):
    points = [point([FAST], "a", 8), point([FAST, replace(FAST, decode_s=None)], "a", 16)]
    assert not results.capacity_rows(points, SIZING)[0].valid
    assert not claims(points)["a.met"].ok
    out = ResultDirectory(tmp_path, Shape(), add=False, sizing=SIZING)
    save(out, points)
    options = run.Options(Shape(), SIZING, profile.AGENTIC, sessions=[8, 16], resume=True)
    assert run.Sweep(regimes.SSD, "a", 1, options, out).next_sessions() == 16


def test_the_check_needs_a_point_that_meets_the_objective():
    assert claims(sweep("a", {8: 1, 16: 40}))["a.met"].ok
    assert not claims(sweep("a", {8: 40}))["a.met"].ok
    assert "offload.met" not in claims(sweep("offload", {8: 40}, cpu_busy=0.1))


def test_a_p90_of_few_requests_has_a_warning():
    (warning,) = results.warnings([point([FAST] * 5), point([FAST] * 50)])
    assert "there were 5." in warning


@pytest.mark.parametrize(
    ("change", "cpu_busy", "named"),
    [
        ({"gpus": 1, "host_tokens": 1}, None, {"--gpus"}),
        ({"gpus": 1, "host_tokens": 1}, 0.1, {"--replicas"}),
        ({"layout": Kind.STATE, "hosts_per_replica": 2}, 0.1, {"--layout", "--hosts-per-replica"}),
        ({"layout": Kind.STATE, "host_tokens": 1}, 0.1, {"--layout"}),
        ({"host_tokens": 1, "decode_per_s": 1}, None, {"--cache-tokens", "--decode-speed"}),
    ],
)
def test_a_refusal_to_resume_names_the_changed_flags(tmp_path, change, cpu_busy, named):
    save(ResultDirectory(tmp_path, Shape(), add=False, sizing=SIZING), [point([FAST], cpu_busy=cpu_busy)])
    with pytest.raises(InvalidArgument) as raised:
        ResultDirectory(tmp_path, Shape(), add=False, resume=True, sizing=dataclasses.replace(SIZING, **change))
    assert set(raised.value.context) == named


@pytest.mark.parametrize(
    ("scenario", "unused"),
    [("capacity", ["--concurrency", "--output-tokens"]), ("steady", ["--decode-speed"]), ("steady,capacity", [])],
)
def test_flags_without_an_effect_have_a_warning(tmp_path, scenario, unused):
    # With nothing to add to, the command ends before it starts a fleet.
    line = f"bench fleet --scenario {scenario} --concurrency 2 --output-tokens 40 --decode-speed 5 --add"
    result = CliRunner().invoke(command(), [*line.split(), "--out", str(tmp_path)])
    assert [warning.split()[1] for warning in result.stderr.splitlines()] == unused


def host_sweep(system, capacity, *, run=1, overload_tokens=None):
    fields = {"scenario": "capacity-host", "run": run}
    points = sweep(system, {capacity - 2: 7, capacity + 2: 14}, **fields)
    if overload_tokens:
        requests = [replace(FAST, wait_s=9.0, output_tokens=overload_tokens)] * 100
        points.append(point(requests, system, 2 * capacity, is_overload=True, **fields))
    return points


def host_runs(system, *capacities):
    return [each for run, sessions in enumerate(capacities, 1) for each in host_sweep(system, sessions, run=run)]


def test_a_ratio_is_of_the_same_seeds_and_of_the_best_rival():
    own = host_runs("p2pkv-router", 50, 55, 45, 90)
    points = own + host_runs("mooncake", 40, 44, 36) + host_runs("offload", 30, 33, 27)
    over_rival, over_baseline, _ = targets.ratio_rows(points + host_runs("p2pkv-router@1.3.0", 60, 66, 54), SIZING)
    assert (over_rival.over, over_rival.verdict) == ("mooncake", "better")
    # The seeds differ by 10 %, but both systems share that difference.
    assert 1.2 < over_rival.low < over_rival.ratio < over_rival.high < 1.3
    assert (over_baseline.over, over_baseline.verdict) == ("p2pkv-router@1.3.0", "worse")
    sessions = claims(points)["p2pkv-router.sessions"]
    assert (sessions.value, sessions.goal) == (over_rival.ratio, 1.3)


def test_a_ratio_whose_interval_includes_one_is_level():
    (row,) = targets.ratio_rows(host_runs("p2pkv", 44, 40, 45) + host_runs("mooncake", 40, 43, 41), SIZING)
    assert row.low < 1 < row.ratio
    assert row.verdict == "level"


def test_a_capacity_of_several_runs_has_an_interval():
    (several,) = results.capacity_rows(host_runs("p2pkv", 44, 40, 45), SIZING)
    assert several.low < several.sessions < several.high
    (single,) = results.capacity_rows(host_runs("p2pkv", 44), SIZING)
    assert (single.relation, single.low, single.high) == ("=", None, None)


@pytest.mark.parametrize("rival_sessions", [20, 100])
def test_a_rival_that_met_all_its_points_gives_an_upper_bound_which_meets_no_goal(rival_sessions):
    unbounded = sweep("offload", {rival_sessions: 1}, scenario="capacity-host")
    points = host_runs("p2pkv-router", 50) + host_runs("mooncake", 30) + unbounded
    (row,) = targets.ratio_rows(points, SIZING)
    assert (row.over, row.verdict) == ("offload", "upper bound")
    assert row.ratio == pytest.approx(50 / rival_sessions, rel=0.01)
    assert not claims(points)["p2pkv-router.sessions"].ok


def test_a_weak_rival_without_a_capacity_hides_no_loss():
    unbounded = [each for run in (1, 2) for each in sweep("offload", {20: 1}, scenario="capacity-host", run=run)]
    (row,) = targets.ratio_rows(host_runs("p2pkv", 40, 44) + host_runs("mooncake", 50, 55) + unbounded, SIZING)
    assert (row.over, row.verdict) == ("mooncake", "upper bound")
    assert row.ratio == pytest.approx(0.8, rel=0.01)


def test_engines_that_refuse_an_overload_have_a_capacity():
    refused = replace(FAST, decode_s=None, is_refused=True)
    points = [point([FAST] * 100, "a", 11), point([FAST] * 90 + [refused] * 10, "a", 14)]
    (row,) = results.capacity_rows(points, SIZING)
    assert (row.valid, row.relation) == (True, "=")
    assert 11 <= row.sessions < 14


def test_counts_of_a_fleet_that_fell_behind_or_of_few_requests_are_not_trusted():
    fields = {"scenario": "counts", "is_scheduled": True, "cpu_busy": 0.5}
    behind = point([FAST] * 200 + [replace(FAST, decode_s=None)] * 9, "a", **fields)
    few = point([FAST] * 60, "b", **fields)
    assert [row.recomputed_percent for row in counts.rows([behind, few], SIZING)] == [None, 0]
    fell_behind, too_few = results.warnings([behind, few])
    assert "9 requests did not finish" in fell_behind
    assert "there were 60" in too_few


def test_the_goals_are_those_of_the_default_fleet():
    points = host_runs("p2pkv-router", 50) + host_runs("mooncake", 50)
    assert not claims(points)["p2pkv-router.sessions"].ok
    assert all(target.ok for target in all_targets(points, dataclasses.replace(SIZING, gpus=1)))


def test_an_overload_is_compared_with_the_peak_and_with_every_rival():
    points = host_sweep("p2pkv-router", 50, overload_tokens=45)
    assert "p2pkv-router.overload" not in claims(points + host_sweep("offload", 40, overload_tokens=10))
    points += host_sweep("offload+admission", 40, overload_tokens=30)
    assert claims(points)["p2pkv-router.overload_share"].value == 0.75
    assert claims(points)["p2pkv-router.overload"].value == 1.5
    assert not claims(points + host_sweep("mooncake", 40))["p2pkv-router.overload"].ok
    assert "p2pkv-router.overload_share" not in claims(host_sweep("p2pkv-router", 50))


def test_only_the_first_run_overloads_and_later_ones_surround_its_capacity(tmp_path):
    out = ResultDirectory(tmp_path, Shape(), add=False, sizing=SIZING)
    options = run.Options(Shape(), SIZING, profile.AGENTIC, runs=2, resume=True)
    host = [regime for regime in regimes.PACED if regime.overloads]

    def next_points():
        return [left.next_sessions() for left in run.plan(host, ["p2pkv"], options, out)]

    save(out, host_sweep("p2pkv", 100))
    assert next_points() == [200, 95]
    save(out, host_sweep("p2pkv", 100, overload_tokens=60))
    assert next_points() == [95]
    save(out, sweep("p2pkv", {95: 80}, scenario="capacity-host", run=2))
    assert next_points() == [105]
    save(out, sweep("p2pkv", {95: 80, 105: 90}, scenario="capacity-host", run=2))
    assert next_points() == []


def test_a_search_outlasts_the_longest_pause_and_counts_take_under_five_minutes():
    sizing = dataclasses.replace(SIZING, window_s=None)
    assert regimes.SSD.timing(sizing, is_new_fleet=True).window_s > max(profile.AGENTIC.pause_s) * sizing.scale
    timing = regimes.COUNTS.timing(sizing, is_new_fleet=True)
    assert timing.settle_s + timing.window_s + timing.drain_s <= 240


@pytest.mark.parametrize(("window_s", "settle_s"), [(None, 15), (30, 15), (60, 15), (240, 30), (2, 1)])
def test_a_shorter_window_leaves_the_misses_time_to_settle(window_s, settle_s):
    sizing = dataclasses.replace(SIZING, window_s=window_s)
    assert ON_ENGINES.timing(sizing, is_new_fleet=False).settle_s == pytest.approx(settle_s)


@pytest.mark.parametrize(("decode_s", "sweeps_left"), [(1.0, 0), (None, 1)])
def test_resuming_repeats_counts_that_did_not_keep_up_with_the_schedule(tmp_path, decode_s, sweeps_left):
    out = ResultDirectory(tmp_path, Shape(), add=False, sizing=SIZING)
    requests = [FAST, replace(FAST, decode_s=decode_s)]
    save(out, [point(requests, scenario="counts", is_scheduled=True, cpu_busy=1.0)])
    options = run.Options(Shape(), SIZING, profile.AGENTIC, sessions=[100], resume=True)
    assert len(run.plan([regimes.COUNTS], ["p2pkv"], options, out)) == sweeps_left


@pytest.mark.parametrize(
    ("busy_shares", "fleets"), [([0.3], 2), ([0.1], 3), ([0.4], 1), ([0.3, 0.7], 2), ([0.3, 0.8], 1)]
)
def test_fleets_share_the_machine_while_its_cpus_allow(busy_shares, fleets):
    concurrency = schedule.Concurrency(fleets_max=3)
    assert concurrency() == 1
    for share in busy_shares:
        concurrency.observe(point([FAST], cpu_busy=share))
    assert concurrency() == fleets


def test_a_point_on_busy_cpus_is_measured_again(tmp_path):
    out = ResultDirectory(tmp_path, Shape(), add=False, sizing=SIZING)
    measured = run.Sweep(regimes.SSD, "p2pkv", 1, run.Options(Shape(), SIZING, profile.AGENTIC, sessions=[50, 60]), out)
    for each in sweep("p2pkv", {50: 1}, cpu_busy=0.9) + sweep("p2pkv", {60: 1}, cpu_busy=0.5):
        measured.record(each)
    assert measured.next_sessions() is None
    assert measured.discard_invalid_points()
    assert measured.next_sessions() == 50


def test_counts_pool_their_runs_and_tolerate_busy_cpus():
    fields = {"scenario": "counts", "is_scheduled": True, "cpu_busy": 1.0}
    missed = replace(FAST, cached_tokens=0)
    points = [
        point([FAST] * 3, run=1, census=Census({"host": {"needed": 0.5, "ended": 0.5}}, 1.0), **fields),
        point(
            [missed],
            run=2,
            census=Census({"host": {"needed": 1.0, "ended": 0.0}}, 1.2),
            causes={"evicted": 6_400},
            **fields,
        ),
    ]
    row, tier = counts.rows(points, SIZING)
    assert (row.recomputed_percent, row.by_part, row.by_cause) == (25, {"history": 25}, {"evicted": 25})
    assert (row.usable, tier.percent) == (1.1, {"needed": 75, "ended": 25})
    assert all(map(results.is_conclusive, points))
    assert not all_targets(points)


def test_replicated_heads_are_refused_on_several_hosts():
    with pytest.raises(InvalidArgument, match="--hosts-per-replica"):
        dataclasses.replace(SIZING, layout=Kind.REPLICATED, hosts_per_replica=2)
