"""New PrisKV keys stay out of the deletion log, and an overwritten value still never returns."""

import asyncio
import contextlib
from unittest.mock import Mock

import pytest

from p2pkv.connectors import priskv
from p2pkv.errors import Busy
from p2pkv.wire.deletions import HeldKeys
from tests.unit.agent.deletions.actions import join, stop
from tests.unit.agent.nodes import PATIENCE_S

pytestmark = pytest.mark.usefixtures("patient_agents")


@pytest.fixture
def run(monkeypatch):
    """Call a method of a PrisKV client on a node."""
    monkeypatch.setenv("PRISKV_P2PKV_DEADLINE_MS", str(PATIENCE_S * 1000))
    monkeypatch.setattr("p2pkv.agent.cache.delete.ASK_S", PATIENCE_S)

    def call(node, method, *arguments):
        monkeypatch.setenv("P2PKV_SOCKET", str(node.config.socket_path))
        with contextlib.closing(priskv.PriskvClient("127.0.0.1", 1)) as client:
            return getattr(client, method)(*arguments)

    return lambda *arguments: asyncio.to_thread(call, *arguments)


@pytest.mark.parametrize("absent_has_keys", [False, True])
async def test_new_keys_are_not_logged_while_a_node_restarts(start, returning, run, absent_has_keys):
    node = await start()
    away = await returning()
    await join(node, away)
    assert await run(away if absent_has_keys else node, "setstr", "old", "value") == 0
    await node.sees(away)
    await stop(away, node)
    assert await run(node, "setstr", "new", "value") == 0
    assert not node.plane.deletions.log


@pytest.mark.parametrize("has_listed_its_keys", [False, True])
async def test_overwrite_reaches_an_absent_node_that_the_writer_never_met(start, returning, run, has_listed_its_keys):
    witness = await start()
    away = await returning()
    if not has_listed_its_keys:
        witness.network.on(HeldKeys, Mock(side_effect=Busy("lost")))
    for key in "overwritten", "kept":
        await run(away, "setstr", key, "old")
    await join(witness, away)
    await stop(away, witness)
    writer = await start()
    await join(writer, witness)
    await run(writer, "setstr", "overwritten", "new")
    back = await returning()
    assert await run(back, "getstr", "overwritten") != "old"
    assert await run(back, "getstr", "kept") == "old"


async def test_overwrite_reaches_a_value_that_was_not_announced_yet(start, run):
    writer = await start()
    holder = await start()
    await join(writer, holder)
    holder.network._announces = False
    await run(holder, "setstr", "key", "old")
    await run(writer, "setstr", "key", "new")
    assert await run(holder, "getstr", "key") != "old"
    assert writer.plane.deletions.log
