"""Late saves: while memory is short, the arena does not repeat what the GPUs hold.

The arena's copy of a resident block (see :mod:`.late_pages`) is not needed, and is not made in the first place. When
the page expires, the copy is needed again, or the block is saved.

A node with a lower tier must not lose more in a crash than with eager saves. It therefore saves and keeps a resident
block until that is written, and only then treats it like any other node.

A mistake here can only cause a miss, because every save is checked against the page's generation.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from p2pkv.agent.placement.copies import Copies, Reason
from p2pkv.agent.placement.facts import LowerTierFacts
from p2pkv.agent.placement.late_pages import LatePages
from p2pkv.agent.placement.shortage import MemoryShortage
from p2pkv.agent.placement.stop_order import StopOrder
from p2pkv.index.chain import Chain
from p2pkv.ranges import Ranges
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.pooled import PooledAdvisor

HeldByOthers = Callable[[Chain], Ranges]
"""Returns the indices of the blocks that a peer or shared storage has."""


class Resident(NamedTuple):
    """The resident blocks among some others."""

    blocks: Chain
    only_in_pages: Chain
    """Those that need no copy in the arena."""
    unwritten: Chain
    """Those that must be saved and written to a lower tier."""


@dataclass(frozen=True)
class Lost:
    """The numbers of blocks that were lost with their pages."""

    from_memory: int = 0
    entirely: int = 0
    """Those of them that no lower tier has."""

    def __add__(self, other: Lost) -> Lost:
        return Lost(self.from_memory + other.from_memory, self.entirely + other.entirely)


class LateSaveRules:
    """Decides which blocks in GPU pages are saved, and which of their copies in the arena are needed."""

    def __init__(
        self,
        store: DramStore,
        copies: Copies,
        pages: LatePages,
        lower: LowerTierFacts,
        stop_order: StopOrder,
        shortage: MemoryShortage,
    ) -> None:
        self._store = store
        self._copies = copies
        self._pages = pages
        self._lower = lower
        self._stop_order = stop_order
        self._shortage = shortage

    def is_possible(self, namespace: int) -> bool:
        """Return whether a namespace's blocks may ever be saved late.

        In a small lower tier, the copies of resident blocks would displace more last copies than the arena gains.
        """
        return self._store.evicts and (not self._lower or self._lower.can_copy_pages(namespace))

    def on_use(self, prompt: Chain, windows: Sequence[Chain]) -> list[Chain]:
        """Handle a prompt of which this node is the home, given the blocks of its checkpoints.

        Returns the blocks that the arena need not expect.
        """
        if self._pages.has_pools:
            for blocks in (prompt, *windows):
                self._stop_order.on_used(blocks)
        is_late = self._pages.is_saved_late(prompt.namespace)
        # A lower tier turns misses into slower hits, so only the simulated cache can show that memory is short.
        needs_evidence = is_late or (bool(self._lower) and self._pages.can_be_saved_late(prompt.namespace))
        layout = self._store.layout(prompt.namespace)
        if needs_evidence and layout is not None:
            self._shortage.on_lookup(prompt, layout, self._pages.added_bytes())
        return [self.review(blocks).only_in_pages for blocks in (prompt, *windows)] if is_late else []

    def review(self, blocks: Chain) -> Resident:
        """Apply the rule to blocks that may have become resident, or have been copied or written since."""
        resident = self._pages.not_deleted(blocks.pick(self._pages.resident(blocks)))
        only_in_pages = resident
        unwritten = resident[:0]
        if resident and self._lower:
            written = self._lower.written(resident)
            only_in_pages = resident.pick(written)
            needed = resident.pick(Ranges.span(0, len(resident)) - written)
            self._copies.no_longer_kept_by(Reason.PAGES, needed)  # a tier may have lost them
            unwritten = needed.pick(Ranges.span(0, len(needed)) - self._lower.postponed(needed))
        self._copies.kept_by(Reason.PAGES, only_in_pages)
        self._stop_order.on_unneeded(only_in_pages)
        return Resident(resident, only_in_pages, unwritten)

    def at_risk(self, blocks: Chain, advisor: PooledAdvisor | None = None) -> Chain:
        """Return the blocks that are not written, which is quicker than a review of all.

        With ``advisor``, leave out those that the eviction policy has given up, as it would have with eager saves.
        """
        indices = Ranges.span(0, len(blocks)) - self._lower.written(blocks)
        if indices and advisor is not None:
            indices &= Ranges.where(advisor.tracks(blocks))
        return blocks.pick(indices)

    def on_expiring(self, blocks: Chain, advisor: PooledAdvisor | None, held_by_others: HeldByOthers) -> Chain:
        """Handle blocks whose pages are no longer relied on. Return those that the arena must have.

        A block is left out if it is still resident, or if the eviction policy has given it up and either a copy exists
        or it is discarded.
        """
        leaving = blocks.pick(Ranges.span(0, len(blocks)) - self._pages.resident(blocks))
        given_up = Ranges() if advisor is None else Ranges.where(advisor.tracks(leaving), 0)
        if given_up:
            given_up &= held_by_others(leaving) | self._pages.discarded(leaving)
        if given_up:
            self._evict_next(leaving.pick(given_up))
        needed = leaving.pick(Ranges.span(0, len(leaving)) - given_up)
        self._copies.keep(needed)
        return needed

    def _evict_next(self, blocks: Chain) -> None:
        self._copies.no_longer_kept_by(Reason.PAGES, blocks)
        self._store.core.choose(blocks.namespace, blocks.hashes[::-1])

    def on_lost(self, blocks: Chain, advisor: PooledAdvisor | None, held_by_others: HeldByOthers) -> Lost:
        """Handle blocks whose pages were lost without a save."""
        return self.count_unsaved(self.on_expiring(blocks, advisor, held_by_others))

    def count_unsaved(self, needed: Chain) -> Lost:
        """Count the needed blocks that the arena lacks."""
        unsaved = needed.select(self._store.present(needed.namespace, needed.hashes), 0)
        written = self._lower.written(unsaved) if self._lower and unsaved else Ranges()
        return Lost(from_memory=len(unsaved), entirely=len(unsaved) - len(written))

    def on_left_pages(self, blocks: Chain) -> None:
        """Handle blocks that no page of this node holds any more."""
        self._pages.unmark(blocks.namespace, blocks.hashes)
        if self._pages.were_used:
            self._copies.no_longer_kept_by(Reason.PAGES, blocks)
