"""Computes the reusable prompt prefix for engines with several KV cache groups or a sliding window. This module
performs no I/O.

A full-attention group needs every block from the start of the prompt. A windowed group (sliding window, Mamba) needs
only the blocks that cover the last ``window_tokens`` tokens. A prefix is reusable if every group has the blocks that it
needs.

Cached blocks are represented as one bitmap per group, in which bit i stands for block i of the prompt.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final, NamedTuple

from p2pkv.index.hashing import KEY_BYTES
from p2pkv.types import Layout, layout_id
from p2pkv.types import namespace_of as namespace_of

PER_GROUP_FIELDS: Final = frozenset({"group", "block_tokens", "block_bytes", "hash_block_tokens", "window_tokens"})
"""The names of the KV cache layout fields that may differ between the KV cache groups of one engine."""
PAGED_ENGINE: Final = "vllm-pages"
"""The ``engine`` of the layouts of ``P2PKVConnector``. Their ``order`` names the layers, so it differs by group too."""

Groups = tuple[Layout, ...]
"""The layouts of one cache: one for each shard and KV cache group, in that order. Most caches have a single layout."""


class LayoutView(Layout, frozen=True, kw_only=True):
    """A view of a KV cache layout that overrides its block size and attention window for prefix matching. The view
    keeps the namespace of the underlying layout.
    """

    stored: Layout

    @staticmethod
    @functools.lru_cache(maxsize=1_024)
    def of(stored: Layout, block_tokens: int, window_tokens: int = 0) -> LayoutView:
        """Return a view of the layout ``stored`` with the given block size and attention window."""
        fields = stored.asdict()
        fields.update(block_tokens=block_tokens, window_tokens=window_tokens)
        return LayoutView(stored=stored, **fields)

    @property
    def namespace(self) -> int:
        """The namespace ID of the underlying KV cache layout. Overriding the block size or attention window does not
        change this ID.
        """
        return namespace_of(self.stored)


class UnitView(LayoutView, frozen=True, kw_only=True):
    """A view of a layout whose blocks are the units at which a hit may end (:mod:`p2pkv.query.units`)."""

    @staticmethod
    @functools.lru_cache(maxsize=1_024)
    def in_units(stored: Layout) -> UnitView:
        """Return the view of the layout ``stored``. A recurrent state keeps its size."""
        block_units = 1 if stored.window_tokens else stored.block_tokens // stored.hash_block_tokens
        fields = stored.asdict()
        fields.update(block_tokens=stored.hash_block_tokens, block_bytes=stored.block_bytes // block_units)
        return UnitView(stored=stored, **fields)

    @property
    def block_units(self) -> int:
        """The number of units in a stored block."""
        return self.stored.block_tokens // self.block_tokens


def hits_inside_blocks(groups: Groups) -> bool:
    """Return whether the engines of a cache can have hits that end inside a block."""
    unit_tokens = groups[0].hash_block_tokens
    if groups[0].engine != PAGED_ENGINE or not unit_tokens or all(each.window_tokens != 1 for each in groups):
        return False
    has_larger_blocks = any(each.block_tokens > unit_tokens for each in groups)
    return has_larger_blocks and all(each.window_tokens <= 1 or each.block_tokens == unit_tokens for each in groups)


def every(keys: bytes, step: int) -> bytes:
    """Return the last of each ``step`` concatenated index keys."""
    return keys if step == 1 else memoryview(keys).cast("Q")[step - 1 :: step].tobytes()


def stored_layout(layout: Layout) -> Layout:
    """Return the underlying layout of a :class:`LayoutView`. Any other layout is returned unchanged."""
    return layout.stored if isinstance(layout, LayoutView) else layout


class PromptKeys(NamedTuple):
    """The keys under which the prefix index lists a prompt's blocks, for one KV cache."""

    groups: Groups
    keys: tuple[bytes, ...]
    """The prefix index keys of the prompt's full blocks. Each KV cache group has one byte string of concatenated 8-byte
    keys.
    """
    all_stored: Callable[[], Iterable[tuple[Layout, bytes]]] | None = None
    """An optional callback that returns (KV cache layout, index keys) pairs for all blocks that the engine stores for
    the prompt. The callback is needed if the engine stores additional blocks that are not used for prefix matching.
    """
    tokens: int | None = None
    """The length of the prompt, or None if only its block hashes are known."""
    hashes: Callable[[], Iterable[tuple[Layout, list[bytes]]]] | None = None
    """A callback that returns the whole blocks of :meth:`stored` by their full hashes, which lookups do not need."""
    unit_keys: tuple[bytes, ...] = ()
    """Like ``keys``, but for every hashed unit of the prompt. Empty unless hits may end inside a block."""
    page_keys: Callable[[], bytes] | None = None
    """A callback that returns the first layout's index keys for every hash of the prompt, not only for its blocks."""

    def in_units(self) -> PromptKeys:
        """Return the keys for lookups that count as the engine does: in units if it can, and otherwise in blocks."""
        if not self.unit_keys:
            return self
        return PromptKeys(tuple(map(UnitView.in_units, self.groups)), self.unit_keys, tokens=self.tokens)

    @property
    def is_plain(self) -> bool:
        """Whether the cache has one shard and one group, with full attention. Any leading blocks are then usable."""
        return len(self.groups) == 1 and not self.groups[0].window_tokens and not isinstance(self.groups[0], UnitView)

    @property
    def limit_tokens(self) -> int:
        """The length of the longest prefix that could be a hit.

        An engine computes at least the prompt's last token. It cannot step back from a recurrent state at the end of
        the prompt, and ``P2PKVConnector`` and SGLang step back by a whole block, which moves a sliding window.
        """
        lead, keys = self.lead
        limit = len(keys) // KEY_BYTES * lead.block_tokens
        windows = {layout.window_tokens for layout in self.groups}
        if self.tokens and (1 in windows or (lead.engine in (PAGED_ENGINE, "sglang") and any(windows))):
            return min(limit, self.tokens - 1)
        return limit

    @property
    def lead(self) -> tuple[Layout, bytes]:
        """The KV cache layout and index keys of the primary KV cache group. The primary group is the first group with
        full attention, or the first group if all are windowed. Query results are counted in blocks of this group.
        """
        at = leading(self.groups)
        return self.groups[at], self.keys[at]

    def prefix(self, tokens: int) -> PromptKeys:
        """Return the keys of the first ``tokens`` tokens. They serve only for lookups, and hold no block hashes."""
        sizes = [max(0, tokens) // each.block_tokens * KEY_BYTES for each in self.groups]
        keys = tuple(packed[:size] for packed, size in zip(self.keys, sizes, strict=True))
        unit_keys = tuple(
            packed[: max(0, tokens) // self.groups[0].hash_block_tokens * KEY_BYTES] for packed in self.unit_keys
        )
        return PromptKeys(tuple(self.groups), keys, tokens=tokens, unit_keys=unit_keys)

    def full_attention(self) -> PromptKeys:
        """Return the keys of the groups with full attention, for lookups. Keep all groups if a shard has none."""
        kept = [at for at, each in enumerate(self.groups) if not each.window_tokens]
        groups = tuple(self.groups[at] for at in kept)
        if {each.rank for each in groups} != {each.rank for each in self.groups}:
            return self
        unit_keys = tuple(self.unit_keys[at] for at in kept) if self.unit_keys else ()
        return PromptKeys(groups, tuple(self.keys[at] for at in kept), tokens=self.tokens, unit_keys=unit_keys)

    def stored(self) -> Iterable[tuple[Layout, bytes]]:
        """Return the layouts and index keys of all blocks that the engine stores for the prompt, including blocks that
        prefix matching ignores.
        """
        return self.all_stored() if self.all_stored else zip(self.groups, self.unit_keys or self.keys, strict=True)

    def cached(self) -> list[tuple[Layout, bytes]]:
        """Return :meth:`stored`, with the keys of the engine's smaller pages inside those blocks and after them.

        One layout suffices for these, because an engine removes a deleted hash from all its groups.
        """
        parts = list(self.stored())
        if self.page_keys is not None:
            parts[0] = (self.groups[0], self.page_keys())
        return parts


def by_layout(prompts: Sequence[PromptKeys]) -> dict[int | None, Sequence[PromptKeys]]:
    """Group a prompt's keys by the layout IDs of their caches. None, the unknown layout, maps to all of them."""
    found: dict[int, list[PromptKeys]] = {}
    for prompt in prompts:
        for layout in prompt.groups:
            found.setdefault(layout_id(namespace_of(layout)), []).append(prompt)
    return {None: prompts} | found


def in_layout(prompts: Sequence[PromptKeys], layout: int | None) -> Sequence[PromptKeys]:
    """Return the keys that an engine can load, given the layout ID that it reports."""
    return by_layout(prompts).get(layout, ())


def common_fields(layout: Layout) -> tuple[object, ...]:
    """Return the values of the layout fields that are identical for all KV cache groups and shards of one engine."""
    fields = layout.asdict() | {"rank": 0, "order": "" if layout.engine == PAGED_ENGINE else layout.order}
    return tuple(value for name, value in fields.items() if name not in PER_GROUP_FIELDS)


def is_one_engine(layouts: Collection[Layout]) -> bool:
    """Return whether layouts with equal :func:`common_fields` can be one engine's. Otherwise their blocks differ."""
    return len({(each.rank, each.group) for each in layouts}) == len(layouts)


def leading(groups: Sequence[Layout]) -> int:
    """Return the index of the first KV cache group with full attention, or 0 if all groups are windowed."""
    return next((i for i, layout in enumerate(groups) if not layout.window_tokens), 0)


def needed_range(layout: Layout, tokens: int) -> range:
    """Return the positions of the blocks that a KV cache group needs for a prefix of ``tokens`` tokens."""
    first = max(0, tokens - layout.window_tokens) // layout.block_tokens if layout.window_tokens else 0
    return range(first, -(-tokens // layout.block_tokens))


def first_retained(groups: Sequence[Layout], layout: Layout, prompt_tokens: int) -> int:
    """Return the position of the first block of one KV cache group that is needed to continue or to repeat a prompt.

    A windowed group needs only the prompt's end. The margin of one block covers a hit that has to step back.
    """
    step = math.lcm(*(each.block_tokens for each in groups))
    return needed_range(layout, max(0, (prompt_tokens - 1) // step - 1) * step).start


def needed(layout: Layout, tokens: int) -> int:
    """Return a bitmap of the blocks that a KV cache group needs for a prefix of ``tokens`` tokens."""
    blocks = needed_range(layout, tokens)
    return (1 << blocks.stop) - (1 << blocks.start)


def usable_tokens(groups: Sequence[Layout], held: Sequence[int], limit: int) -> int:
    """Return the longest prefix, up to ``limit`` tokens, for which every KV cache group has the blocks it needs."""
    # P2PKVConnector loads only whole blocks of every group.
    step = math.lcm(*(layout.block_tokens for layout in groups)) if groups[0].engine == PAGED_ENGINE else 1
    tokens = limit
    while (tokens := tokens - tokens % step) > 0:
        # A shorter prefix moves the windows, so groups that accepted the longer one must be checked again.
        fits = min(_fits(layout, blocks, tokens) for layout, blocks in zip(groups, held, strict=True))
        if fits == tokens:
            break
        tokens = fits
    return tokens


def _fits(layout: Layout, held: int, tokens: int) -> int:
    """Return the length in tokens of the longest prefix for which one KV cache group has all required blocks. The
    result is at most ``tokens``.
    """
    if layout.window_tokens == 1:  # a recurrent state exists only at block boundaries
        tokens -= tokens % layout.block_tokens
    missing = needed(layout, tokens) & ~held
    if not missing:
        return tokens
    if not layout.window_tokens:
        return ((missing & -missing).bit_length() - 1) * layout.block_tokens
    window = -(-layout.window_tokens // layout.block_tokens)
    return _last_run(held, window, tokens // layout.block_tokens) * layout.block_tokens


def _last_run(held: int, length: int, end: int) -> int:
    """Return the longest prefix, of at most ``end`` blocks, whose last ``length`` blocks are all set in the bitmap
    ``held``.

    A prefix of fewer than ``length`` blocks qualifies if all of its blocks are set.
    """
    runs = (held << length | (1 << length) - 1) & (1 << length + end) - 1
    seen = 1
    while seen < length:  # bit i: the `seen` blocks up to it are held
        step = min(seen, length - seen)
        runs &= runs << step
        seen += step
    return runs.bit_length() - length
