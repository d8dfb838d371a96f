"""Derives from a request's lookups which checkpoints it loads and saves. This module performs no I/O.

The lookup of a windowed group names every block that could help, and few of those are ever stored. vLLM resumes at the
last checkpoint within the cached attention blocks, and saves one where those end and one at the prompt's end. Blocks of
all groups that end at the same position have the same hash.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from p2pkv.index.chain import Chain
from p2pkv.index.key_map import RecentKeys
from p2pkv.query.engine_prompts import is_sglang
from p2pkv.query.kv_groups import namespace_of, needed_range
from p2pkv.store.eviction.checkpoints import SHARED_BRANCHES, Checkpoint, CheckpointTable
from p2pkv.types import Layout

Cached = Callable[[Chain], bytes]
"""Returns a byte per block: 1 if any node has it."""
RECENT_PROMPTS: Final = 1_024
"""Number of prompts in each of the two generations whose repeated lookups are recognized."""


class CachedPrefix(NamedTuple):
    """What the cell has of a prompt, in full-attention blocks."""

    usable_blocks: int
    """Up to the last checkpoint."""
    attention_blocks: int


def states_of(lookup: Chain, cached: Cached) -> list[Chain]:
    """Return the states that a model without attention loads and saves. Each is a prompt of one block."""
    used = {cached(lookup).rfind(1), len(lookup) - 1} - {-1}
    return [Chain.of(lookup.namespace, [lookup.hashes[at]]) for at in sorted(used)]


class CheckpointPlanner:
    """Follows the lookups of one model, given its KV groups. A request's groups may come in any order.

    Args:
        has_left: returns whether the first of some blocks of a prompt was in the cell, and is gone.
    """

    def __init__(self, groups: Sequence[Layout], cached: Cached, has_left: Callable[[Chain], bool]) -> None:
        self._cached = cached
        self._has_left = has_left
        self._namespace, self._block_tokens = namespace_of(groups[0]), groups[0].block_tokens
        self._step_tokens = math.lcm(*(each.block_tokens for each in groups))
        self._windowed = {namespace_of(each): each for each in groups if each.window_tokens}
        self._prompt = Chain.of(self._namespace, [])
        self._positions: dict[int, int] = {}  # in tokens, with the number of branches that the prompt adds there
        # SGLang repeats a lookup while its request waits, and on each rank that shares the pool with the anchors.
        self._repeats_lookups = is_sglang(groups[0])
        self._hit_by_end = RecentKeys[int](RECENT_PROMPTS)
        self._lookups = {
            namespace: Chain.of(namespace, [])
            for namespace, layout in self._windowed.items()
            if layout.block_tokens % self._block_tokens
        }
        """The latest lookup of each group with smaller blocks, whose hashes the prompt does not include."""

    def needs(self, lookup: Chain) -> bool:
        """Return whether :meth:`on_lookup` has a use for a lookup."""
        return lookup.namespace in self._lookups or (lookup.namespace == self._namespace and not lookup.first)

    def on_lookup(self, lookup: Chain, table: CheckpointTable, now: float) -> CachedPrefix | None:
        """Add a request's checkpoints to the table, as far as their blocks are known.

        Returns the cached prefix if the lookup is that of the attention blocks.
        """
        cached = None
        is_prompt = lookup.namespace == self._namespace
        if is_prompt:
            cached = self._cached_prefix(lookup)
            self._prompt = lookup
            self._positions = dict(self._plan(lookup, cached, table))
            if self._repeats_lookups and self._note_lookup(lookup, cached):
                self._positions = dict.fromkeys(self._positions, 0)
        else:
            self._lookups[lookup.namespace] = lookup
        groups = self._windowed if is_prompt else [lookup.namespace]
        for tokens, branches in self._positions.items():
            windows = {each: Chain.of(each, hashes) for each in groups if (hashes := self._window(each, tokens, table))}
            if windows or is_prompt:
                table.add(Checkpoint(self._anchor(tokens), windows, branches * is_prompt, now))
        return cached

    def _note_lookup(self, prompt: Chain, cached: CachedPrefix) -> bool:
        """Remember a lookup, and return whether it repeats a recent one, whose branches are counted already."""
        end = prompt[-1:].keys
        is_repeated = any(hit == cached.usable_blocks for _, hit in self._hit_by_end.runs(end))
        self._hit_by_end.assign(end, cached.usable_blocks)
        return is_repeated

    def _cached_prefix(self, prompt: Chain) -> CachedPrefix:
        stride = self._step_tokens // self._block_tokens
        attention_steps = (self._cached(prompt) + b"\0").index(0) // stride
        namespace, widest = max(self._windowed.items(), key=lambda group: group[1].window_tokens)
        window = b"\1" * -(-widest.window_tokens // self._step_tokens)
        cached = self._cached(Chain.of(namespace, prompt.hashes[stride - 1 : attention_steps * stride : stride]))
        usable_steps = (window + cached).rindex(window)
        return CachedPrefix(usable_steps * stride, attention_steps * stride)

    def _plan(self, prompt: Chain, cached: CachedPrefix, table: CheckpointTable) -> Iterator[tuple[int, int]]:
        """Yield the positions of the hit, the branch point and the end, each with the branches that it gains."""
        hit = cached.usable_blocks * self._block_tokens
        attention = cached.attention_blocks * self._block_tokens
        end = len(prompt) * self._block_tokens // self._step_tokens * self._step_tokens
        if 0 < hit < end:
            yield hit, 1
        if hit < attention < end:
            yield attention, SHARED_BRANCHES if self._is_shared_prefix(prompt, cached, table) else 0
        if end:
            yield end, 0

    def _is_shared_prefix(self, prompt: Chain, cached: CachedPrefix, table: CheckpointTable) -> bool:
        """Return whether the cached attention blocks after a prompt's hit are those of another prompt.

        They are its own if it was partly evicted, or if no other prompt has continued from its hit. Some engines leave
        no checkpoint at an answer's end, or leave it one block early. Only the node that keeps the hit can tell.
        """
        if self._has_left(prompt[cached.attention_blocks :]):
            return False
        if not cached.usable_blocks:
            return True
        known = table.anchored_in(prompt[cached.usable_blocks - 1 : cached.attention_blocks])
        return not known or any(checkpoint.branches for checkpoint in known)

    def _anchor(self, tokens: int) -> Chain:
        return self._prompt[tokens // self._block_tokens - 1 : tokens // self._block_tokens]

    def _window(self, namespace: int, tokens: int, table: CheckpointTable) -> Sequence[bytes]:
        """Return the known hashes of the blocks that a group needs at a position of the prompt."""
        layout = self._windowed[namespace]
        needed = needed_range(layout, tokens)
        if (lookup := self._lookups.get(namespace)) is None:
            stride = layout.block_tokens // self._block_tokens
            return self._prompt.hashes[(needed.start + 1) * stride - 1 : needed.stop * stride : stride]
        try:
            stop = lookup.hashes.index(self._anchor(tokens).hashes[0]) + 1
        except ValueError:
            return []
        hashes = list(lookup.hashes[max(0, stop - len(needed)) : stop])
        if len(hashes) < len(needed) and (own := self._anchor(lookup.first * layout.block_tokens)):
            # The engine did not look up the window of the hit in its own cache.
            earlier = table.get(own.unpacked[0])
            if earlier is not None and namespace in earlier.windows:
                hashes[:0] = earlier.windows[namespace].hashes[len(hashes) - len(needed) :]
        return hashes
