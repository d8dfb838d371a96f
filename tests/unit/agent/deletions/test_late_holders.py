"""A deletion fails while a peer that held the blocks may still write them to shared storage, and only then."""

import asyncio
import contextlib
import threading
from functools import partial
from unittest.mock import Mock

import pytest

from p2pkv.errors import Busy
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.index.hashing import index_keys
from p2pkv.wire.deletions import Append, Appended
from tests.cluster.agents import until
from tests.unit.agent.deletions.actions import call, held, join, shared_blocks, shared_in
from tests.unit.agent.nodes import BLUE, PATIENCE_S

pytestmark = pytest.mark.usefixtures("patient_agents")
CALL_WITH_TIMEOUT = PeerNetwork.call  # the fixture `start` replaces every timeout


def announcers(node, keys):
    return node.plane.tiers.holders.peers_holding(index_keys(BLUE.namespace, keys))


async def test_deletion_and_its_repetition_fail_until_a_peers_write_has_ended(start, tmp_path, monkeypatch):
    deleter, writer = await start(shared=shared_in(tmp_path)), await start(shared=shared_in(tmp_path))
    await join(deleter, writer)
    objects = writer.plane.tiers.lower.shared.store.objects
    write, uploading, resume = objects.write, threading.Event(), threading.Event()

    def slow_write(name, head, body, still_good):
        uploading.set()
        resume.wait(PATIENCE_S)
        return write(name, head, body, lambda: True)

    monkeypatch.setattr(objects, "write", slow_write)
    monkeypatch.setattr("p2pkv.agent.deletions.replica.APPEND_S", 0.3)
    monkeypatch.setattr(deleter.network, "call", partial(CALL_WITH_TIMEOUT, deleter.network))
    try:
        keys = await writer.put(1)
        await until(lambda: uploading.is_set() and announcers(deleter, keys))
        with pytest.raises(Busy, match="has not confirmed"):
            await call(deleter, "delete", keys)
        await until(lambda: not held(writer, keys) and not announcers(deleter, keys))
        with pytest.raises(Busy, match="has not confirmed"):
            await call(deleter, "delete", keys)
    finally:
        resume.set()

    async with asyncio.timeout(PATIENCE_S):
        while True:  # the writer is still busy with the earlier deletions
            with contextlib.suppress(Busy):
                await call(deleter, "delete", keys)
                break
    assert not shared_blocks(tmp_path)


async def test_holder_gets_more_time_for_more_objects_and_other_peers_do_not(start, tmp_path, monkeypatch):
    deleter, holder, other = [await start(shared=shared_in(tmp_path)) for _ in range(3)]
    await join(deleter, holder)
    await join(deleter, other)
    keys = await holder.put(4)
    await deleter.sees(holder, keys)
    timeouts_s = {}
    patient_call = deleter.network.call

    def record_timeout(node, request, response_type, timeout_s, **more):
        if isinstance(request, Append):
            timeouts_s[node] = timeout_s
        return patient_call(node, request, response_type, timeout_s, **more)

    monkeypatch.setattr(deleter.network, "call", record_timeout)
    monkeypatch.setattr("p2pkv.agent.deletions.replica.APPEND_S", 1.0)
    await call(deleter, "delete", [*keys, *(number.to_bytes(16) for number in range(396))])
    assert timeouts_s == {holder.node: pytest.approx(5.0), other.node: 1.0}


async def test_failure_of_a_holder_counts_until_its_writes_must_have_ended(start, tmp_path, monkeypatch):
    deleter, writer = await start(shared=shared_in(tmp_path)), await start(shared=shared_in(tmp_path))
    await deleter.sees(writer, keys := await writer.put(1))
    await join(deleter, writer)
    monkeypatch.setattr("p2pkv.agent.deletions.late_holders.HUNG_S", 0)
    writer.network.on(Append, Mock(return_value=Appended(shared_succeeded=False)))
    with pytest.raises(Busy, match="has not confirmed"):
        await call(deleter, "delete", keys)
    await writer.stop()
    await until(lambda: not deleter.network.peer(writer.node).alive)
    await call(deleter, "delete", keys)


async def test_late_peer_that_announces_only_the_objects_does_not_fail_a_deletion(start, tmp_path):
    deleter, peer = await start(shared=shared_in(tmp_path)), await start(shared=shared_in(tmp_path))
    await join(deleter, peer)
    keys = await peer.put(2)
    blocks = peer.plane.tiers.blocks
    await until(lambda: all(blocks.lower.shared.has(index_keys(BLUE.namespace, keys))))
    blocks.store.delete_range(BLUE.namespace, keys)
    blocks.publish()
    holders = deleter.plane.tiers.holders
    await until(lambda: announcers(deleter, keys) and not holders.copies_on_peers(BLUE.namespace, keys))
    peer.network.on(Append, Mock(side_effect=Busy("paused")))
    await call(deleter, "delete", keys)
    assert not shared_blocks(tmp_path)


@pytest.mark.parametrize("is_read_only", [False, True])
async def test_blocks_of_a_late_holder_that_writes_nothing_count_as_deleted(start, tmp_path, is_read_only):
    deleter = await start(**({"shared": shared_in(tmp_path)} if is_read_only else {}))
    holder = await start(**({"shared": shared_in(tmp_path, "none")} if is_read_only else {}))
    await deleter.sees(holder, keys := await holder.put(4))
    holder.network.on(Append, Mock(side_effect=Busy("paused")))
    assert await call(deleter, "delete", [*keys, bytes(16)]) == 4
