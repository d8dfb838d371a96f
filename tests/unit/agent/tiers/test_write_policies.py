"""What real agents write to an idle disk."""

import asyncio
import os

import pytest

from p2pkv.client import AgentClient
from p2pkv.config.settings import Disk
from tests.cluster.agents import until
from tests.unit.agent.nodes import ARENA_BLOCKS, BLOCK, BLUE, PATIENCE_S


def new_keys(count):
    return [os.urandom(32) for _ in range(count)]


async def request(node, cached, new, answer=()):
    """Act as an engine that has ``cached`` in its own memory, and wait until the disk is idle."""

    def run():
        with AgentClient(str(node.config.socket_path)) as client:
            cache = client.open(BLUE)
            cache.match(cached + new, deadline_ms=PATIENCE_S * 1000)
            stored = [*new, *answer]
            cache.put(stored, [bytes(BLOCK)] * len(stored), before=cached, deadline_ms=PATIENCE_S * 1000)

    await asyncio.to_thread(run)
    await until(lambda: not node.plane.tiers.lower.disk.demotion.waiting)


def on_disk(node, keys):
    return node.plane.tiers.lower.disk.store.present(BLUE.namespace, keys).count(1)


@pytest.fixture
def with_disk(start, tmp_path):
    return lambda **settings: start(disk=Disk(path=(str(tmp_path),), capacity="128MiB", stop_s=0, **settings))


async def test_large_arrival_evicts_nothing_that_an_idle_disk_could_have_had(with_disk):
    node = await with_disk()
    prompts = [new_keys(ARENA_BLOCKS // 5) for _ in range(4)]
    for keys in prompts:
        await request(node, [], keys)
    node.plane.tiers.blocks.reserve_range(BLUE.namespace, new_keys(ARENA_BLOCKS * 3 // 4))
    assert all(on_disk(node, keys) == len(keys) for keys in prompts)


async def test_reused_counts_a_hit_that_needs_no_lookup(with_disk):
    node = await with_disk(write="reused")
    keys = new_keys(8)
    await request(node, [], keys)
    assert not on_disk(node, keys)
    node.plane.placement.reuse.on_engine_hit(BLUE.namespace, keys)
    await until(lambda: on_disk(node, keys) == len(keys))


async def test_reused_covers_a_whole_chat_but_not_what_follows_a_system_prompt(with_disk):
    node = await with_disk(write="reused")
    system = new_keys(8)
    questions = [new_keys(2) for _ in range(6)]
    for question in questions:
        await request(node, [], system + question)
    turn = new_keys(3)
    answer = new_keys(2)
    await request(node, system + questions[-1], turn, answer)
    assert on_disk(node, system + questions[-1] + turn + answer) == 15
    # The second request cannot be told from a continuation.
    assert [on_disk(node, question) for question in questions[2:-1]] == [0, 0, 0]
