"""New PrisKV keys stay out of the deletion log, and an overwritten value still never returns."""

import asyncio
import contextlib
from unittest.mock import Mock

import pytest

from p2pkv.agent.deletions import log
from p2pkv.connectors import priskv
from p2pkv.errors import Busy
from p2pkv.wire.deletions import HeldKeys
from tests.cluster.agents import until
from tests.unit.agent.deletions.actions import apart, disk_in, join, stop
from tests.unit.agent.nodes import PATIENCE_S

pytestmark = pytest.mark.usefixtures("patient_agents")


def entries(node):
    return sum(node.plane.deletions.log.position.values())


@pytest.fixture
def run(monkeypatch):
    """Call a method of a PrisKV client on a node."""
    monkeypatch.setenv("PRISKV_P2PKV_DEADLINE_MS", str(PATIENCE_S * 1000))
    monkeypatch.setattr("p2pkv.agent.cache.delete.ASK_S", PATIENCE_S)
    monkeypatch.setattr("p2pkv.agent.deletions.replica.APPEND_S", PATIENCE_S)

    def call(node, method, *arguments):
        monkeypatch.setenv("P2PKV_SOCKET", str(node.config.socket_path))
        with contextlib.closing(priskv.PriskvClient("127.0.0.1", 1)) as client:
            return getattr(client, method)(*arguments)

    async def call_when_ready(node, *arguments):
        await until(lambda: node.state.ready)
        return await asyncio.to_thread(call, node, *arguments)

    return call_when_ready


@pytest.mark.parametrize("absent_has_keys", [False, True])
async def test_new_keys_are_not_logged_while_a_node_restarts(start, returning, run, absent_has_keys):
    node = await start()
    away = await returning()
    await join(node, away)
    assert await run(away if absent_has_keys else node, "setstr", "old", "value") == 0
    await node.sees(away)
    await stop(away, node)
    for key in "abcde":
        assert await run(node, "setstr", key, "value") == 0
    assert entries(node) == 1 + absent_has_keys  # one announcement by each node that has stored
    assert await run(await returning() if absent_has_keys else node, "getstr", "old") == "value"


@pytest.mark.parametrize(
    ("absence", "other_value"), [("listed", "old"), ("crash", "old"), ("long", None), ("unknown", None)]
)
async def test_overwrite_reaches_an_absent_node(start, returning, run, monkeypatch, absence, other_value):
    monkeypatch.setattr(log, "STREAM_BYTES_MAX", 20 * log.ENTRY_OVERHEAD_BYTES)
    writer = await start()
    away = await returning()
    if absence != "listed":
        writer.network.on(HeldKeys, Mock(side_effect=Busy("lost")))
    await join(writer, away)
    await run(writer, "setstr", "first", "value")
    for key in "overwritten", "other":
        await run(away, "setstr", key, "old")
    await writer.sees(away)
    await stop(away, writer)
    if absence == "unknown":
        await writer.stop()
        writer = await start()
    for number in range(25 if absence == "long" else 1):
        await run(writer, "setstr", str(number), "value")
    await run(writer, "setstr", "overwritten", "new")
    assert not writer.plane.deletions.log.snapshot().dropped
    back = await returning()
    assert await run(back, "getstr", "overwritten") != "old"
    assert await run(back, "getstr", "other") == other_value


@pytest.mark.parametrize(("stores", "value"), [(2, "old"), (25, None)])
async def test_writer_that_has_not_joined_logs_its_stores_within_a_limit(start, run, monkeypatch, stores, value):
    monkeypatch.setattr(log, "STREAM_BYTES_MAX", 20 * log.ENTRY_OVERHEAD_BYTES)
    holder = await start()
    await run(holder, "setstr", "key", "old")
    writer = await start(peer=apart(holder))
    monkeypatch.setattr(type(writer.network), "synced", False)
    for number in range(stores):
        await run(writer, "setstr", str(number), "value")
    assert not writer.plane.deletions.log.snapshot().dropped
    await join(writer, holder)
    assert await run(holder, "getstr", "key") == value


async def test_overwrite_reaches_a_disk_that_was_removed(start, run, tmp_path):
    disk = disk_in(tmp_path / "disk")
    for settings, value in ({"disk": disk}, "old"), ({}, "new"):
        node = await start(state_dir=str(tmp_path / "state"), **settings)
        for key in value, "key":
            await run(node, "setstr", key, value)
        await node.stop()
    node = await start(state_dir=str(tmp_path / "state"), disk=disk)
    assert await run(node, "getstr", "key") is None


async def test_overwrite_reaches_a_value_that_was_not_announced_yet(start, run):
    writer = await start()
    holder = await start()
    await join(writer, holder)
    await run(writer, "setstr", "first", "value")
    holder.network._announces = False
    await run(holder, "setstr", "key", "old")
    await run(writer, "setstr", "key", "new")
    assert await run(holder, "getstr", "key") != "old"
    assert entries(writer) == 3
