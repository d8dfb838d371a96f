"""Blocks that were corrupted in kept memory reach neither a local engine nor a peer."""

import pytest

from tests.cluster.agents import visible
from tests.cluster.blocked_transfers import MUTANT
from tests.cluster.blocks import blocks_of
from tests.cluster.corruption import arena_of
from tests.cluster.kept_blocks import CAPACITY, LAYOUT, SIZE, WAIT, assert_served, restart, store

pytestmark = [pytest.mark.cluster]


def test_first_read_of_a_corrupt_adopted_block_misses(cluster):
    [agent] = cluster.start(keeper=True, capacity=CAPACITY, program=[MUTANT, "lazy"])
    cache = agent.open(LAYOUT)
    local, remote = store(cache, 2), store(cache, 2)
    with arena_of(agent) as memory:
        for block in blocks_of([local[1], remote[1]], SIZE):
            memory[memory.find(block)] ^= 1
    cache = restart(agent)
    [peer] = cluster.start(capacity=CAPACITY, seeds=(f"127.0.0.1:{agent.peer_port}",))
    for reader, keys in (cache, local), (peer.open(LAYOUT), remote):
        visible(reader, keys)
        assert_served(reader, keys[:1])
        assert reader.get_into(keys[1:], [bytearray(SIZE)], **WAIT) == [False]
    peer.wait_for_counter("p2pkv_rejected_blocks_total", 1)
