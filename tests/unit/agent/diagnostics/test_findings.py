"""Tests of the findings derived from node reports, counters and layouts."""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from itertools import count
from types import SimpleNamespace
from typing import Any

import pytest

import p2pkv
from p2pkv.agent.cache.stats import ServiceStats
from p2pkv.agent.diagnostics.cell import cell_findings
from p2pkv.agent.diagnostics.hidden_peers import SYNC_S, HiddenPeers
from p2pkv.agent.diagnostics.history import History
from p2pkv.agent.diagnostics.layouts import mismatches_in_use
from p2pkv.agent.diagnostics.misses import COMPUTED, PROMPT_TOKENS
from p2pkv.agent.diagnostics.node import FAILED, NOT_SAVED, _blocks, is_short
from p2pkv.agent.diagnostics.pool_limits import MOVED, THROTTLED, is_throttled
from p2pkv.connectors.pages.groups import as_one_cache
from p2pkv.gossip.mismatches import mismatches
from p2pkv.gossip.views import PeerState, PeerView
from p2pkv.monitor.examiner import FEATURE, PeerExamination
from p2pkv.monitor.findings import Finding
from p2pkv.store.memory import AvailableMemory
from p2pkv.types import Layout, NodeId
from p2pkv.wire.peer import UNREACHABLE_PEERS_MAX, Address, Diagnostic, Examined, NodeMetadata

ME = "00000000000000ff"
LAYOUT = Layout(model="m", revision="r", kv_dtype="bfloat16", block_tokens=16, block_bytes=4_096, hash_seed="aa")
EVICTED_MISSES = {PROMPT_TOKENS: 1_000, COMPUTED + "evicted": 20}


def peer(node: int, state: PeerState = PeerState.ALIVE, *, features: Sequence[str] = (FEATURE,)) -> PeerView:
    card = NodeMetadata(node, 1, Address("10.0.0.1", 7841), "", "", [], ["tcp"], features=[*features])
    return PeerView(NodeId(node), 1, card.address, state, 1.0, 1, 1, card, 0.1, 1)


def report(**changes: Any) -> Examined:
    usual: dict[str, Any] = {"version": p2pkv.__version__, "state": "ready", "clock_ms": 0, "mtu": 1_500}
    usual |= {"hears_you": True, "unheard": [], "frames": 100_000, "lost": 0, "ailments": []}
    return Examined(**(usual | changes))


def test_healthy_cell_has_no_findings() -> None:
    assert (
        cell_findings(
            ME, [PeerExamination(peer(1), report(), mtu=1_500), PeerExamination(peer(2), report(), mtu=1_500)]
        )
        == []
    )


@pytest.mark.parametrize(
    ("name", "asked"),
    [
        ("one-way-link", [PeerExamination(peer(1), report(hears_you=False))]),
        ("one-way-link", [PeerExamination(peer(1, PeerState.UNREACHABLE), report())]),
        ("one-way-link", [PeerExamination(peer(1), None, "cannot connect")]),
        ("one-way-link", [PeerExamination(peer(1), report(unheard=[2])), PeerExamination(peer(2), report())]),
        ("peers-hidden", [PeerExamination(peer(1, PeerState.UNREACHABLE), None, "cannot connect")]),
        ("mtu-differs", [PeerExamination(peer(1), report(), mtu=9_000, long_lost=True)]),
        ("mtu-differs", [PeerExamination(peer(1), report(mtu=1_500), mtu=9_000)]),
        ("mtu-differs", [PeerExamination(peer(1), report(mtu=1_280), mtu=1_280)]),
        ("clocks-differ", [PeerExamination(peer(1), report(), clock_ms=-2_000)]),
        ("datagrams-lost", [PeerExamination(peer(1), report(lost=2_000))]),
        ("version-skew", [PeerExamination(peer(1), report(version="0.0.1"))]),
        (
            "memory-short",
            [PeerExamination(peer(1), report(ailments=[Diagnostic("memory-short", "error", "1 MiB is left", "x")]))],
        ),
    ],
)
def test_each_fault_is_one_finding_with_advice(name: str, asked: list[PeerExamination]) -> None:
    [finding] = cell_findings(ME, asked)
    assert finding.name == name and finding.todo
    assert "0000000000000001" in finding.text


def test_a_starting_node_is_no_one_way_link() -> None:
    starting = PeerExamination(peer(1, PeerState.UNREACHABLE), report(state="starting", hears_you=False, unheard=[2]))
    assert cell_findings(ME, [starting, PeerExamination(peer(2), report(unheard=[1]))]) == []


def test_isolated_node_is_one_finding_per_direction() -> None:
    deaf, mute = report(unheard=list(range(1, 257)), hears_you=False), report(unheard=[999])
    [own, others] = cell_findings(
        ME, [*(PeerExamination(peer(node), mute) for node in range(1, 999)), PeerExamination(peer(999), deaf)]
    )
    assert own.name == others.name == "one-way-link" and len(own.text + others.text) < 1_000


def test_truncated_unreachable_list_does_not_imply_reachability() -> None:
    full = report(unheard=[*range(10, 10 + UNREACHABLE_PEERS_MAX)])
    found = cell_findings(ME, [PeerExamination(peer(1), full), PeerExamination(peer(2), report(unheard=[1]))])
    [finding] = found  # only the failure that node 2 reports; nothing is inferred from node 1's list
    assert re.match(r"datagrams of \S*0001 .* do not reach \S*0002 ", finding.text)


@pytest.mark.parametrize(
    ("moved", "peer_hits", "received", "expected"),
    [
        (1_000, 0, 0, []),
        (600, 400, 400, []),
        (500, 0, 0, ["arena-full"]),
        (0, 0, 1_000, ["arena-full"]),
        (0, 1_000, 125, ["arena-full"]),
    ],
)
def test_only_lost_blocks_make_the_arena_full(moved: int, peer_hits: int, received: int, expected: list[str]) -> None:
    block_bytes = 20 << 20
    counts = Counter({"evicted": 1_000, "received": received, MOVED: moved * block_bytes} | EVICTED_MISSES)
    history = History(lambda: ServiceStats(hits_peer=peer_hits), counts.copy, time.monotonic)
    stats = SimpleNamespace(blocks_live=10, live_bytes=10 * block_bytes, capacity_bytes=10 * block_bytes)
    transfers = SimpleNamespace(sources=SimpleNamespace(open_breakers=0))
    plane: Any = SimpleNamespace(store=SimpleNamespace(stats=lambda: stats), transfers=transfers, started_at=0.0)
    assert [finding.name for finding in _blocks(plane, history)] == expected


@pytest.mark.parametrize(
    ("name", "healthy", "loss"),
    [
        ("arena-full", {"evicted": 1_000, PROMPT_TOKENS: 1_000, COMPUTED + "evicted": 5}, {COMPUTED + "evicted": 15}),
        ("no-hits", {"not found": 2_000, PROMPT_TOKENS: 1_000, COMPUTED + "new": 900}, {COMPUTED + "not_stored": 100}),
        ("pulls-failing", {FAILED + "lost": 1_000, "received": 1_000}, {COMPUTED + "fetch_failed": 16}),
        ("saves-dropped", {"stored": 100_000, NOT_SAVED + "page_reused": 500}, {NOT_SAVED + "page_reused": 1_000}),
    ],
)
def test_a_warning_needs_a_loss(name: str, healthy: dict[str, int], loss: dict[str, int]) -> None:
    counts = Counter(healthy)
    history = History(ServiceStats, counts.copy, time.monotonic)
    stats = SimpleNamespace(blocks_live=1, live_bytes=8, capacity_bytes=8)
    transfers = SimpleNamespace(sources=SimpleNamespace(open_breakers=0))
    plane: Any = SimpleNamespace(store=SimpleNamespace(stats=lambda: stats), transfers=transfers, started_at=0.0)
    assert {finding.level for finding in _blocks(plane, history)} <= {"note"}
    counts.update(loss)
    assert [(finding.name, finding.level) for finding in _blocks(plane, history)] == [(name, "warning")]


def test_the_pool_is_throttled_only_if_evicted_prompts_return() -> None:
    counts = Counter({THROTTLED + "LINK": 1 << 30})
    assert not is_throttled(counts)
    assert is_throttled(counts + Counter(EVICTED_MISSES))


def test_a_joining_peer_is_hidden_only_if_it_never_syncs() -> None:
    joining = peer(1, PeerState.UNREACHABLE)
    silent = replace(peer(2, PeerState.UNREACHABLE), age_ms=3_001)
    now = 0.0
    hidden = HiddenPeers(lambda: [joining, silent, peer(3)], 3_000, lambda: now)
    assert hidden.now() == [silent]
    now += SYNC_S
    [finding] = hidden.findings()
    assert finding.text.startswith("2 of 3 peers are unreachable")


def test_findings_expire_after_an_hour() -> None:
    counts = Counter[str]()
    history = History(ServiceStats, counts.copy, count(0.0, 10.0).__next__)
    stats = SimpleNamespace(blocks_live=1, live_bytes=8, capacity_bytes=8)
    store = SimpleNamespace(stats=lambda: stats, evicts=True)
    transfers = SimpleNamespace(sources=SimpleNamespace(open_breakers=0))
    plane: Any = SimpleNamespace(store=store, transfers=transfers, started_at=0.0)
    history.tick()
    counts.update({"rejected": 1, "no space": 1, "evicted": 1_000, f"{FAILED}timeout": 1_000} | EVICTED_MISSES)
    names = ["blocks-rejected", "pulls-failing", "arena-full", "arena-full"]
    assert [finding.name for finding in _blocks(plane, history)] == names
    stats.live_bytes = 0
    assert [finding.name for finding in _blocks(plane, history)] == names[:3], "an emptied arena is not full"
    for _ in range(400):
        history.tick()
    assert list(_blocks(plane, history)) == []


@pytest.mark.parametrize(
    ("left", "total", "arena", "short"),
    [
        (1, 34, 32, False),
        (0.05, 34, 32, True),
        (1, 2, 32, False),
        (0.05, 2, 32, True),
        (4, 0, 32, False),
        (40, 2_048, 1_100, False),
        (4, 2_048, 1_100, True),
    ],
    ids=["a pod", "a full pod", "reserved huge pages", "and full", "not known", "a large host", "a full host"],
)
def test_memory_is_short_when_little_is_left_beside_the_arena(left: float, total: int, arena: int, short: bool) -> None:
    gib = 1 << 30
    assert is_short(AvailableMemory(int(left * gib), "memory.max", total * gib), arena * gib) is short


def test_layouts_that_never_match_are_named_by_field_and_node() -> None:
    groups = [LAYOUT, LAYOUT.replace(group=1)]
    other = [layout.replace(hash_seed="bb") for layout in groups]
    [found] = mismatches({"a": groups, "b": groups, "c": other})
    assert (found.nodes, found.others, found.fields) == (("a", "b"), ("c",), (("hash_seed", "aa", "bb"),))
    assert "PYTHONHASHSEED" in found.advice


def test_caches_that_are_kept_apart_on_purpose_are_no_mismatch() -> None:
    tenant, adapter = LAYOUT.replace(tenant="t"), LAYOUT.replace(lora="l")
    assert mismatches({"a": [LAYOUT], "b": [tenant], "c": [adapter], "d": [LAYOUT.replace(model="n")]}) == []


def findings_of(**nodes: list[Layout]) -> list[Finding]:
    cards = {n: NodeMetadata(1, 1, Address("", 0), "", "", each, [], idle_namespaces=[]) for n, each in nodes.items()}
    return list(mismatches_in_use(cards).values())


def test_ranks_and_groups_of_one_engine_are_no_mismatch() -> None:
    shards = [LAYOUT.replace(world=2, rank=r, group=g, order=f"{r}{g}") for r in range(2) for g in range(2)]
    assert not findings_of(a=as_one_cache(shards))
    assert not findings_of(a=[LAYOUT.replace(engine=f"lmcache/{size}", block_bytes=size) for size in (1, 2)])


def test_layouts_side_by_side_are_a_warning_and_an_isolated_node_is_an_error() -> None:
    newer = LAYOUT.replace(revision="s")
    [found] = findings_of(a=[LAYOUT, newer], b=[LAYOUT])
    assert found.level == "warning" and "engines on a and on a, b share no block: revision is s at" in found.text
    assert [each.level for each in findings_of(a=[newer], b=[LAYOUT])] == ["error"]


def test_other_gpus_are_a_note_that_names_every_differing_item() -> None:
    one, other = (
        LAYOUT.replace(engine_format=f"vllm-0.36/same=1/gpu={gpu}/" + "/".join(f"file{n}={gpu}" for n in range(5)))
        for gpu in ("sm90", "sm100")
    )
    [found] = findings_of(a=[one], b=[other])
    assert found.level == "note" and "engine_format.gpu is sm100 at the former, sm90 at the latter" in found.text
    assert "engine_format.file4" in found.text and "same" not in found.text


def test_other_gpus_hide_no_mismatch_among_themselves() -> None:
    common, rare = (LAYOUT.replace(engine_format=f"vllm-0.36/gpu={gpu}") for gpu in ("sm90", "sm100"))
    found = findings_of(a=[common], b=[common], c=[rare], d=[rare.replace(hash_seed="bb")])
    assert [each.level for each in found] == ["error", "note", "note"]
    assert "engines on d and on c" in found[0].text


def test_engines_that_differ_in_one_group_are_reported_once_by_that_group() -> None:
    one, other = (as_one_cache([LAYOUT, LAYOUT.replace(group=1, order=f"tp{size}/cpu")]) for size in (2, 4))
    [found] = findings_of(a=one, b=other)
    assert found.text.endswith("share no block: order is tp4 at the former, tp2 at the latter")
    assert len(findings_of(a=one + other)) == 1


def test_long_fields_are_reduced_to_their_differences() -> None:
    settings = "/".join(f"setting{n}=value" for n in range(20))
    one, other = (LAYOUT.replace(engine_format=f"vllm-0.{n}/{settings}") for n in (34, 35))
    [found] = mismatches({"a": [one], "b": [other]})
    assert found.fields == (("engine_format", "vllm-0.34", "vllm-0.35"),)


@pytest.mark.parametrize("change", [{"world": 2}, {}])
@pytest.mark.parametrize(("peer", "levels"), [("running", ["error"]), ("stopped", [])])
def test_caches_in_use_are_reported_once_per_pair(change: dict[str, int], peer: str, levels: list[str]) -> None:
    ours = [LAYOUT.replace(group=group, order=f"a{group}") for group in range(3)]
    theirs = [each.replace(order=f"b{each.group}", **change) for each in ours]
    idle = {"running": [], "stopped": [each.namespace for each in theirs]}[peer]
    cards = {
        "a": NodeMetadata(1, 1, Address("", 0), "", "", ours, [], idle_namespaces=[]),
        "b": NodeMetadata(2, 1, Address("", 0), "", "", theirs, [], idle_namespaces=idle),
    }
    assert [each.level for each in mismatches_in_use(cards).values()] == levels


def test_retransmissions_of_a_join_are_not_reported_as_loss() -> None:
    assert not cell_findings("me", [PeerExamination(peer(1), report(frames=400, lost=6))])
    assert cell_findings("me", [PeerExamination(peer(1), report(frames=400, lost=40))])
