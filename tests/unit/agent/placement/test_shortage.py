"""When a node's memory counts as short, under virtual time."""

import pytest

from p2pkv.agent.placement.shortage import HOLD_S, MemoryShortage, Totals
from p2pkv.index.chain import Chain
from p2pkv.types import Layout

LAYOUT = Layout(model="m", revision="r", kv_dtype="bf16", block_tokens=16, block_bytes=2 << 20)


class Node:
    def __init__(self, arena_blocks: int = 1_000) -> None:
        self.now = 0.0
        self.totals = Totals(0, 0, 0, 0)
        self.shortage = MemoryShortage(arena_blocks * LAYOUT.block_bytes, lambda: self.totals, lambda: self.now)

    def advance(self, seconds: float, tokens: int = 0, missed: int = 0, evicted: int = 0, deleted: int = 0) -> bool:
        self.now += seconds
        self.totals = Totals(*map(sum, zip(self.totals, (tokens, missed, evicted, deleted), strict=True)))
        self.shortage.update()
        return self.shortage.is_short


@pytest.mark.parametrize(
    ("missed", "evicted", "is_short"),
    [(0, 1_000, False), (400, 1_000, False), (600, 1_000, True), (50_000, 0, False)],
    ids=["only full", "few misses", "short", "evicted by others"],
)
def test_shortage_takes_both_evictions_and_misses(missed: int, evicted: int, is_short: bool) -> None:
    assert Node().advance(1, 100_000, missed, evicted) is is_short


def test_misses_after_a_deletion_count_once_the_arena_evicts_again() -> None:
    node = Node()
    node.advance(1, 1_000, evicted=10)
    node.advance(1, evicted=10, deleted=500)
    assert not node.advance(1, 1_000, missed=1_000)
    assert node.advance(1, 1_000, missed=1_000, evicted=10, deleted=10)


@pytest.mark.parametrize("is_resumed", [False, True])
def test_shortage_ends_on_an_idle_node(is_resumed: bool) -> None:
    node = Node()
    if is_resumed:
        node.shortage.resume()
    else:
        node.advance(1, 1_000, 1_000, 1)
    assert node.advance(HOLD_S - 1)
    assert not node.advance(2)
    assert not node.advance(1, 1_000)


@pytest.mark.parametrize("prompt_blocks", [10, 2_000], ids=["exact", "sampled"])
@pytest.mark.parametrize(("sessions", "is_short"), [(9, False), (13, True)])
def test_hits_that_need_the_pages_prolong_a_shortage(prompt_blocks: int, sessions: int, is_short: bool) -> None:
    node = Node(arena_blocks=10 * prompt_blocks)
    node.shortage.resume()
    for session in [*range(sessions)] * 3:
        hashes = [session.to_bytes(8) + block.to_bytes(8) for block in range(prompt_blocks)]
        node.shortage.on_lookup(Chain.of(LAYOUT.namespace, hashes), LAYOUT, 5 * prompt_blocks * LAYOUT.block_bytes)
        node.advance(HOLD_S / 20, prompt_blocks * LAYOUT.block_tokens)
    assert node.shortage.is_short is is_short
