"""Deleted blocks do not return with a node, its kept memory or a disk, on real agents."""

import threading
from functools import partial
from unittest.mock import Mock

import msgspec
import pytest

from p2pkv.agent.deletions import log
from p2pkv.config import Shared
from p2pkv.errors import Busy
from p2pkv.index.hashing import index_keys
from p2pkv.index.ownership import OwnershipLog
from p2pkv.wire.deletions import Append
from tests.cluster.agents import until
from tests.cluster.keepers import keeper_thread
from tests.cluster.tiers import objects
from tests.unit.agent.deletions.actions import age_entries, call, disk_in, evict, findings, held, start_alone, stop
from tests.unit.agent.nodes import BLUE, PATIENCE_S, RED

pytestmark = pytest.mark.usefixtures("patient_agents")


async def test_node_learns_from_any_peer_before_it_announces_blocks(start, returning, monkeypatch):
    deleter, away = await start(), await returning()
    blue, red = await away.put(8), await away.put(2, RED)
    await stop(away, deleter)
    await call(deleter, "delete", blue[3:])
    settings = msgspec.structs.replace(away.config.peer, port=away.network.port)
    await deleter.sees(successor := await start(peer=settings))  # at the absent node's address
    assert (await evict(deleter, tenant="red")).state == "complete"
    await call(successor, "put", blue[7:])
    await stop(deleter, successor)

    announced, poll = bytearray(), OwnershipLog.poll

    def record(*arguments, **named):
        deltas = poll(*arguments, **named)
        announced.extend(b"".join(keys for delta in deltas for keys in delta.keys_by_tier))
        return deltas

    monkeypatch.setattr(OwnershipLog, "poll", record)
    back = await returning()
    assert (held(back, blue), held(back, red, RED)) == (3, 0)
    await successor.sees(back, blue[:3])
    assert index_keys(BLUE.namespace, blue[3:4]) not in announced
    await back.sees(successor, blue[7:])
    assert await call(back, "get_into", blue[7:]) == 1


async def test_blocks_that_were_stored_again_survive_restarts(start, returning):
    peer, node = await start(), await returning()
    await peer.sees(node, keys := await node.put(4))
    assert await call(peer, "delete", keys) == 4
    await evict(peer)
    await call(node, "put", keys)
    await stop(node, peer)
    assert held(await returning(), keys) == 4


async def test_node_that_is_behind_the_whole_log_is_emptied(start, returning, monkeypatch):
    monkeypatch.setattr(log, "STREAM_BYTES_MAX", 3 * log.ENTRY_OVERHEAD_BYTES)
    peer, node = await start(), await returning()
    keys, own = await node.put(8), await peer.put(1)
    await stop(node, peer)
    for key in keys[4:]:
        await call(peer, "delete", [key])
    node, newcomer = await returning(), await start()
    assert (held(node, keys), held(peer, own)) == (0, 1)
    assert (findings(node), findings(newcomer)) == (["deletions-missed"], [])


@pytest.mark.parametrize(("releases", "left"), [(1, 1), (5, 0)])
async def test_releases_reach_a_returning_node_and_never_cost_blocks(start, returning, monkeypatch, releases, left):
    monkeypatch.setattr(log, "STREAM_BYTES_MAX", 3 * log.ENTRY_OVERHEAD_BYTES)
    peer, node = await start(), await returning()
    keys = await node.put(4)
    for lease in "ab":
        await node.plane.retention.retain(BLUE, keys, lease, 3_600_000)
    await stop(node, peer)
    for _ in range(releases):
        assert (await peer.plane.retention.release("blue", "a")).unreachable == 0
    node = await returning()
    assert (len(node.plane.retention.table), held(node, keys)) == (left, 4)


async def test_evicted_prompt_empties_only_the_caches_that_its_coordinator_did_not_know(start, returning):
    peer, node, unknown = await start(), await returning(), BLUE.replace(revision="older")
    older, keys, red = await node.put(2, unknown), await node.put(4), await node.put(2, RED)
    await stop(node, peer)
    await evict(peer, prompt=[(BLUE, index_keys(BLUE.namespace, keys[1:]))])
    node = await returning()
    assert (held(node, keys), held(node, older, unknown), held(node, red, RED)) == (1, 0, 2)


async def test_disk_that_is_put_back_catches_up_alone(start, tmp_path):
    with keeper_thread() as keeper:
        restart = partial(start, keeper=keeper, state_dir=str(tmp_path / "state"))
        node = await restart(disk=disk_in(tmp_path / "disk"))
        blue, red = await node.put(4), await node.put(2, RED)
        await node.stop()
        await evict(node := await restart(), tenant="blue")
        await call(node, "put", blue[:1])
        await node.stop()
        node = await restart(disk=disk_in(tmp_path / "disk"))
        assert (held(node, blue), node.plane.tiers.lower.disk.store.count(RED.namespace)) == (1, len(red))


async def test_node_that_returns_alone_says_so_and_catches_up_later(start, returning, tmp_path, monkeypatch):
    peer, node = await start(state_dir=str(tmp_path / "peer")), await returning()
    await peer.sees(node, keys := await node.put(4))
    await stop(node, peer)
    await call(peer, "delete", keys[1:])
    await peer.stop()
    monkeypatch.setattr("p2pkv.gossip.catch_up.REJOIN_S", 0)
    node = await returning()
    assert findings(node) == ["deletions-unconfirmed"]
    await start(state_dir=str(tmp_path / "peer"))
    await until(lambda: held(node, keys) == 1 and not findings(node))


async def test_no_node_reads_deleted_blocks_from_a_peer_that_missed_the_deletion(start, monkeypatch):
    deleter, reader, holder = await start(), await start(), await start()
    await reader.sees(holder, keys := await holder.put(4))
    await deleter.sees(reader)
    for each in deleter, reader, holder:
        monkeypatch.setattr(each.plane.deletions, "_sync_later", Mock())
    holder.network.on(Append, Mock(side_effect=Busy("paused")))
    await call(deleter, "delete", keys[2:])
    assert (await call(reader, "get_into", keys[:2]), held(holder, keys)) == (2, 4)
    assert (await call(reader, "get_into", keys), held(holder, keys)) == (2, 2)


async def test_missed_release_does_not_end_a_later_lease_with_the_same_id(start, monkeypatch):
    asked, holder = await start(), await start()
    await asked.sees(holder, keys := await holder.put(4))
    monkeypatch.setattr(asked.plane.deletions, "_sync_later", Mock())
    holder.network.on(Append, Mock(side_effect=Busy("paused")))
    await asked.plane.retention.release("blue", "chat")
    assert (await asked.plane.retention.retain(BLUE, keys, "chat", 3_600_000)).node == holder.node
    await asked.plane.deletions.sync(holder.node)
    assert holder.plane.retention.table.has("blue", "chat")


async def test_disk_from_another_cell_empties_no_peer(start, tmp_path):
    await call(foreign := await start(disk=disk_in(tmp_path / "disk")), "delete", [bytes(16)])
    await foreign.stop()
    node = await start(disk=disk_in(tmp_path / "disk"), state_dir=str(tmp_path / "state"))
    keys = await (peer := await start(peer=node.config.peer)).put(1)
    node.network.greet([f"127.0.0.1:{peer.network.port}"])
    await node.sees(peer)
    await node.plane.deletions.sync(peer.node)
    assert (held(peer, keys), findings(peer)) == (1, [])


async def test_deletion_outlasts_a_restart_of_a_cell_without_state_directories(start, tmp_path, monkeypatch):
    first, second = [await start(disk=disk_in(tmp_path / name)) for name in "ab"]
    own, keys = await first.put(1), await second.put(1)
    await stop(second, first)
    await call(first, "delete", keys)
    await first.stop()
    first = await start_alone(start, monkeypatch, disk=disk_in(tmp_path / "a"))
    assert findings(first) == ["deletions-unconfirmed"]
    second = await start(disk=disk_in(tmp_path / "b"))
    assert (held(first, own), held(second, keys)) == (1, 0)


async def test_missed_release_is_not_undone_by_a_hand_over(start, monkeypatch):
    asked, holder = await start(), await start()
    await asked.put(1)
    await asked.sees(holder, keys := await holder.put(4))
    await holder.plane.retention.retain(BLUE, keys, "chat", 3_600_000)
    monkeypatch.setattr(asked.plane.deletions, "_sync_later", Mock())
    monkeypatch.setattr("p2pkv.agent.deletions.replica.APPEND_S", PATIENCE_S)
    holder.network.on(Append, Mock(side_effect=Busy("paused")))
    await asked.plane.retention.release("blue", "chat")
    await holder.drain()
    assert not len(asked.plane.retention.table)


async def test_restarted_seed_keeps_what_it_stores_before_its_peers_find_it(start):
    await evict(peer := await start())
    age_entries(peer)
    keys = await (seed := await start(peer=peer.config.peer)).put(1)
    peer.network.greet([f"127.0.0.1:{seed.network.port}"])
    await peer.sees(seed)
    await peer.plane.deletions.sync(seed.node)
    assert held(seed, keys) == 1


async def test_node_that_returns_alone_writes_nothing_to_shared_storage(start, tmp_path, monkeypatch):
    with keeper_thread() as keeper:
        peer, node = await start(), await start(keeper=keeper)
        await node.put(4)
        await node.stop()
        await peer.stop()
        await (
            await start_alone(start, monkeypatch, keeper=keeper, shared=Shared(url=str(tmp_path), capacity=""))
        ).stop()
    assert not objects(tmp_path)


async def test_deletion_fails_if_absent_nodes_may_never_learn_of_it(start, returning, tmp_path, monkeypatch):
    node, away = await start(state_dir=str(tmp_path / "own")), await returning()
    await node.sees(away)
    await stop(away, node)
    monkeypatch.setattr("os.fdatasync", Mock(side_effect=OSError("no space")))
    with pytest.raises(Busy, match="neither saved nor received"):
        await call(node, "delete", [bytes(16)])
    assert (await evict(node)).state == "incomplete"


async def test_eviction_fails_if_only_an_absent_node_has_shared_storage(start, tmp_path):
    node, away = await start(), await start(shared=Shared(url=str(tmp_path), capacity=""))
    await node.sees(away)
    await stop(away, node)
    assert "shared storage" in (await evict(node)).unconfirmed[0].reason


async def test_running_node_applies_a_missed_eviction_to_all_tiers(start, tmp_path, monkeypatch):
    shared = Shared(url=str(tmp_path / "shared"), write="through", capacity="")
    (tmp_path / "shared").mkdir()
    coordinator = await start()
    apart = msgspec.structs.replace(coordinator.config.peer, seeds=())
    node = await start(peer=apart, disk=disk_in(tmp_path / "disk"), shared=shared)
    blue, red = await node.put(4), await node.put(2, RED)
    await until(lambda: objects(tmp_path / "shared") == 6)
    await evict(coordinator, tenant="blue")
    node.network.greet([f"127.0.0.1:{coordinator.network.port}"])
    await until(lambda: objects(tmp_path / "shared") == 2 and not node.plane.store.fences)
    assert (held(node, blue), held(node, red, RED)) == (0, 2)


async def test_stopping_node_flushes_to_shared_storage_while_it_is_a_member(start, tmp_path, monkeypatch):
    node = await start(shared=Shared(url=str(tmp_path), capacity="", stop_s=PATIENCE_S))
    await node.put(4)
    written, leave = [], node.network.leave
    monkeypatch.setattr(node.network, "leave", lambda: (written.append(objects(tmp_path)), leave()))
    await node.stop()
    assert written[0] == 4


async def test_delete_reports_a_failure_of_shared_storage(start, tmp_path, monkeypatch):
    node = await start(shared=Shared(url=str(tmp_path), capacity=""))
    keys = await node.put(1)
    monkeypatch.setattr(node.plane.tiers.lower.shared.store.objects, "delete", Mock(side_effect=OSError("down")))
    with pytest.raises(Busy, match="shared storage failed"):
        await call(node, "delete", keys)
    assert not held(node, keys)


async def test_hung_disk_and_state_directory_do_not_stop_deletions(start, tmp_path, monkeypatch):
    node, resume = await start(disk=disk_in(tmp_path / "disk"), state_dir=str(tmp_path / "state")), threading.Event()
    keys, [disk] = await node.put(4), node.plane.tiers.lower.disk.store.all
    await until(
        lambda: disk.count(BLUE.namespace) == 4 and not node.plane.tiers.lower.disk.demotion.is_writing(BLUE.namespace)
    )
    monkeypatch.setattr(disk, "_journal_deletions", resume.wait)
    monkeypatch.setattr("os.fdatasync", lambda fd: resume.wait())
    monkeypatch.setattr("p2pkv.file_threads.SLOW_S", 0.01)
    monkeypatch.setattr("p2pkv.file_threads.HUNG_S", 0)
    try:
        assert [await call(node, "delete", [key]) for key in keys] == [1] * 4
        assert (held(node, keys), findings(node)) == (0, ["deletions-not-saved"] * 2)
    finally:
        resume.set()
    await until(lambda: not findings(node))
