"""A node that was cut off leaves no deleted block in shared storage, and deletes no other node's objects."""

from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from p2pkv.agent.deletions import shared_writes
from p2pkv.agent.deletions.shared_writes import SharedWrites
from p2pkv.errors import Busy
from p2pkv.index.hashing import index_keys
from p2pkv.store.shared.blocks import SharedStore
from p2pkv.wire.deletions import Append, SyncLog
from p2pkv.wire.eviction import Evict
from tests.cluster.agents import until
from tests.unit.agent.deletions.actions import (
    apart,
    call,
    disk_in,
    evict,
    join,
    shared_blocks,
    shared_in,
    start_alone,
    stop,
)
from tests.unit.agent.nodes import BLUE, RED

pytestmark = pytest.mark.usefixtures("patient_agents")


@pytest.fixture
def storage(tmp_path):
    return tmp_path / "shared"


@pytest.fixture
def writer(start, storage, tmp_path, monkeypatch):
    """Start the agent of a node that has only a state directory and shared storage."""
    monkeypatch.setattr("p2pkv.agent.deletions.replica.APPEND_S", 60)
    monkeypatch.setattr("p2pkv.agent.deletions.contact.PAUSE_S", 60)
    return partial(start, shared=shared_in(storage), state_dir=str(tmp_path / "state"))


async def cut_off(node, peer):
    """Stop all deletions between two agents, for the rest of the first one's run."""
    await join(node, peer)
    for request in Append, SyncLog, Evict:
        node.network.on(request, Mock(side_effect=Busy("cut off")))
    node.network.call = Mock(side_effect=Busy("cut off"))


async def write_while_cut_off(node, peer, storage):
    """Leave four blue and two red objects that the peer, which has no shared storage, cannot delete."""
    await cut_off(node, peer)
    keys = await node.put(4)
    await node.put(2, RED)
    await until(lambda: shared_blocks(storage) == 6)
    await stop(node, peer)
    return keys


async def test_cut_off_node_skips_its_flush_and_says_so(start, writer, storage, caplog):
    peer = await start()
    node = await writer(shared=shared_in(storage, "reused"))
    await node.put(4)
    await cut_off(node, peer)
    await node.stop()
    assert not shared_blocks(storage)
    assert "skipping the flush" in caplog.text


async def test_node_that_was_paused_while_its_last_peer_stopped_skips_its_flush(start, writer, storage, monkeypatch):
    peer = await start()
    node = await writer(shared=shared_in(storage, "reused"))
    await node.put(4)
    await cut_off(node, peer)
    monkeypatch.setattr("p2pkv.agent.deletions.contact.PAUSE_S", 0)
    await stop(peer, node)
    await node.stop()
    assert not shared_blocks(storage)


async def test_only_node_after_a_scale_down_flushes(start, writer, storage, monkeypatch):
    peer = await start()
    node = await writer()
    await join(node, peer)
    await node.stop()
    await peer.stop()
    monkeypatch.setattr("p2pkv.gossip.catch_up.JOIN_S", 0)
    node = await start_alone(writer, monkeypatch, shared=shared_in(storage, "reused"))
    await node.put(4)
    await node.stop()
    assert shared_blocks(storage) == 4


async def test_last_node_of_a_stopping_cell_flushes(start, writer, storage):
    peer = await start()
    node = await writer(shared=shared_in(storage, "reused"))
    await node.put(4)
    await join(node, peer)
    await stop(peer, node)
    await node.stop()
    assert shared_blocks(storage) == 4


@pytest.mark.parametrize("hashes_max", [1, 100])
@pytest.mark.parametrize(("missed", "left"), [("deletion", 3), ("prompt", 3), ("tenant", 2)])
async def test_next_run_deletes_what_a_cut_off_node_wrote(
    start, writer, storage, monkeypatch, missed, left, hashes_max
):
    monkeypatch.setattr(shared_writes, "BLOCKS_MAX", hashes_max)
    monkeypatch.setattr("p2pkv.agent.deletions.contact.Contact.is_in_minority", True)
    peer = await start()
    keys = await write_while_cut_off(await writer(), peer, storage)
    if missed == "deletion":
        await call(peer, "delete", keys[1:])
    elif missed == "prompt":
        await evict(peer, prompt=[(BLUE, index_keys(BLUE.namespace, keys[1:]))])
    else:
        await evict(peer, tenant="blue")
    node = await writer()
    await until(lambda: node.plane.deletions.removals.totals.total())
    assert shared_blocks(storage) == left


async def test_deletion_is_repeated_after_the_storage_has_failed_for_a_whole_run(start, writer, storage, monkeypatch):
    def fail(store, namespace, keys):
        store.backoff.record_failure("delete from", "it is down", write=True)
        return []

    peer = await start()
    await call(peer, "delete", await write_while_cut_off(await writer(), peer, storage))
    with monkeypatch.context() as outage:
        outage.setattr(SharedStore, "delete", fail)
        await stop(await writer(), peer)
    assert shared_blocks(storage) == 6
    await writer()
    await until(lambda: shared_blocks(storage) == 2)


@pytest.mark.parametrize(("was_cut_off", "left"), [(False, 6), (True, 2)])
async def test_returning_node_spares_the_objects_stored_since_an_eviction(start, writer, storage, was_cut_off, left):
    """Only the same blocks as those that a cut-off node wrote are in doubt."""
    peer = await start(shared=shared_in(storage))
    node = await writer()
    await (cut_off if was_cut_off else join)(node, peer)
    keys = await node.put(4)
    await until(lambda: shared_blocks(storage) == 4)
    await stop(node, peer)
    await evict(peer)
    await call(peer, "put", keys)
    await peer.put(2)
    await until(lambda: shared_blocks(storage) == 6)
    await join(await writer(), peer)
    assert shared_blocks(storage) == left


async def test_contact_with_the_cell_confirms_writes(start, writer, storage, monkeypatch):
    monkeypatch.setattr("p2pkv.agent.ops.erase_shared.CONFIRM_SILENCES", 0)
    await start()
    node = await writer()
    await node.put(1)
    await until(lambda: node.plane.deletions.contact.confirmed_at > 0 and shared_blocks(storage) == 1)
    await until(lambda: not node.plane.deletions.shared_writes)


async def test_node_that_reaches_most_agents_puts_no_whole_cache_in_doubt(start, writer, storage, monkeypatch):
    monkeypatch.setattr(shared_writes, "BLOCKS_MAX", 1)
    monkeypatch.setattr("p2pkv.agent.deletions.contact.Contact._unreachable", lambda _: [99])
    peer = await start(shared=shared_in(storage))
    node = await writer()
    await join(node, peer)
    node._update_roster()
    node.ops.eraser.tick()
    await node.put(4)
    await stop(node, peer)
    await evict(peer)
    await peer.put(8)
    await until(lambda: shared_blocks(storage) == 8)
    await join(await writer(), peer)
    assert shared_blocks(storage) == 8


async def test_late_eviction_deletes_the_objects_of_restored_blocks_without_a_state_directory(start, storage, tmp_path):
    coordinator = await start()
    restart = partial(start, peer=apart(coordinator), shared=shared_in(storage), disk=disk_in(tmp_path / "disk"))
    node = await restart()
    await node.put(4)
    await evict(coordinator)
    await node.stop()
    assert shared_blocks(storage) == 4
    await join(await restart(), coordinator)
    assert not shared_blocks(storage)


def test_format_1_opens():
    writes = SharedWrites(Path(__file__).with_name("format-1"), "cell", lambda: 0.0)
    writes.load()
    assert writes.by_cache() == {BLUE: {b"a block's hash"}, RED: None}
    assert writes.mark.position == {2: 5}


async def test_copies_of_a_cut_off_nodes_objects_are_deleted_too(start, writer, storage):
    peer = await start()
    keys = await write_while_cut_off(await writer(), peer, storage)
    await call(peer, "delete", keys)
    assert await call(peer, "put", keys) == 4  # as if it had read them from shared storage
    await writer()
    await until(lambda: not peer.has(keys))
