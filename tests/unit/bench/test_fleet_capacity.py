"""The capacity scenarios' users, objective, search and targets."""

import dataclasses
import itertools
import json
import math
from statistics import fmean

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from p2pkv.bench.fleet import selection, systems
from p2pkv.bench.fleet.capacity import profile, regimes, results, run, search, targets
from p2pkv.bench.fleet.capacity.users import Population
from p2pkv.bench.fleet.points import Point, Request
from p2pkv.bench.fleet.records import ResultDirectory
from p2pkv.bench.fleet.sizing import Sizing
from p2pkv.bench.fleet.workloads import Shape
from p2pkv.cli.app import command
from p2pkv.errors import InvalidArgument

SIZING = Sizing(prompt_tokens=20_000, host_tokens=512_000, gpus=4, ttft_s=2.0, decode_per_s=20.0, window_s=30.0)
FAST = Request(
    1.0, wait_s=0.5, decode_s=1.0, prompt_tokens=7_000, cached_tokens=6_400, old_tokens=6_450, output_tokens=60
)


def point(requests, system="p2pkv", sessions=100, **fields):
    usual = {"scenario": "capacity-ssd", "run": 1, "window_s": 30.0, "cycle_s": 6.0, "fill": 2.0}
    return Point(system=system, sessions=sessions, requests=requests, **(usual | fields))


def sweep(system, ttfts, **fields):
    return [point([replace(FAST, wait_s=ttft_s)], system, sessions, **fields) for sessions, ttft_s in ttfts.items()]


def ratios(points):
    return [row.value for row in targets.ratio_rows(points, SIZING)]


def claims(points):
    return {target.id.split(".", 2)[2]: target for target in targets.targets(points, SIZING)}


@pytest.mark.parametrize("seed", "123")
def test_users_start_in_their_steady_state_with_the_long_tails(seed):
    population = Population(profile.AGENTIC, SIZING, seed)
    users = [population.user(number, "a") for number in range(100)]
    assert fmean(len(user.history.prompt) for user in users) == pytest.approx(population.session_tokens, rel=0.04)
    assert sum(user.due_s < 1.5 for user in users) == pytest.approx(150 / population.cycle_s, rel=0.25)
    rounds = [[next(user.turns) for user in users] for _ in range(60)]
    later_tokens = fmean(len(turn.prompt) for turn in itertools.chain(*rounds))
    assert later_tokens == pytest.approx(population.session_tokens, rel=0.08)
    for turns in rounds:
        assert 8 <= sum(turn.pause_s > 72 / 8 for turn in turns) <= 12
        assert 8 <= sum(turn.output_tokens > 866 / 8 for turn in turns) <= 12
        assert max(len(turn.prompt) + turn.output_tokens for turn in turns) <= SIZING.prompt_tokens
    for before, after in itertools.pairwise(turns[0] for turns in rounds):
        assert after.prompt.startswith(before.prompt) != before.last


def test_only_the_seed_determines_lengths_and_pauses():
    def drawn(seed, content):
        user = Population(profile.AGENTIC, SIZING, seed).user(7, content)
        return [(len(turn.prompt), turn.output_tokens, turn.pause_s) for turn in itertools.islice(user.turns, 50)]

    assert drawn("1", "a") == drawn("1", "b") != drawn("2", "a")


def test_a_traces_pauses_exclude_its_answers(tmp_path):
    path = tmp_path / "trace.jsonl"
    lines = [{"timestamp": 30_000 * turn, "hash_ids": list(range(5 + turn)), "output_length": 600} for turn in range(6)]
    path.write_text("\n".join(map(json.dumps, lines)))
    assert list(map(fmean, profile.from_trace(path))) == pytest.approx([80_000, 16_000, 600, 20, 6])
    path.write_text(json.dumps(lines[0]))
    with pytest.raises(InvalidArgument, match="sessions"):
        profile.from_trace(path)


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
    assert (point(requests).strain(SIZING) <= 1) == met


def test_only_old_tokens_and_the_windows_outputs_count():
    first_turn = replace(FAST, old_tokens=0, cached_tokens=0)
    half_outside = replace(FAST, sent_at=29.0, cached_tokens=3_200)
    measured = point([FAST, first_turn, half_outside])
    assert measured.recomputed_percent == 25
    assert measured.tokens_per_s == 150 / 30


@pytest.mark.parametrize(("true", "points_max"), [(110, 2), (90, 2), (130, 3), (7, 10), (1_500, 10)])
def test_the_search_finds_the_capacity(true, points_max):
    strains = {}
    sessions = 100
    while sessions:
        strains[sessions] = (sessions / true) ** 4
        sessions = search.next_sessions(strains, 8_192)
    assert search.capacity(strains) == ("=", pytest.approx(true))
    assert len(strains) <= points_max


@pytest.mark.parametrize(
    ("strains", "expected"),
    [
        ({50: 0.5, 60: 0.9}, (">=", 60)),
        ({50: 0.5, 100: 9.0}, (">=", 50)),
        ({50: 1.1, 60: 0.9}, ("<", 50)),
        ({50: 0.5, 60: math.inf}, (">=", 50)),
        ({50: 0.5, 55: math.inf}, ("=", 50)),
    ],
)
def test_only_a_close_bracket_is_a_capacity(strains, expected):
    assert search.capacity(strains) == expected


def test_a_claim_needs_valid_bounds_on_the_right_side():
    own = sweep("p2pkv", {100: 1, 120: 4})
    assert ratios(own + sweep("offload", {50: 1, 60: 4})) == [pytest.approx(2, rel=0.01)]
    assert ratios(own + sweep("offload", {50: 1})) == [None]
    assert ratios(own + sweep("offload", {50: 1, 60: 4}, cpu_busy=0.9)) == [None]
    assert claims(own + sweep("p2pkv.again", {100: 1.5, 120: 4}))["p2pkv.repeat"].ok
    assert not claims(own + sweep("p2pkv.again", {120: 1, 144: 4}))["p2pkv.repeat"].ok


def test_a_failed_request_with_ssds_fails_the_check():
    assert claims([point([FAST], is_first=True)])["p2pkv.failed"].ok
    assert not claims([point([FAST, replace(FAST, decode_s=None)], is_first=True)])["p2pkv.failed"].ok


@pytest.mark.parametrize(("resume", "cpu_busy", "expected"), [(True, 0.5, 60), (True, 0.9, 50), (False, 0.5, 50)])
def test_a_resumed_sweep_keeps_its_valid_points(tmp_path, resume, cpu_busy, expected):
    ResultDirectory(tmp_path, Shape(), add=False, sizing=SIZING).save_sweep(sweep("p2pkv", {50: 1}, cpu_busy=cpu_busy))
    out = ResultDirectory(tmp_path, Shape(), add=True, sizing=SIZING)
    options = run.Options(Shape(), SIZING, profile.AGENTIC, sessions=[50, 60], resume=resume)
    (left,) = run.plan([regimes.SSD], ["p2pkv"], options, out)
    assert left.next_sessions() == expected


def test_scenarios_outside_the_default_set_run_by_name():
    def names(*given, paced=True):
        chosen = selection.select(given, Shape(), paced=paced, changes=True, quick=False)
        return [scenario.name for scenario in (*chosen.scenarios, *chosen.regimes)]

    assert names() == ["steady", "busy", "fan-out", "death", "restarts", *names("capacity")]
    assert names("tight-memory", "capacity-ssd") == ["tight-memory", "capacity-ssd"]
    assert names(paced=False) == ["steady", "busy", "fan-out"]
    assert all(systems.parse(name).name == name for regime in regimes.PACED for name in regime.systems)


def test_sizes_for_the_fixed_loads_start_no_sweep():
    small = Shape(cache_tokens=400_000, prompt_tokens=8_000)
    assert not selection.select([], small, paced=True, changes=True, quick=False).regimes


def test_the_search_comes_closer_to_a_point_that_failed():
    assert search.next_sessions({50: 0.5, 60: math.inf}, 8_192) == 55


def test_resuming_drops_an_invalid_point_beyond_the_bracket(tmp_path):
    out = ResultDirectory(tmp_path, Shape(), add=False, sizing=SIZING)
    options = run.Options(Shape(), SIZING, profile.AGENTIC, resume=True)
    first = run.Sweep(regimes.SSD, "p2pkv", 1, options, out).next_sessions()
    valid = sweep("p2pkv", {first: 1, first + 10: 4})
    out.save_sweep(valid + sweep("p2pkv", {2 * first: 9}, cpu_busy=0.9))
    assert run.plan([regimes.SSD], ["p2pkv"], options, out) == []
    assert ResultDirectory(tmp_path, Shape(), add=True).points == valid


def test_an_outage_fails_the_check_and_is_measured_again(tmp_path):
    points = [point([FAST], "a", 8), point([FAST, replace(FAST, decode_s=None)], "a", 16)]
    assert not results.capacity_rows(points, SIZING)[0].valid
    assert not claims(points)["a.met"].ok
    out = ResultDirectory(tmp_path, Shape(), add=False, sizing=SIZING)
    out.save_sweep(points)
    options = run.Options(Shape(), SIZING, profile.AGENTIC, sessions=[8, 16], resume=True)
    assert run.Sweep(regimes.SSD, "a", 1, options, out).next_sessions() == 16


def test_the_check_needs_a_point_that_meets_the_objective():
    assert claims(sweep("a", {8: 1, 16: 4}))["a.met"].ok
    assert not claims(sweep("a", {8: 4}))["a.met"].ok
    assert "offload.met" not in claims(sweep("offload", {8: 4}, cpu_busy=0.1))


def test_a_p90_of_few_requests_has_a_warning():
    (warning,) = results.warnings([point([FAST] * 5), point([FAST] * 50)])
    assert "there were 5." in warning


@pytest.mark.parametrize(
    ("change", "cpu_busy", "named"),
    [
        ({"gpus": 1, "host_tokens": 1}, None, {"--gpus"}),
        ({"gpus": 1, "host_tokens": 1}, 0.1, {"--replicas"}),
        ({"host_tokens": 1, "decode_per_s": 1}, None, {"--cache-tokens", "--decode-speed"}),
    ],
)
def test_a_refusal_to_resume_names_the_changed_flags(tmp_path, change, cpu_busy, named):
    ResultDirectory(tmp_path, Shape(), add=False, sizing=SIZING).save_sweep([point([FAST], cpu_busy=cpu_busy)])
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


def host_sweep(system, capacity, *, run=1, overload_tokens=60):
    fields = {"scenario": "capacity-host", "run": run}
    overload = point([replace(FAST, wait_s=9.0, output_tokens=overload_tokens)], system, 2 * capacity, **fields)
    return [*sweep(system, {capacity: 2, capacity + 5: 4}, **fields), overload]


def test_systems_are_compared_seed_by_seed():
    own = host_sweep("p2pkv-router", 50) + host_sweep("p2pkv-router", 78, run=2)
    rivals = host_sweep("mooncake", 40) + host_sweep("mooncake", 60, run=2) + host_sweep("offload", 55, run=2)
    points = own + rivals + host_sweep("p2pkv-router@1.3.0", 100)
    sessions = claims(points)["p2pkv-router.sessions"]
    assert (sessions.value, sessions.goal, sessions.limit, sessions.ok) == (1.275, 1.3, 1.2, True)
    assert sessions.what.endswith("vs. mooncake (by run: 1.25, 1.30)")
    assert ratios(points)[:2] == [1.275, 0.5]


def test_an_overload_is_compared_with_the_peak_and_with_every_rival():
    points = host_sweep("p2pkv-router", 50, overload_tokens=45) + host_sweep("offload", 40, overload_tokens=30)
    assert claims(points)["p2pkv-router.overload_share"].value == 0.75
    assert claims(points)["p2pkv-router.overload"].value == 1.5
    without_overload = host_sweep("mooncake", 40)[:-1]
    assert not claims(points + without_overload)["p2pkv-router.overload"].ok
    assert "p2pkv-router.overload_share" not in claims(host_sweep("p2pkv-router", 50)[:-1])


def test_an_overload_ends_a_sweep_and_the_next_seed_starts_at_its_capacity(tmp_path):
    out = ResultDirectory(tmp_path, Shape(), add=False, sizing=SIZING)
    options = run.Options(Shape(), SIZING, profile.AGENTIC, runs=2, resume=True)
    host = [regime for regime in regimes.PACED if regime.name == "capacity-host"]
    out.save_sweep(host_sweep("p2pkv", 100)[:-1])
    assert [left.next_sessions() for left in run.plan(host, ["p2pkv"], options, out)] == [200, 91]
    out.save_sweep(host_sweep("p2pkv", 100))
    assert [left.next_sessions() for left in run.plan(host, ["p2pkv"], options, out)] == [91]
