"""Blocks that an engine deletes while a node with kept memory is stopped do not return with that node."""

import asyncio
from functools import partial
from unittest.mock import AsyncMock

import pytest

from p2pkv.agent.cache import missed_deletes
from p2pkv.client import AgentClient
from p2pkv.errors import PeerUnavailable
from p2pkv.gossip import roster
from p2pkv.wire.fields import Delete
from tests.cluster.keepers import keeper_thread
from tests.unit.agent.nodes import BLOCK, BLUE, PATIENCE_S, until


class Pair:
    """A node that deletes, and a peer with eight blocks."""

    async def open(self, start_node, start_peer):
        self.start_node, self.start_peer = start_node, start_peer
        self.node, self.peer = await start_node(), await start_peer()
        self.keys = await self.peer.put(8)
        await self.node.sees(self.peer, self.keys)
        return self

    async def stop_peer(self):
        await self.peer.stop()
        await until(lambda: not self.node.network.supports(self.peer.node, "delete"))

    async def restart_node(self):
        await self.node.stop()
        self.node = await self.start_node()

    async def delete(self):
        for key in self.keys[3:]:
            await self.node.plane.engines.context.deletes.delete_everywhere(Delete(BLUE.namespace, [key]))

    async def expect(self, peer, blocks_left):
        await until(lambda: not peer.has(self.keys[blocks_left:]))
        assert peer.has(self.keys) == blocks_left


@pytest.fixture
async def pair(start, tmp_path, monkeypatch):
    monkeypatch.setattr(missed_deletes, "BATCH_KEYS", 2)
    monkeypatch.setattr("p2pkv.agent.daemon.TICK_S", 0.05)
    with keeper_thread() as own, keeper_thread() as other:
        yield await Pair().open(
            partial(start, keeper=own, state_dir=str(tmp_path / "own")),
            partial(start, keeper=other, state_dir=str(tmp_path / "other")),
        )


async def test_peer_that_only_the_roster_lists(pair):
    await pair.stop_peer()
    await pair.restart_node()  # it has no member entry for the peer now, as after peer.purge_s
    await pair.delete()
    await pair.expect(await pair.start_peer(), 3)


async def test_deleting_agent_restarts_before_the_peer_returns(pair):
    await pair.stop_peer()
    await pair.delete()
    for _ in range(2):  # the second start reads the compacted journal
        await pair.restart_node()
    await pair.expect(await pair.start_peer(), 3)
    await until(lambda: not list(pair.node._missed_deletes._snapshot()))
    await pair.restart_node()
    assert not pair.node._missed_deletes._owed


async def test_failed_request_to_a_live_peer_is_repeated(pair, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(pair.node.network, "call", AsyncMock(side_effect=PeerUnavailable("it was killed")))
        await pair.delete()
    await pair.expect(pair.peer, 3)


async def test_copies_fetched_from_a_returning_peer_are_deleted(pair, start, monkeypatch):
    def call(node, method, keys):
        with AgentClient(str(node.config.socket_path)) as client:
            buffers = [bytearray(BLOCK) for _ in keys]
            assert all(getattr(client.open(BLUE), method)(keys, buffers, deadline_ms=PATIENCE_S * 1000))

    await pair.stop_peer()
    await pair.delete()
    await asyncio.to_thread(call, pair.node, "put", pair.keys[3:4])
    usable = pair.node.plane.transfers.sources.peers.usable
    with monkeypatch.context() as patch:
        patch.setattr(pair.node.network, "call", AsyncMock(side_effect=PeerUnavailable("not connected yet")))
        peer, third = await pair.start_peer(), await start()
        for node, other in (third, peer), (pair.node, peer), (pair.node, third):
            await node.sees(other, pair.keys)
        await asyncio.to_thread(call, third, "get_into", pair.keys)
        assert third.has(pair.keys) == 8 and not usable(peer.node)
    await pair.expect(third, 4)
    await until(lambda: usable(peer.node))
    assert pair.node.has(pair.keys) == 1


async def test_full_log_forgets_the_oldest_deletions_with_a_warning(pair, monkeypatch, caplog):
    monkeypatch.setattr(missed_deletes, "KEYS_MAX", 3)
    await pair.stop_peer()
    await pair.delete()
    await pair.expect(await pair.start_peer(), 5)
    assert caplog.text.count("has missed more deletions") == 1


async def test_peer_that_never_returns_is_forgotten(pair, monkeypatch):
    await pair.stop_peer()
    await pair.delete()
    missed = pair.node._missed_deletes
    assert list(missed._snapshot())
    monkeypatch.setattr(roster, "REMEMBER_S", 0)
    await until(lambda: not (missed.absent or list(missed._snapshot())))
