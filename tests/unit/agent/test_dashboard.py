"""Tests of the dashboard's data: hot prefixes and pull throughput."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from p2pkv.agent.dashboard import view
from p2pkv.agent.dashboard.prefixes import COUNTED_MAX, HALF_LIFE_S, PrefixCounter
from p2pkv.agent.dashboard.view import FLOWS_MAX, answer
from p2pkv.monitor import cluster_stats as vitals_module
from p2pkv.monitor.cluster_stats import STATS_MAX_AGE_S, ClusterStats, pull_rates
from p2pkv.wire.peer import PULLS_MAX, NodeStats, PulledFrom
from tests.watch.simulated import gathered


def chain(name: str, blocks: int) -> list[bytes]:
    return [f"{name}{i}".encode() for i in range(blocks)]


def test_longest_of_equally_hot_prefixes_is_reported() -> None:
    prefixes = PrefixCounter()
    system = chain("system", 8)
    for i in range(10):
        prefixes.on_lookup(1, [*system, *chain(f"user{i}", 8)])
    assert [(each.key, each.blocks, each.asked) for each in prefixes.hottest(10)] == [(system[7], 8, 10.0)]


def test_prefix_length_includes_blocks_the_engine_has() -> None:
    prefixes, prompt = PrefixCounter(), chain("prompt", 9)
    for has in range(9):
        prefixes.on_lookup(1, prompt[has:], has)
    assert [(each.key, each.blocks, each.asked) for each in prefixes.hottest(10)] == [(prompt[7], 8, 8.0)]


def test_counts_decay_and_a_full_table_keeps_hot_prefixes() -> None:
    now = 0.0
    prefixes = PrefixCounter(lambda: now)
    for _ in range(8):
        prefixes.on_lookup(1, [b"hot"])
    for i in range(2 * COUNTED_MAX):
        prefixes.on_lookup(1, [b"once%d" % i])
    assert [each.key for each in prefixes.hottest(10)] == [b"hot"]
    for _ in range(5):
        now += HALF_LIFE_S
        prefixes.tick()
    assert prefixes.hottest(10) == []


def vitals(uptime_ms: int, pulls: dict[int, int]) -> NodeStats:
    return NodeStats("1", uptime_ms, 0, 0, 0, 0, 0, 0, 0, 0, [PulledFrom(node, size) for node, size in pulls.items()])


def test_throughput_is_the_difference_between_samples() -> None:
    before = vitals(1_000, {1: 100, 2: 50})
    assert pull_rates(before, vitals(3_000, {1: 100, 2: 250, 3: 40})) == [(2, 100.0), (3, 20.0)]
    assert pull_rates(None, before) == []
    assert pull_rates(before, vitals(500, {1: 900})) == [], "it has started again"


def test_throughput_is_unknown_for_a_previously_truncated_source() -> None:
    before = vitals(1_000, dict.fromkeys(range(1, PULLS_MAX + 1), 10))
    assert pull_rates(before, vitals(2_000, {1: 20, 99: 1 << 40})) == [(1, 10.0)]


async def test_stats_are_fresh_and_without_throughput_after_a_pause(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now = 1_000.0
    monkeypatch.setattr(vitals_module, "time", SimpleNamespace(monotonic=lambda: now))
    network: Any = SimpleNamespace(card=SimpleNamespace(node=7), on=lambda *_: None, peers=list)
    own: Any = SimpleNamespace(now=lambda: vitals(int(now * 1e3), {1: int(now * 100)}))
    cell = ClusterStats(network, own.now)
    for later_s, pulls in [(0.0, []), (4.0, [(1, 100.0)]), (STATS_MAX_AGE_S + 1, []), (4.0, [(1, 100.0)])]:
        now += later_s
        known = cell.latest()[7]
        assert (known.at, known.pulls) == (now, pulls)
    await cell.stop()


async def test_first_response_waits_for_the_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    async def call(*_: object) -> NodeStats:
        return vitals(1, {})

    async def known_nodes(*_: object) -> Any:
        response = msgspec.defstruct("Response", ["nodes", "prefixes", "prefixes_need_token"])
        return response(sorted(stats.latest()), [], False)

    monkeypatch.setattr(vitals_module, "FIRST_BATCH_WAIT_S", None)
    monkeypatch.setattr(view, "cell", known_nodes)
    network: Any = SimpleNamespace(
        card=SimpleNamespace(node=7), live_with=lambda _: [SimpleNamespace(node=8)], call=call
    )
    stats = ClusterStats(network, None)
    parts: Any = SimpleNamespace(cluster_stats=stats)
    response = await view.CellView(parts, parts, parts).json(with_prefixes=True)
    assert msgspec.json.decode(response)["nodes"] == [8]
    await stats.stop()


async def test_node_throughput_includes_unlisted_transfers() -> None:
    cell = await answer(of := gathered(200))
    assert len(cell.flows) == FLOWS_MAX < sum(len(known.pulls) for known in of.known.values())
    assert cell.flowing_bytes_per_s == pytest.approx(sum(node.gives_bytes_per_s for node in cell.nodes))
    for node in cell.nodes:
        known = of.known.get(int(node.node, 16))
        assert node.pulls_bytes_per_s == pytest.approx(
            sum(pull_rates for _, pull_rates in known.pulls) if known else 0.0
        )


async def test_stale_throughput_is_not_shown() -> None:
    of = gathered(20)
    cell = await answer(of._replace(now=of.now + STATS_MAX_AGE_S))
    assert (cell.flows, cell.flowing_bytes_per_s) == ([], 0.0)
