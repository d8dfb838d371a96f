"""The roster of known agents, and the wait to rejoin them."""

import asyncio
from types import SimpleNamespace

import pytest

from p2pkv.config import Peer
from p2pkv.gossip import catch_up
from p2pkv.gossip.roster import FILE, REMEMBER_S, Roster
from p2pkv.gossip.views import PeerState, PeerView
from p2pkv.wire.peer import OBSERVER, Address, NodeMetadata


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    monkeypatch.setattr("p2pkv.file_threads.SLOW_S", 60)


def peer(node, port, *features):
    card = NodeMetadata(node, 1, Address("127.0.0.1", port), "", "", [], [], features=list(features))
    return PeerView(node, 1, card.address, PeerState.ALIVE, 0, 0, 0, card, None, node)


def test_absent_agent_is_remembered_for_a_day_or_until_it_is_replaced():
    roster = Roster(None, restarted=False)
    roster.update([peer(1, 1), peer(2, 2), peer(3, 3, OBSERVER)], 10)
    assert {each.node: each.absent_since for each in roster.update([peer(4, 2)], 20)} == {1: 20, 4: None}
    assert [each.node for each in roster.update([peer(4, 2)], 20 + REMEMBER_S)] == [4]


@pytest.mark.parametrize("peers", [[], [peer(1, 1)]])
async def test_restart_knows_whether_there_were_peers(tmp_path, peers):
    first = Roster(tmp_path, restarted=False)
    assert not first.had_peers
    first.update(peers, 10)
    await first.stop()
    second = Roster(tmp_path, restarted=True)
    assert (second.had_peers, len(second.update([], 20))) == (bool(peers), len(peers))
    await second.stop()


@pytest.mark.parametrize("content", [b"\xff{", b'{"format": 2, "agents": []}'])
def test_unreadable_roster_means_that_there_may_be_peers(tmp_path, content):
    (tmp_path / FILE).write_bytes(content)
    assert Roster(tmp_path, restarted=True).had_peers


async def test_only_a_node_that_had_peers_waits_for_one(monkeypatch):
    monkeypatch.setattr(catch_up, "QUIET_S", 0)
    monkeypatch.setattr(catch_up, "REJOIN_S", 3_600)
    peers = [peer(1, 1, OBSERVER)]
    network = SimpleNamespace(peers=lambda: peers, synced=True, changes=0)
    await catch_up.wait_for_initial_sync(network, Peer(), timeout_s=3_600)
    waiting = asyncio.create_task(catch_up.wait_for_initial_sync(network, Peer(), timeout_s=3_600, had_peers=True))
    for _ in range(20):
        await asyncio.sleep(0)
    assert not waiting.done()
    peers.append(peer(2, 2))
    await waiting


async def test_restart_remembers_the_addresses_of_agents_and_routers(tmp_path):
    first = Roster(tmp_path, restarted=False)
    first.update([peer(1, 1), peer(2, 2)], 10)
    await first.stop()
    first.update([peer(2, 2), peer(3, 3, OBSERVER)], 20)
    await first.stop()
    assert Roster(tmp_path, restarted=True).remembered == ["127.0.0.1:2", "127.0.0.1:1", "127.0.0.1:3"]


def test_step_of_the_wall_clock_forgets_no_agent(monkeypatch):
    roster = Roster(None, restarted=False)
    roster.update([peer(1, 1)])
    roster.update([])
    monkeypatch.setattr("time.time", lambda: 1e12)
    assert roster.update([])
