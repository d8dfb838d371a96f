"""Finds where KV blocks can be fetched from, using this node's copy of the block index. Makes no network requests."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from p2pkv.agent.tiers.local_blocks import SELF_SLOT, TierBelow
from p2pkv.fetch.plan import IN_ARENA, IN_PAGES, IN_SHARED, ON_DISK, Source
from p2pkv.index.hashing import index_keys
from p2pkv.index.prefix import Holder, PrefixIndex
from p2pkv.store.dram import DramStore
from p2pkv.types import Tier

OWN: Final[dict[int, list[Source]]] = {each.tier: [each] for each in (IN_PAGES, ON_DISK)}
"""Maps each local storage tier to the ``Source`` value that tells a fetch to read a KV block from that tier. Only the
GPU (HBM) and disk tiers have entries.
"""


class KnownHolders:
    """Resolves block hashes to the sources (node and tier) from which the KV blocks can be fetched.

    Args:
        slot_node: a function that maps a node's slot number in the block index to its node ID. The function returns
            None if the node is unreachable or unknown.
        below: this node's lower storage tiers (disk and shared storage), fastest first.
    """

    def __init__(
        self,
        index: PrefixIndex,
        store: DramStore,
        slot_node: Callable[[int], int | None],
        below: Sequence[TierBelow] = (),
    ) -> None:
        self.index = index
        self._store = store
        self.slot_node = slot_node
        self._below = below
        self._shared = any(each.tier is Tier.SHARED for each in below)

    def at_peers(self, namespace: int, hashes: Sequence[bytes]) -> list[list[Source]]:
        """Return, for each block hash, the sources from which the block can be fetched: this node's GPU pages or disk,
        live peers, and shared storage.
        """
        return self.of(index_keys(namespace, hashes))

    def for_fetch(self, namespace: int, hashes: Sequence[bytes]) -> list[list[Source]]:
        """Return, for each block hash, all sources from which the KV block can be fetched.

        The sources are this node's GPU pages or disk, live peers, and shared storage. Unlike :meth:`at_peers`, this
        method also returns the disk or shared storage copy of a block that the block index lists in this node's DRAM.
        The block may have been evicted from DRAM since the index was updated.
        """
        keys = index_keys(namespace, hashes)
        return self._with_lower_copies(keys, self.of(keys))

    def own(self, namespace: int, hashes: Sequence[bytes]) -> list[list[Source]]:
        """Return, for each block hash, the local storage tiers from which the block can be copied into the arena."""
        keys = index_keys(namespace, hashes)
        return self._with_lower_copies(keys, [OWN.get(tier, []) for tier in self.index.tiers(SELF_SLOT, keys)])

    def _with_lower_copies(self, keys: bytes, sources: list[list[Source]]) -> list[list[Source]]:
        """Extend each KV block's list of sources with the block's copy on disk or in shared storage, if a copy exists.

        Only blocks that the block index lists in this node's DRAM are affected. The index records only a node's fastest
        tier, so it omits the slower copies of those blocks. A slower copy is needed if a concurrent fetch has evicted
        the block from DRAM since the index was updated.
        """
        if not self._below or Tier.DRAM not in (tiers := self.index.tiers(SELF_SLOT, keys)):
            return sources
        lower: dict[int, Source] = {}
        for each in reversed(self._below):
            source = ON_DISK if each.tier is Tier.SSD else IN_SHARED
            lower |= {i: source for i, there in enumerate(each.has(keys)) if there and tiers[i] == Tier.DRAM}
        return [
            [*known, lower[i]] if i in lower and lower[i] not in known else known for i, known in enumerate(sources)
        ]

    def of(self, keys: bytes) -> list[list[Source]]:
        """Return the sources from which each KV block can be fetched: this node's GPU pages or disk, live peers, and
        shared storage.

        ``keys`` holds the blocks' 8-byte index keys, concatenated.
        """
        return self.index.holders(keys).map(self._sources)

    def _sources(self, holders: Sequence[Holder]) -> list[Source]:
        sources: list[Source] = []
        own: list[Source] = []
        shared = False
        for slot, tier in holders:
            if tier is Tier.SHARED:
                shared = self._shared
            elif slot == SELF_SLOT:
                own = OWN.get(tier, own)
            elif (node := self.slot_node(slot)) is not None:
                sources.append(Source(int(node), tier))
        return [*sources, *own, IN_SHARED] if shared else sources + own

    def anywhere(self, namespace: int, hashes: Sequence[bytes]) -> list[list[Source]]:
        """Return the sources of each block hash. For a block in the local arena, the arena is the only source returned.
        For any other block, all known sources are returned.
        """
        local = self._store.present(namespace, hashes)
        there = self.at_peers(namespace, hashes)
        arena_only = [IN_ARENA]
        return [arena_only if is_local else sources for is_local, sources in zip(local, there, strict=True)]
