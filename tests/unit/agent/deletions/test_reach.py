"""A missed deletion removes only what it names, and spares what is provably newer, on real agents."""

import msgspec
import pytest

from p2pkv.agent.deletions import log
from p2pkv.agent.diagnostics.deletions import catch_up_findings, deletion_findings
from p2pkv.wire.deletions import Stream
from tests.cluster.agents import until
from tests.unit.agent.deletions.actions import (
    age_entries,
    apart,
    call,
    disk_in,
    evict,
    findings,
    held,
    join,
    shared_blocks,
    shared_in,
    start_alone,
    stop,
)
from tests.unit.agent.nodes import BLUE, RED

pytestmark = pytest.mark.usefixtures("patient_agents")

OTHER_MODEL = BLUE.replace(model="other")
HOUR_MS = 3_600_000


@pytest.fixture
def short_log(monkeypatch):
    monkeypatch.setattr(log, "STREAM_BYTES_MAX", 3 * log.ENTRY_OVERHEAD_BYTES)


@pytest.mark.parametrize("deletions", [1, 5], ids=["entries", "gap"])
async def test_old_node_that_joins_removes_nothing_from_a_newer_cell(start, short_log, tmp_path, deletions):
    old = await start(state_dir=str(tmp_path / "old"))
    keys = await old.put(4)
    for _ in range(deletions):
        await call(old, "delete", keys[:1])
        await old.plane.retention.release("blue", "chat")
    await evict(old, model=BLUE.model)
    await old.stop()

    shared = shared_in(tmp_path / "shared")
    first = await start(shared=shared)
    second = await start(disk=disk_in(tmp_path / "disk"))
    await call(first, "put", keys)
    await second.sees(first, keys)
    assert await call(second, "get_into", keys) == 4
    await first.plane.retention.retain(BLUE, keys, "chat", HOUR_MS)
    await until(lambda: shared_blocks(tmp_path / "shared") == 4)

    old = await start(state_dir=str(tmp_path / "old"), peer=apart(old))
    age_entries(old)
    await join(first, old)
    await join(second, old)
    assert (held(first, keys), held(second, keys), shared_blocks(tmp_path / "shared")) == (4, 4, 4)
    assert first.plane.retention.table.has("blue", "chat")
    assert not findings(first)


async def test_restored_blocks_and_leases_that_are_newer_than_an_entry_stay(start, returning):
    old = await start()
    await evict(old)
    await old.plane.retention.release("blue", "chat")
    age_entries(old)
    node = await returning(peer=apart(old))
    keys = await node.put(4)
    await node.plane.retention.retain(BLUE, keys, "chat", HOUR_MS)
    await node.stop()
    node = await returning()
    assert node.plane.deletions.log.position == old.plane.deletions.log.position
    assert (held(node, keys), len(node.plane.retention.table)) == (4, 1)


@pytest.mark.parametrize("holder_has_ages", [True, False])
async def test_copies_on_younger_nodes_keep_the_age_of_their_source(start, holder_has_ages):
    holder = await start()
    keys = await holder.put(4)
    if not holder_has_ages:
        holder.network.set_card(msgspec.structs.replace(holder.network.card, oldest_starts=[]))
    coordinator = await start(peer=apart(holder))
    await evict(coordinator)
    for _ in range(2):
        reader = await start(peer=apart(holder))
        await join(reader, holder)
        await reader.sees(holder, keys)
        assert await call(reader, "get_into", keys) == 4
        await stop(holder, reader)
        holder = reader
    await join(holder, coordinator)
    assert not held(holder, keys)


async def test_old_blocks_of_one_tenant_do_not_age_the_new_ones_of_another(start, returning):
    node = await returning()
    old = await node.put(2, RED)
    await node.stop()
    coordinator = await start()
    await evict(coordinator)
    await coordinator.plane.retention.release("blue", "chat")
    node = await returning(peer=apart(node))
    node.plane.deletions._age.started_at += 60  # so that no delay on a busy machine makes the order doubtful
    new = await node.put(4)
    await node.plane.retention.retain(BLUE, new, "chat", HOUR_MS)
    await join(node, coordinator)
    assert (held(node, old, RED), held(node, new), len(node.plane.retention.table)) == (0, 4, 1)


async def test_restored_blocks_keep_their_age(start, returning, caplog):
    node = await returning()
    keys = await node.put(4)
    await node.stop()
    coordinator = await start()
    await evict(coordinator, tenant="blue")
    node = await returning(peer=apart(node))
    await join(node, coordinator)
    assert not held(node, keys)
    [finding] = catch_up_findings(node.plane.deletions)
    assert "4 blocks of model 'm' (tenant 'blue')" in finding.text and "eviction" in finding.text
    assert finding.text in caplog.text
    assert node.plane.deletions.removals.totals[Stream.BLOCKS] == 4


@pytest.mark.parametrize("reader_is_older", [False, True])
async def test_late_eviction_spares_the_objects_that_a_node_has_only_read(
    start, tmp_path, monkeypatch, reader_is_older
):
    shared = shared_in(tmp_path / "shared")
    seed = await start(shared=shared)
    settings = {"peer": apart(seed), "disk": disk_in(tmp_path / "disk")}
    if reader_is_older:
        reader = await start(**settings)
        await reader.put(1)
        await reader.stop()
    await evict(seed)
    keys = await seed.put(4)
    await until(lambda: shared_blocks(tmp_path / "shared") == 4)
    reader = await start(shared=shared, **settings)
    await until(lambda: reader.state.ready)
    assert await call(reader, "get_into", keys) == 4
    await join(reader, seed)
    assert shared_blocks(tmp_path / "shared") == 4


async def test_gap_spares_other_tenants_and_models_of_a_running_node(start, short_log):
    deleter = await start()
    node = await start(peer=apart(deleter))
    stored = {layout: await node.put(4, layout) for layout in (BLUE, RED, OTHER_MODEL)}
    for key in stored[BLUE]:
        await call(deleter, "delete", [key])
    await join(node, deleter)
    assert [held(node, keys, layout) for layout, keys in stored.items()] == [0, 4, 4]
    [finding] = deletion_findings(node.plane.deletions)
    assert "model 'm' (tenant 'blue')" in finding.text


async def test_gap_is_quiet_on_a_returning_node_that_it_does_not_concern(start, returning, short_log):
    deleter = await start()
    node = await returning()
    keys = await node.put(4, RED)
    await node.plane.retention.retain(RED, keys, "chat", HOUR_MS)
    await stop(node, deleter)
    for key in keys:
        await call(deleter, "delete", [key])
        await deleter.plane.retention.release("blue", "chat")
    node = await returning()
    assert (held(node, keys, RED), len(node.plane.retention.table), findings(node)) == (4, 1, [])


async def test_lost_log_of_a_cell_without_state_directories_spares_other_tenants(start, tmp_path, monkeypatch):
    first, second = [await start(disk=disk_in(tmp_path / name)) for name in "ab"]
    await first.put(1)
    blue = await second.put(2)
    red = await second.put(2, RED)
    await stop(second, first)
    await call(first, "delete", blue)
    await first.stop()
    await start_alone(start, monkeypatch, disk=disk_in(tmp_path / "a"))
    second = await start(disk=disk_in(tmp_path / "b"))
    assert (held(second, blue), held(second, red, RED)) == (0, 2)


async def test_tenant_with_the_longest_name_releases_only_its_own_lease(start, monkeypatch):
    monkeypatch.setattr("p2pkv.agent.deletions.replica.APPEND_S", 60)
    asked = await start()
    holder = await start()
    long_named = BLUE.replace(tenant="t" * 512)
    for layout in BLUE, long_named:
        await holder.plane.retention.retain(layout, await holder.put(2, layout), "chat", HOUR_MS)
    await asked.sees(holder)
    assert (await asked.plane.retention.release(long_named.tenant, "chat")).blocks == 2
    assert [entry.layout for entry in holder.plane.retention.table] == [BLUE]
    assert not list(catch_up_findings(holder.plane.deletions))
