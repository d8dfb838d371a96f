"""Tests of how computed tokens and the capacity curve are summed and shown."""

from __future__ import annotations

import asyncio

import msgspec
import pytest
from msgspec.structs import replace

from p2pkv.agent.dashboard.view import answer
from p2pkv.agent.diagnostics.miss_window import WINDOW_S, MissWindow
from p2pkv.cli.ops.status_hit_rate import curve_lines, hit_lines, miss_lines, saved_lines
from p2pkv.monitor.miss_advice import ADVICE, curve_advice
from p2pkv.monitor.miss_summary import FEATURE, summarize_misses
from p2pkv.wire.causes import Cause, MissTotals
from p2pkv.wire.peer import OBSERVER
from p2pkv.wire.saved import SavedPrefill
from tests.watch.simulated import RECENT, gathered, simulated_curve


def summary(*reports, others=(), age_s=0.0):
    """Sum one node per report, and silent nodes with the features in ``others``. The last report is ``age_s`` old."""
    cell = gathered(1)
    [sample] = cell.known.values()
    features = [[FEATURE]] * len(reports) + list(others)
    cards = [replace(cell.me.card, node=node, features=each) for node, each in enumerate(features)]
    samples = {
        node: sample._replace(vitals=replace(sample.vitals, misses=each), at=-age_s * (node == len(reports) - 1))
        for node, each in enumerate(reports)
    }
    return summarize_misses(cards, samples, 0.0)


def test_evictions_are_blamed_on_the_pool_while_it_is_throttled():
    cell = gathered(1)
    [(node, sample)] = cell.known.items()
    misses = replace(RECENT, computed={"evicted": RECENT.prompt_tokens})
    for is_throttled in False, True:
        vitals = replace(sample.vitals, misses=misses, pool=replace(sample.vitals.pool, is_throttled=is_throttled))
        [evicted] = summarize_misses([cell.me.card], {node: sample._replace(vitals=vitals)}, cell.now).causes
        assert ("pool.bandwidth" in evicted.todo) == is_throttled
        assert ("store.capacity" in evicted.todo) != is_throttled


def test_the_window_forgets_old_misses():
    now, evicted = 0.0, 0
    window = MissWindow(
        lambda: MissTotals(2 * evicted, {"evicted": evicted}, [evicted], 0.0, now, 1, {"peer": evicted}, evicted),
        lambda: SavedPrefill(evicted),
        lambda: now,
    )
    evicted = 100
    while (now := now + 1) <= WINDOW_S:
        window.tick()
        assert window.recent().computed == {"evicted": 100}
    now, evicted = WINDOW_S + 10, 107
    window.tick()
    assert msgspec.structs.astuple(window.recent())[:4] == (WINDOW_S, 14, {"evicted": 7}, [7])
    assert window.recent().saved == SavedPrefill(7)
    assert (window.recent().sources, window.recent().unreported_tokens) == ({"peer": 7}, 7)


def test_the_sum_says_which_nodes_it_leaves_out():
    cell = summary(RECENT, RECENT, RECENT, others=[[FEATURE], [OBSERVER]], age_s=61)
    assert (cell.prompt_tokens, cell.causes[0].tokens) == (20_000_000, 2_800_000)
    assert sum(each.tokens for each in cell.evicted_by_age) == 2_800_000
    assert cell.hit_rate + sum(each.share for each in cell.causes) == pytest.approx(1)
    assert cell.notes[0] == "Covers the 2 of 4 nodes that have reported."


def test_a_cause_of_a_newer_agent_is_shown_by_its_name():
    [row] = summary(replace(RECENT, computed={"expired": 5}, evicted_by_age=[0] * 20)).causes
    assert (row.title, row.tokens, row.todo) == ("expired", 5, "")


def test_a_failed_fetch_of_an_earlier_prompt_gives_no_negative_hit_rate():
    assert summary(replace(RECENT, prompt_tokens=1, computed={"fetch_failed": 5})).hit_rate == 0


def test_every_cause_has_advice():
    assert set(ADVICE) == set(Cause)


def test_a_flat_curve_advises_against_memory_only_after_warming_up():
    flat = simulated_curve(1, (0.9,) * 5)
    assert "less than 1 point" in curve_advice(flat)[0]
    assert "the gain may grow" in curve_advice(flat)[1]
    [conclusion] = curve_advice(replace(flat, warming_up=True))
    assert conclusion.startswith("Warming up")


def test_status_draws_causes_and_curve_within_the_width():
    report = msgspec.to_builtins(asyncio.run(answer(gathered(2))))
    lines = [*miss_lines(report, 69), *curve_lines(report, 69)]
    assert "[############........]  59.1 %  evicted, mostly under 5 min earlier" in lines
    assert "[################....]  78.0 %  1x, 1.0 TiB (now)" in lines
    assert "Twice the memory would add 10.0 points, and unlimited memory 15.0." in lines
    remedies = [line.partition(":")[0] for line in lines if line.startswith("->")]
    assert remedies == ["-> evicted", "-> never seen", "-> slower to fetch"]
    assert max(map(len, lines)) <= 69


def test_status_of_an_idle_cell_has_no_bars():
    idle = msgspec.to_builtins(summary(replace(RECENT, prompt_tokens=0, computed={}, sources={})))
    assert list(hit_lines({"misses": idle}, 80)) == ["No prompts in the cell in the last 15 min"]
    assert [*miss_lines({"misses": idle}, 80), *curve_lines({"curve": None, "curve_advice": []}, 80)] == []


def shown_hit_rate(*reports):
    return list(hit_lines({"misses": msgspec.to_builtins(summary(*reports))}, 200))


def test_hit_rate_is_split_by_tier_nearest_first():
    near = replace(RECENT, sources={"computed": 30, "peer": 20, "engine": 25})
    newer = replace(RECENT, sources={"tape": 10, "engine": 15})
    assert shown_hit_rate(near, newer) == [
        "70.0 % of 100 prompt tokens in the cell in the last 15 min",
        "[########............]  40.0 %  from the engine's own cache",
        "[####................]  20.0 %  from a peer",
        "[##..................]  10.0 %  from tape",
    ]


@pytest.mark.parametrize(
    ("changes", "note"),
    [
        ({"sources": None}, "Omits 1 of 2 agents"),
        ({"unreported_tokens": 5}, "Omits at least 5 tokens"),
        ({"saved": SavedPrefill(unconfirmed_tokens=7)}, "Omits at least 7 tokens"),
    ],
)
def test_hit_rate_says_what_it_omits(changes, note):
    reports = RECENT, replace(RECENT, **changes)
    assert not summary(*reports).prompts.complete
    first, *_, last = shown_hit_rate(*reports)
    assert first.startswith("76.3 % of")
    assert last.startswith(note)


def test_lookups_of_other_clients_are_not_shown_as_the_hit_rate():
    first, _, last = shown_hit_rate(replace(RECENT, sources={}, unreported_tokens=RECENT.prompt_tokens))
    assert first.startswith("Unknown")
    assert last == "Of the 10,000,000 tokens that these looked up, 76.3 % were cached."


def test_status_advises_in_host_memory_and_shows_what_gpu_pages_add():
    curve = replace(simulated_curve(1, (0.4, 0.5, 0.6, 0.7, 0.7)), added_hbm_bytes=300 << 30)
    report = {"curve": msgspec.to_builtins(curve), "curve_advice": curve_advice(curve)}
    lines = list(curve_lines(report, 80))
    assert "Sizes are sums of store.capacity. GPU pages add 300 GiB to each." in lines
    assert "Twice the host memory would add 10.0 points, and unlimited memory 20.0." in lines
    report["curve"]["added_hbm_bytes"] = 0
    assert "GPU" not in "".join(curve_lines(report, 80))


def test_the_curve_says_that_it_ignores_lower_tiers():
    assert "counts only memory" in curve_advice(simulated_curve(1, (0.5,) * 5), has_lower_tier=True)[1]


@pytest.mark.parametrize(
    ("nodes", "tokens", "time"),
    [
        ([SavedPrefill()], "0", "0 s"),
        ([SavedPrefill.of(600, 1.2)] * 2, "1,200", "2.4 s"),
        ([SavedPrefill(600, 600)], "600", "unknown"),
        ([SavedPrefill(600, 600), SavedPrefill.of(100, 30)], "700", "at least 30 s"),
        ([SavedPrefill.of(100, 30), None], "at least 100", "at least 30 s"),
        ([SavedPrefill(), None], "unknown", "unknown"),
        ([SavedPrefill(unconfirmed_tokens=5)], "unknown", "unknown"),
    ],
)
def test_status_shows_only_the_savings_that_are_known(nodes, tokens, time):
    cell = summary(*(replace(RECENT, saved=each) for each in nodes))
    first, _, *notes = saved_lines({"misses": msgspec.to_builtins(cell)}, 100)
    assert first == f"Prompt tokens: {tokens}; estimated prefill time: {time}"
    assert bool(notes) != time[0].isdigit()
    assert sum(each.share for each in cell.hits) == pytest.approx(cell.hit_rate)
    assert ("own caches" in cell.hits[-1].title) == tokens[0].isdigit()


def test_hit_rate_names_restarted_agents():
    report = replace(RECENT, sources={"engine": 30, "computed": 10})
    assert summary(report, report).prompts.notes == []
    assert "since the agent started" in summary(report, replace(report, window_s=5)).prompts.notes[0]


@pytest.mark.parametrize(("preempted_tokens", "is_explained"), [(0, False), (500, True)])
def test_causes_explain_a_total_that_differs_from_the_hit_rate(preempted_tokens, is_explained):
    causes = {"gap": 1000, "preempted": preempted_tokens}
    notes = summary(replace(RECENT, computed=causes, sources={"computed": 1000})).notes
    assert any("The hit rate counts 1,000 computed tokens" in note for note in notes) is is_explained


def test_savings_name_restarted_and_silent_agents():
    assert "since the agent started" in summary(RECENT, replace(RECENT, window_s=5)).saved.notes[0]
    assert summary(RECENT, others=[[FEATURE], [OBSERVER]]).saved.notes[0].startswith("Unknown for 1 of 2")


@pytest.mark.parametrize("router", [False, True])
def test_savings_are_incomplete_without_an_unreachable_agent(router):
    cell = gathered(1)
    lost = replace(cell.me.card, features=[OBSERVER if router else FEATURE])
    misses = summarize_misses([cell.me.card], cell.known, cell.now, [lost])
    assert misses.saved.tokens_complete == router
    assert ("unreachable" in str(misses.notes)) != router
