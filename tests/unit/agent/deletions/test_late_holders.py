"""A deletion fails while a peer that held the blocks may still write them to shared storage, and only then."""

import threading
from unittest.mock import Mock

import pytest

from p2pkv.errors import Busy
from p2pkv.index.hashing import index_keys
from p2pkv.wire.deletions import Append, Appended
from tests.cluster.agents import until
from tests.unit.agent.deletions.actions import call, held, join, shared_blocks, shared_in
from tests.unit.agent.nodes import BLUE, PATIENCE_S

pytestmark = pytest.mark.usefixtures("patient_agents")
APPEND_S = "p2pkv.agent.deletions.replica.APPEND_S"


def announcers(node, keys):
    return node.plane.tiers.holders.peers_holding(index_keys(BLUE.namespace, keys))


async def test_deletion_and_its_repetition_fail_until_a_peers_write_has_ended(start, tmp_path, monkeypatch):
    deleter, writer = await start(shared=shared_in(tmp_path)), await start(shared=shared_in(tmp_path))
    await join(deleter, writer)
    objects = writer.plane.tiers.blocks.shared.store.objects
    write, uploading, resume = objects.write, threading.Event(), threading.Event()

    def slow_write(name, head, body, still_good):
        uploading.set()
        resume.wait(PATIENCE_S)
        return write(name, head, body, lambda: True)

    monkeypatch.setattr(objects, "write", slow_write)
    monkeypatch.setattr(APPEND_S, 0.3)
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
    monkeypatch.setattr(APPEND_S, PATIENCE_S)
    await call(deleter, "delete", keys)
    assert not shared_blocks(tmp_path)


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
    await until(lambda: all(blocks.shared.has(index_keys(BLUE.namespace, keys))))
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
