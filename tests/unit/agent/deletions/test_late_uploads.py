"""An upload that lands after a deletion is never read, and is deleted even if its writer never returns."""

import asyncio

import pytest

from p2pkv.agent.deletions import late_uploads
from p2pkv.agent.diagnostics.deletions import catch_up_findings
from p2pkv.index.hashing import index_keys
from tests.cluster.agents import until
from tests.unit.agent.deletions.actions import call, evict, join, shared_blocks, shared_in, stop
from tests.unit.agent.nodes import BLUE, RED

pytestmark = pytest.mark.usefixtures("patient_agents")


def lose_uploads(node, monkeypatch):
    """Make a node's uploads of blocks fail, and return the calls that complete them."""
    objects = node.plane.tiers.lower.shared.store.objects
    write = objects.write
    lost = {}

    def timed_out(name, head, body, still_good):
        if not head:
            return write(name, head, body, still_good)
        content = memoryview(bytes(body))
        lost[name] = lambda: write(name, head, content, lambda: True)
        raise OSError("timed out")

    monkeypatch.setattr(objects, "write", timed_out)
    return lost


async def announce_objects(node, keys):
    shared = node.plane.tiers.lower.shared
    await shared._announce(index_keys(BLUE.namespace, keys))
    await until(lambda: all(shared.has(index_keys(BLUE.namespace, keys))))


@pytest.mark.parametrize("how", ["delete", "evict"])
async def test_late_upload_is_not_read_and_is_deleted_later(start, tmp_path, monkeypatch, how):
    deleter, writer = [await start(shared=shared_in(tmp_path)) for _ in range(2)]
    await join(deleter, writer)
    await deleter.put(1, RED)
    await until(lambda: shared_blocks(tmp_path) == 1)
    lost = lose_uploads(writer, monkeypatch)
    keys = await writer.put(1)
    await until(lambda: lost and writer.ops.eraser.has_lost_uploads())
    await (call(deleter, "delete", keys) if how == "delete" else evict(deleter, tenant="blue"))
    await writer.stop()
    await asyncio.to_thread(*lost.values())

    reader = await start(shared=shared_in(tmp_path))
    await join(reader, deleter)
    await announce_objects(reader, keys)
    assert (await call(reader, "get_into", keys), shared_blocks(tmp_path)) == (0, 2)
    assert "deletions-late-uploads" in [finding.name for finding in catch_up_findings(reader.plane.deletions)]

    monkeypatch.setattr(late_uploads, "UPLOAD_S", 0)
    monkeypatch.setattr(late_uploads, "TURN_S", 0)
    await until(lambda: not reader.plane.deletions.late_uploads and not deleter.plane.deletions.late_uploads)
    assert (await call(reader, "get_into", keys), shared_blocks(tmp_path)) == (0, 1)


async def test_deletion_expects_no_late_upload_in_a_healthy_cell(start, tmp_path):
    deleter, writer, leaver = [await start(shared=shared_in(tmp_path)) for _ in range(3)]
    await join(deleter, writer)
    await join(deleter, leaver)
    await stop(leaver, seen_by=deleter)
    await until(
        lambda: writer.network.peer(leaver.node) is None or writer.network.peer(leaver.node).state.name == "LEFT"
    )
    await call(deleter, "delete", await writer.put(2))
    assert not deleter.plane.deletions.late_uploads
