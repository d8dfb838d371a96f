"""What a stopped agent leaves open."""

import gc

import pytest

from p2pkv.config import Disk, Http
from tests.leaks import open_descriptors
from tests.unit.agent import nodes

pytestmark = [pytest.mark.cluster]

OWNED_UNTIL_FREED = ("anon_inode:", "/memfd:p2pkv-arena")
"""The wakeup descriptors of the native threads, and the arena, which a peer may read until the process exits."""


@pytest.fixture
def without_garbage_collection():
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("without_garbage_collection")
async def test_stopped_agents_have_closed_their_files_and_sockets(start: nodes.Start, tmp_path):
    before = open_descriptors()
    first = await start(disk=Disk(path=(str(tmp_path),), capacity="64MiB"), http=Http(port=0))
    second = await start()
    await second.sees(first, await first.put(2))
    await first.stop()
    await second.stop()

    opened = open_descriptors() - before
    assert [each for each in opened if not each.target.startswith(OWNED_UNTIL_FREED)] == []
