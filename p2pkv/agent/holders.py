"""Who has a block, by this node's own index: no network."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from p2pkv.agent.blocks import SELF_SLOT
from p2pkv.index.hashing import index_keys
from p2pkv.index.prefix import Holder, PrefixIndex
from p2pkv.store.dram import DramStore
from p2pkv.transport.plan import SHARED_NODE, Source
from p2pkv.types import Tier

HERE: Final = Source(0, Tier.DRAM)
ON_DISK: Final = Source(0, Tier.SSD)
IN_PAGES: Final = Source(0, Tier.HBM)
IN_SHARED: Final = Source(SHARED_NODE, Tier.SHARED)
OWN: Final[dict[int, list[Source]]] = {each.tier: [each] for each in (IN_PAGES, ON_DISK)}
"""By tier, this node's own sources outside the arena."""


class KnownHolders:
    """Args: ``slot_node``: the node that a slot of the index stands for, while it is shown. ``shared``: this node reads
    shared storage."""

    def __init__(
        self, index: PrefixIndex, store: DramStore, slot_node: Callable[[int], int | None], *, shared: bool = False
    ) -> None:
        self.index = index
        self._store = store
        self.slot_node = slot_node
        self._shared = shared

    def at_peers(self, namespace: int, hashes: Sequence[bytes]) -> list[list[Source]]:
        """Per hash from where it can be brought: this node's other tiers, live peers' tiers, and shared storage."""
        return self.of(index_keys(namespace, hashes))

    def own(self, namespace: int, hashes: Sequence[bytes]) -> list[list[Source]]:
        """The same of this node's tiers alone."""
        return [OWN.get(tier, []) for tier in self.index.tiers(SELF_SLOT, index_keys(namespace, hashes))]

    def of(self, keys: bytes) -> list[list[Source]]:
        """The same for packed index keys."""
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
        """Per hash where it can be had: here, else at live peers."""
        local = self._store.present(namespace, hashes)
        there = self.at_peers(namespace, hashes)
        only_here = [HERE]
        return [only_here if here else sources for here, sources in zip(local, there, strict=True)]
