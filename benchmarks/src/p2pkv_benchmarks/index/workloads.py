"""Deterministic workloads for the prefix index benchmark. A workload assigns chains to nodes, where a chain is a
sequence of random block keys that represents one prompt.

* ``disjoint``: every node has its own chains.
* ``shared``: each chain starts with one of a few long prefixes that are common to all nodes, like system prompts.
* ``replicated``: all nodes have the same chains.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator
from typing import Final, NamedTuple

WORKLOADS: Final = ("disjoint", "shared", "replicated")
CHAIN: Final = 512
PREFIX: Final = 256
PREFIXES: Final = 8


class Workload(NamedTuple):
    """A workload for the prefix index benchmark.

    Attributes:
        events: the insertions in order. Each is a pair of a node and its concatenated 8-byte block keys.
        entries: the number of distinct (node, key) pairs.
        chains: the sequences of block keys, one per prompt, that queries may look up.
    """

    name: str
    events: list[tuple[int, bytes]]
    entries: int
    chains: list[bytes]


def make(name: str, nodes: int, blocks: int, seed: int = 1) -> Workload:
    """Generate an index workload with ``blocks`` keys per node. The keys are split into chains of :data:`CHAIN` keys,
    and any remaining keys form one shorter chain.

    For the ``shared`` workload, the shorter chain must have at least :data:`PREFIX` keys.
    """
    rng = random.Random(seed)
    lengths = [CHAIN] * (blocks // CHAIN) + ([blocks % CHAIN] if blocks % CHAIN else [])

    def chain(length: int) -> bytes:
        return rng.randbytes(8 * length)

    numbers = range(1, nodes + 1)
    entries = nodes * blocks
    if name == "replicated":
        common = [chain(length) for length in lengths]
        events = [(node, keys) for keys in common for node in numbers]
    elif name == "shared":
        prefixes = [chain(PREFIX) for _ in range(PREFIXES)]
        events, known = [], set[tuple[int, int]]()
        for length, node in itertools.product(lengths, numbers):
            prefix = rng.randrange(PREFIXES)
            if (node, prefix) in known:
                entries -= PREFIX
            known.add((node, prefix))
            events.append((node, prefixes[prefix] + chain(length - PREFIX)))
    else:
        events = [(node, chain(length)) for length in lengths for node in numbers]
    whole = [keys for _, keys in events if len(keys) == 8 * CHAIN]
    return Workload(name, events, entries, list(dict.fromkeys(whole)))


def cut(events: list[tuple[int, bytes]], blocks: int) -> Iterator[tuple[int, bytes]]:
    """Split index insertions, given as (node, keys) pairs, into smaller insertions of at most ``blocks`` keys each."""
    for node, keys in events:
        for at in range(0, len(keys), 8 * blocks):
            yield node, keys[at : at + 8 * blocks]


def queries(workload: Workload, kind: str, count: int, seed: int = 2) -> list[bytes]:
    """Generate prefix lookups of :data:`CHAIN` block keys each. ``kind`` selects how many of a lookup's keys are in the
    index: all (``full``), the first half (``half``) or none (``miss``).
    """
    rng = random.Random(seed)
    half = 4 * CHAIN
    if kind == "full":
        return [rng.choice(workload.chains) for _ in range(count)]
    if kind == "half":
        return [rng.choice(workload.chains)[:half] + rng.randbytes(half) for _ in range(count)]
    return [rng.randbytes(2 * half) for _ in range(count)]
