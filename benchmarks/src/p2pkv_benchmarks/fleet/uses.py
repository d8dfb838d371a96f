"""Says what the bytes of a fleet's tiers are spent on. This module performs no I/O.

A session can resume at the end of a block if its attention blocks up to there exist, and so does a checkpoint there:
the last window or state of every other group. A dense model needs no checkpoint.

SSDs are not listed, so a block that only an SSD holds counts as missing.
"""

from __future__ import annotations

import enum
import functools
import statistics
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

import numpy as np

from p2pkv.bench.fleet import kv
from p2pkv.bench.fleet.layouts import Layout
from p2pkv.bench.fleet.points import Census
from p2pkv.index.vllm_hashes import VllmHasher
from p2pkv_benchmarks.fleet.contents import GPU, HOST, Blocks, Contents, Tier
from p2pkv_benchmarks.paced import kv_events
from p2pkv_benchmarks.paced.engines import EngineSizes

CACHED_PROMPTS: Final = 2_048
"""The prompts whose hashes are kept from one census to the next."""
_HASHER: Final = VllmHasher(kv_events.HASH_ALGORITHM, seed=None)


class Use(enum.Enum):
    """What a slot is spent on. The first that applies counts."""

    NEEDED = "needed"
    """One copy of a block from which an open session resumes. A copy in a GPU's pages is preferred."""
    DUPLICATE_OF_GPU = "duplicate_of_gpu"
    """Another copy of a block that is needed in a GPU's pages."""
    DUPLICATE_OF_HOST = "duplicate_of_host"
    """Another copy of a block that is needed in host memory."""
    SUPERSEDED = "superseded"
    """A window or state of an open session that can resume from a later one."""
    NO_CHECKPOINT = "no_checkpoint"
    """A block of an open session between its last complete checkpoint and its first missing attention block."""
    BEHIND_GAP = "behind_gap"
    """A block of an open session from its first missing attention block on."""
    ENDED = "ended"
    """A block of an ended session or an abandoned branch."""
    UNKNOWN = "unknown"
    """A block of none of the given prompts."""
    RUNNING = "running"
    """A slot without a hash that a running request or a copy uses."""
    FREE = "free"
    """A slot without a readable block."""


class _Reach(NamedTuple):
    """The number of a session's leading blocks that it can hit, and of those whose attention group exists."""

    hit_blocks: int
    attention_blocks: int


class _Source:
    """Memory in which one lookup searches. It has a block if it has all of the block's shards."""

    def __init__(self, blocks: Iterable[Blocks], engine: EngineSizes) -> None:
        self._layout = engine.layout
        groups = range(engine.layout.checkpoint_groups + 1)
        by_group = [[set[bytes]() for _ in range(engine.hosts)] for _ in groups]
        for each in blocks:
            by_group[each.group][each.shard].update(each.hashes)
        *self._checkpoint_groups, self._attention = (set.intersection(*shards) for shards in by_group)

    def extend(self, hashes: Sequence[bytes], reach: _Reach) -> _Reach:
        """Return how far a session gets if this source supplies everything after its hit so far."""
        start = reach.hit_blocks
        end = start
        while end < len(hashes) and hashes[end] in self._attention:
            end += 1
        attention_blocks = max(end, reach.attention_blocks)
        while end > start and not self._has_checkpoint(hashes, start, end):
            end -= 1
        return _Reach(end, attention_blocks)

    def _has_checkpoint(self, hashes: Sequence[bytes], start: int, end: int) -> bool:
        # The part of a window that lies before `start` belongs to the hit so far.
        checkpoint = hashes[max(start, end - self._layout.checkpoint_blocks) : end]
        return all(group.issuperset(checkpoint) for group in self._checkpoint_groups)


class _Domain:
    """The sources that one request searches in turn: the whole fleet's memory, or the tiers of one replica.

    Attributes:
        needed: for each group, the hashes from which the sessions that were assigned to this domain resume.
    """

    def __init__(self, sources: Sequence[_Source], layout: Layout) -> None:
        self._sources = sources
        self._layout = layout
        self.needed = [set[bytes]() for _ in range(layout.checkpoint_groups + 1)]

    def reach(self, hashes: Sequence[bytes]) -> _Reach:
        """Return how far a session gets with the blocks of this domain."""
        reach = _Reach(0, 0)
        for source in self._sources:
            reach = source.extend(hashes, reach)
        return reach

    def assign(self, hashes: Sequence[bytes], hit_blocks: int) -> None:
        """Mark the blocks from which a session resumes as needed."""
        *checkpoint_groups, attention = self.needed
        attention.update(hashes[:hit_blocks])
        checkpoint = hashes[max(0, hit_blocks - self._layout.checkpoint_blocks) : hit_blocks]
        for group in checkpoint_groups:
            group.update(checkpoint)


def count(contents: Contents, open_sessions: Sequence[bytes], past_prompts: Sequence[bytes]) -> Census:
    """Classify every slot of a fleet. A prompt has one index into ``kv.WORDS`` per token.

    Args:
        open_sessions: for each open session, the tokens that its next prompt can hit.
        past_prompts: the tokens of ended sessions and abandoned branches, with their answers.
    """
    domains = _domains_of(contents)
    unneeded = _assign_sessions(contents, domains, open_sessions)
    unneeded |= _find_ended(contents, unneeded, past_prompts)
    counts = _count_slots(contents, domains, unneeded)
    tiers = {name: _shares(tier, counts[name]) for name, tier in contents.tiers.items()}
    needed_slots = sum(each[Use.NEEDED] for each in counts.values())
    return Census(tiers, needed_slots / contents.tiers[HOST].slots)


def mean(censuses: Sequence[Census]) -> Census:
    """Return the mean of one or more censuses of a fleet."""
    tiers = {}
    for name, shares in censuses[0].tiers.items():
        tiers[name] = {use: statistics.fmean(each.tiers[name][use] for each in censuses) for use in shares}
    return Census(tiers, statistics.fmean(each.usable for each in censuses))


def hit_tokens(contents: Contents, session: bytes) -> int:
    """Return the tokens that a session's next prompt hits on the replica that suits it best."""
    hashes = block_hashes(session, contents.engine.block_tokens)
    hit_blocks = max(domain.reach(hashes).hit_blocks for domain in _domains_of(contents).values())
    return hit_blocks * contents.engine.block_tokens


@functools.lru_cache(CACHED_PROMPTS)
def block_hashes(prompt: bytes, block_tokens: int) -> Sequence[bytes]:
    """Return the hashes that a paced engine gives to a prompt's full blocks."""
    token_ids = np.frombuffer(prompt, np.uint8).astype("<u4") + kv.FIRST_ID
    return tuple(_HASHER.packed_hashes(token_ids.tobytes(), block_tokens).unpacked())


def _all_blocks(contents: Contents) -> list[Blocks]:
    return [blocks for tier in contents.tiers.values() for blocks in tier.blocks]


def _domains_of(contents: Contents) -> dict[int, _Domain]:
    """Return the domain of each replica. Replicas that share their memory have the same one."""
    engine = contents.engine
    everything = _all_blocks(contents)
    replicas = sorted({blocks.replica for blocks in everything}) or [0]  # an empty fleet has one empty domain
    if contents.is_shared:
        return dict.fromkeys(replicas, _Domain([_Source(everything, engine)], engine.layout))
    domains = {}
    for replica in replicas:
        # vLLM's offloading continues the engine's own hit, and cannot use the GPU's pages after that hit.
        sources = []
        for name in GPU, HOST:
            own = [blocks for blocks in contents.tiers[name].blocks if blocks.replica == replica]
            sources.append(_Source(own, engine))
        domains[replica] = _Domain(sources, engine.layout)
    return domains


def _assign_sessions(contents: Contents, domains: Mapping[int, _Domain], sessions: Sequence[bytes]) -> dict[bytes, Use]:
    """Assign each session to its best domain. Return for each of their hashes the use of blocks that are not needed."""
    candidates = list(dict.fromkeys(domains.values()))
    superseded: dict[bytes, Use] = {}
    no_checkpoint: dict[bytes, Use] = {}
    behind_gap: dict[bytes, Use] = {}
    for session in sessions:
        hashes = block_hashes(session, contents.engine.block_tokens)
        reaches = {domain: domain.reach(hashes) for domain in candidates}
        best = max(reaches, key=reaches.__getitem__)
        hit_blocks, attention_blocks = reaches[best]
        best.assign(hashes, hit_blocks)
        superseded |= dict.fromkeys(hashes[:hit_blocks], Use.SUPERSEDED)
        no_checkpoint |= dict.fromkeys(hashes[hit_blocks:attention_blocks], Use.NO_CHECKPOINT)
        behind_gap |= dict.fromkeys(hashes[attention_blocks:], Use.BEHIND_GAP)
    # Where sessions share a prefix, the one that gets furthest decides.
    return behind_gap | no_checkpoint | superseded


def _find_ended(contents: Contents, open_hashes: Mapping[bytes, Use], prompts: Sequence[bytes]) -> dict[bytes, Use]:
    """Return the use of the cached blocks that only past prompts have."""
    cached = {key for blocks in _all_blocks(contents) for key in blocks.hashes if key not in open_hashes}
    ended: set[bytes] = set()
    for prompt in prompts:
        ended |= cached.intersection(block_hashes(prompt, contents.engine.block_tokens))
    return dict.fromkeys(ended, Use.ENDED)


def _count_slots(
    contents: Contents, domains: Mapping[int, _Domain], unneeded: Mapping[bytes, Use]
) -> dict[str, Counter[Use]]:
    """Count the slots that have a hash, by tier and use."""
    counts = {name: Counter[Use]() for name in contents.tiers}
    # For each group and shard, the use of further copies of the needed blocks.
    duplicates = defaultdict[tuple[int, int], dict[bytes, Use]](dict)
    remaining: list[tuple[str, Blocks]] = []
    for name, duplicate_use in (GPU, Use.DUPLICATE_OF_GPU), (HOST, Use.DUPLICATE_OF_HOST):
        for blocks in contents.tiers[name].blocks:
            needed = domains[blocks.replica].needed[blocks.group]
            counted = duplicates[blocks.group, blocks.shard]
            others = []
            for key in blocks.hashes:
                if key in needed and key not in counted:
                    counted[key] = duplicate_use
                else:
                    others.append(key)
            counts[name][Use.NEEDED] += len(blocks.hashes) - len(others)
            remaining.append((name, blocks._replace(hashes=others)))
    for name, blocks in remaining:
        counted = duplicates[blocks.group, blocks.shard]
        counts[name].update(counted.get(key) or unneeded.get(key, Use.UNKNOWN) for key in blocks.hashes)
    return counts


def _shares(tier: Tier, hashed: Counter[Use]) -> dict[str, float]:
    counts = hashed.copy()
    counts[Use.RUNNING] = tier.unhashed
    # An arena that is listed in several parts can seem to hold more blocks than it has slots.
    counts[Use.FREE] = max(0, tier.slots - counts.total())
    return {use.value: counts[use] / counts.total() for use in Use}
