"""Which reuse is confirmed."""

import pytest

from p2pkv.agent.placement.reuse_history import NEW_S, NewBlocks, ReuseHistory
from p2pkv.index.chain import Chain
from p2pkv.index.prefix import PrefixIndex
from p2pkv.types import Tier
from tests.cluster.blocks import new_keys

ARENA_BLOCKS = 64


class Node:
    def __init__(self):
        self.now = 0.0
        self._index = PrefixIndex(max_nodes=1)
        self.history = ReuseHistory(self._index, NewBlocks(ARENA_BLOCKS, lambda namespace: 1, lambda: self.now))

    def request(self, hashes):
        """Look up and store a prompt, and return the number of its confirmed blocks."""
        prompt = Chain.of(1, hashes)
        self.history.on_lookup(prompt)
        self._index.apply(0, prompt.keys, Tier.DRAM)
        return len(self.history.confirmed(prompt.keys))


@pytest.mark.parametrize("between", ["time", "other prompts"])
def test_rapid_turns_are_confirmed_once_they_are_no_longer_new(between):
    node = Node()
    chat = new_keys(8)
    assert node.request(chat) == node.request(chat) == 0
    if between == "time":
        node.now += 2 * NEW_S
    else:
        for _ in range(3):
            node.request(new_keys(ARENA_BLOCKS))
    for _ in range(2):
        chat += new_keys(4)
        assert node.request(chat) == len(chat)


def test_old_system_prompt_confirms_no_document():
    node = Node()
    system = new_keys(4)
    for _ in range(2):
        node.request(system + new_keys(8))
    node.now += 2 * NEW_S
    document = system + new_keys(8)
    assert [node.request(document + new_keys(1)) for _ in range(3)] == [len(system)] * 3
