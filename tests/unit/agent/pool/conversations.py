"""Conversations on a simulated pool, and their hit rate."""

from __future__ import annotations

import random
from collections.abc import Sequence

from p2pkv.bench.sim.pool import Cell, replay
from p2pkv.bench.trace import Request

BLOCKS = 512


def prompt(name: int, length: int) -> list[int]:
    return [1_000 * name + place for place in range(length)]


def hashes(chain: Sequence[int]) -> list[bytes]:
    return [key.to_bytes(8, "little") for key in chain]


def conversations(requests: int, at_once: int) -> list[Request]:
    """Return conversations that share a system prompt and grow by three blocks a turn."""
    rng, turns, trace = random.Random(5), dict.fromkeys(range(1, at_once + 1), 0), []
    for number in range(requests):
        name = rng.choice(list(turns))
        turns[name] += 1
        trace.append(Request(number / 10, prompt(0, 8) + prompt(name, 3 * turns[name])))
        if turns[name] == 12:
            turns[max(turns) + 1] = 0
            del turns[name]
    return trace


def hit_rate(cell: Cell, trace: Sequence[Request], busy_nodes: int) -> float:
    rng = random.Random(1)
    totals = replay(cell, trace, lambda _: rng.randrange(busy_nodes), lambda _: None)
    assert totals.sent <= totals.requested
    for node in cell.nodes:
        node.store.check_integrity()
    return totals.hits / totals.requested
