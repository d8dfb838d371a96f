"""Measure the memory of one node's prefix index in a large cell, and the hits that sampling loses on a request trace.

    python benchmarks/index_budget.py --trace TRACE [--nodes 1000] [--disk 30TB] [--budget 4GiB]   # needs 5 GB

The index is real, and has the full size. One peer is a real ownership log with a full disk, which samples as in an
agent. The other peers announce as many random keys as that one, and then replace a random half of them, which leaves
the index's pages partly empty. The real peer stores every request of the trace, so all hits are remote and on disk.
The exit code is 1 if the index exceeds the budget, or loses more than 2 % of the hits of an exact index.
"""

from __future__ import annotations

import argparse
import random
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from p2pkv.bench import trace as traces
from p2pkv.config import parse_size
from p2pkv.index._core import split_sample
from p2pkv.index.budget import PeerUsage, fair_share, room
from p2pkv.index.hashing import KEY_BYTES, unpack_keys
from p2pkv.index.ownership import OwnershipLog
from p2pkv.index.prefix import PrefixIndex
from p2pkv.types import Tier

BLOCK_BYTES = 2 << 20
SPLIT = 32
"""Blocks of 16 tokens in each of the trace's blocks of 512."""
LOST_MAX = 0.02
STEP_KEYS = 1 << 20
OWN, HOLDER = 0, 1


class Result(NamedTuple):
    """The outcome of a simulation. Hits are in blocks, and ``phantom`` counts those that no node holds."""

    stride: float
    entries: int
    peak_bytes: int
    exact_hits: int
    hits: int
    phantom: int

    @property
    def lost(self) -> float:
        """The fraction of an exact index's hits that the sampled index does not find."""
        return 1 - self.hits / self.exact_hits


def random_keys(rng: random.Random, count: int) -> Iterator[bytes]:
    """Yield ``count`` packed keys in batches."""
    for start in range(0, count, STEP_KEYS):
        yield rng.randbytes(KEY_BYTES * min(STEP_KEYS, count - start))


def replicate(log: OwnershipLog, index: PrefixIndex) -> None:
    """Apply a log's pending changes and its sampling to the holder's slot, as gossip does."""
    while deltas := log.poll(1.0):
        for delta in deltas:
            for tier, keys in enumerate(delta.keys_by_tier):
                index.apply(HOLDER, keys, tier)
    index.set_sampling(HOLDER, log.sampling.stride, log.sampling.fastest_tier)


def simulate(requests: Sequence[traces.Request], *, nodes: int, blocks: int, budget_bytes: int) -> Result:
    """Replay a trace in a cell whose nodes hold ``blocks`` blocks each."""
    rng, index, log = random.Random(1), PrefixIndex(budget_bytes=budget_bytes), OwnershipLog(1)
    own_room = room(budget_bytes, blocks)
    log.fit(fair_share(own_room, [PeerUsage(blocks, own_room, samples=True)] * (nodes - 1)), PrefixIndex(), 0.0)
    oldest = memoryview(b"".join(random_keys(rng, blocks)))
    log.record(unpack_keys(oldest), Tier.SSD, 0.0)
    replicate(log, index)
    for keys in random_keys(rng, blocks):
        index.apply(OWN, keys, Tier.SSD)
    others, peak_bytes = range(HOLDER + 1, nodes), 0
    for slot in others:
        index.apply(slot, random.Random(slot).randbytes(KEY_BYTES * len(log)), Tier.SSD)
    for slot in others:
        evicted, _ = split_sample(random.Random(slot).randbytes(KEY_BYTES * len(log)), 2)
        index.apply(slot, evicted, Tier.GONE)
        index.apply(slot, rng.randbytes(len(evicted)), Tier.SSD)
        peak_bytes = max(peak_bytes, index.stats().memory_bytes)

    stored: dict[int, bytes] = {}
    exact_hits = hits = phantom = 0
    for request in requests:
        new = {number: rng.randbytes(KEY_BYTES * SPLIT) for number in request.chain if number not in stored}
        stored |= new
        exact = (len(request.chain) - len(new)) * SPLIT
        found = index.reach(b"".join(map(stored.__getitem__, request.chain)), infer=True)
        exact_hits, hits, phantom = exact_hits + exact, hits + min(found, exact), phantom + max(0, found - exact)
        added = b"".join(new.values())
        log.record(unpack_keys(oldest[: len(added)]), Tier.GONE, 0.0)
        log.record(unpack_keys(added), Tier.SSD, 0.0)
        oldest = oldest[len(added) :]
        replicate(log, index)
    stats = index.stats()
    return Result(log.sampling.stride, stats.entries, max(peak_bytes, stats.memory_bytes), exact_hits, hits, phantom)


def main() -> int:
    """Run the simulation, and print its result."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--trace", type=Path, required=True, help="request trace with blocks of 512 tokens")
    parser.add_argument("--nodes", type=int, default=1_000)
    parser.add_argument("--disk", default="30TB", help="size of each node's blocks")
    parser.add_argument("--budget", default="4GiB", help="peer.index_budget")
    arguments = parser.parse_args()
    budget_bytes, blocks = parse_size(arguments.budget), parse_size(arguments.disk) // BLOCK_BYTES
    result = simulate(traces.read(arguments.trace), nodes=arguments.nodes, blocks=blocks, budget_bytes=budget_bytes)
    print(f"stride {result.stride:.1f}, {result.entries} entries, peak {result.peak_bytes / (1 << 30):.2f} GiB")
    print(f"{result.lost:.2%} of {result.exact_hits} hits lost, {result.phantom} blocks found that no node holds")
    return int(result.peak_bytes > budget_bytes or result.lost > LOST_MAX)


if __name__ == "__main__":
    sys.exit(main())
