"""Decides which node is a prompt's *home*: the one that keeps it in memory, and whose eviction policy sees its uses.

A node whose engine looks up a peer's prompt does one of three things:

* It *keeps* a second copy, while it has free memory or if the peer has too little of the prompt.
* It *claims* the prompt if it saves late. Its GPU holds the prompt in any case, so the peer's copy is the second one.
* Otherwise it *borrows* the prompt, except for a hot prefix.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from p2pkv.agent.placement.admission import Admission
from p2pkv.agent.placement.copies import Copies, Reason
from p2pkv.agent.placement.facts import LowerTierFacts, PeerFacts
from p2pkv.agent.placement.hot import HotPrefixes
from p2pkv.agent.placement.late_pages import LatePages
from p2pkv.agent.placement.load_protection import LoadProtection, Protection
from p2pkv.agent.placement.quota_room import QuotaRoom
from p2pkv.agent.placement.superseded import SupersededCheckpoints
from p2pkv.index.chain import Chain
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.pooled import FREE_FRACTION, PooledAdvisor
from p2pkv.types import Layout
from p2pkv.wire.pool import CLAIMS_FEATURE, Keep, Offer

HOMES_TRIED: Final = 3
"""Number of holders that are asked to keep a prompt. The index does not show which of them only borrowed it."""
CACHED_FRACTION_MIN: Final = 2 / 3
"""Fraction of a prompt, after its local prefix, that a peer must own for the prompt to be borrowed from that peer."""


class KeepHere(NamedTuple):
    """This node becomes a home of the prompt, whose first ``cached`` blocks exist in the pool."""

    cached: int
    claim_from: Sequence[int] = ()
    """The peers that are told to give it up, once it is resident."""
    protection: Protection | None = None
    """Keeps its holder from evicting it before the load."""


class Borrow(NamedTuple):
    """The first of ``homes`` that owns ``depth_min`` blocks keeps the prompt. This node keeps only its hot prefix."""

    homes: Sequence[int]
    depth_min: int
    hot: int


class Homes:
    """Decides about this node's lookups, and about peers' requests to keep, take over or give up a prompt."""

    def __init__(
        self,
        store: DramStore,
        copies: Copies,
        pages: LatePages,
        lower: LowerTierFacts,
        peers: PeerFacts,
        admission: Admission,
        quota: QuotaRoom,
        superseded: SupersededCheckpoints,
    ) -> None:
        self._store = store
        self._copies = copies
        self._pages = pages
        self._lower = lower
        self._peers = peers
        self._admission = admission
        self._quota = quota
        self._superseded = superseded
        self._hot = HotPrefixes()
        self._load_protection = LoadProtection(store)

    def choose(self, advisor: PooledAdvisor, prompt: Chain, now: float) -> KeepHere | Borrow:
        """Choose the home of a prompt that an engine has looked up."""
        own = advisor.tracked_depth(prompt)
        holders = self._peers.holders(prompt.keys, infer=True)
        cached = max(own, holders[0][1] if holders else 0)
        capacity = advisor.room(prompt.namespace).capacity
        hot = self._hot.on_lookup(prompt, cached, capacity)
        local = max(own, hot)

        former_homes = [node for node, depth in holders if depth > local][:HOMES_TRIED]
        claim_from = former_homes if self._can_claim(prompt.namespace, former_homes) else []
        if self.has_free_memory(advisor, prompt.namespace, len(prompt)):
            return KeepHere(cached, claim_from)  # it needs no protection: the holder would forward it to this node

        # Borrowing gives up this node's part of the prompt, so the peer must add more than that.
        depth_min = local + max(int(CACHED_FRACTION_MIN * (len(prompt) - local)), local - hot + 1)
        homes = [node for node, depth in holders if depth >= depth_min][:HOMES_TRIED]
        if homes and not claim_from:
            return Borrow(homes, depth_min, hot)
        if cached == own:
            return KeepHere(cached, claim_from)
        deepest_holder, _ = holders[0]
        protection = self._load_protection.request(deepest_holder, prompt[:cached], capacity, now)
        return KeepHere(cached, claim_from, protection)

    def _can_claim(self, namespace: int, holders: Sequence[int]) -> bool:
        is_late = self._pages.is_saved_late(namespace)
        return is_late and all(self._peers.supports(node, CLAIMS_FEATURE) for node in holders)

    def on_claim(self, advisor: PooledAdvisor, prompt: Chain, own_claims: Iterable[Chain], now: float) -> None:
        """Give up the part of a claimed prompt that none of this node's other conversations needs.

        Blocks in this node's own unanswered claims stay, so that nodes that claim at once cannot all give them up.
        """
        contested = [prompt.common_prefix(own) for own in own_claims]
        first = max([advisor.shared_depth(prompt), *contested])
        if first == len(prompt):
            return
        advisor.release(prompt, first, now)
        claimed = prompt[first:]
        self._copies.leave_to(Reason.PEER, claimed, advisor)
        self._pages.reuse_first(claimed.select(advisor.tracks(claimed), 0))
        self._superseded.on_claim(advisor, claimed)

    def has_free_memory(self, advisor: PooledAdvisor, namespace: int, blocks: int) -> bool:
        """Return whether more blocks leave so much of the arena and of their quota free that duplicates do no harm."""
        layout = self._store.layout(namespace)
        if layout is None or not advisor.has_free_memory(namespace, blocks):
            return False
        margin = FREE_FRACTION * self._quota.capacity(namespace)
        return math.isinf(margin) or self._admission.within_quota(layout, blocks + int(margin))

    def keeps_for_peer(self, layout: Layout, keep: Keep) -> bool:
        """Return whether this node owns enough of a prompt that a peer wants to borrow, and may store the rest."""
        owned = self._store.core.owned(keep.namespace, keep.hashes)
        depth = (owned + b"\0").index(0)
        if not keep.hashes or depth < keep.depth_min:
            return False
        missing = self._store.present(keep.namespace, keep.hashes[depth:]).count(0)
        return self._quota.admits(layout, len(keep.hashes), missing)

    def refuses_forwards(self, advisor: PooledAdvisor, namespace: int, blocks: int) -> bool:
        """Return whether this node takes no forwarded prompt of this size, whatever it is worth.

        The members of a pool have the same kinds of tiers, so the sender's disk keeps its prompt in any case. On a busy
        node, taking it over would only cause a disk read of another prompt. Refusing gains 2 points of hit rate, and
        saves a quarter of the writes (agentic trace, disks of 2.5 times the arena).
        """
        is_pointless = self._lower.is_node_busy and self._lower.disk_keeps_everything(namespace)
        return is_pointless and not self.has_free_memory(advisor, namespace, blocks)

    def price(self, advisor: PooledAdvisor, namespace: int, blocks: int, now: float) -> float:
        """Return the value of the blocks that the arena or the quota would evict for this many more."""
        blocks = max(1, blocks)
        return max(advisor.price(namespace, blocks, now), self._quota.price(advisor, namespace, blocks, now))

    def judge_offer(self, advisor: PooledAdvisor, layout: Layout, offer: Offer, now: float) -> tuple[bool, float]:
        """Return whether to take over a forwarded prompt, and the price of the blocks that it adds."""
        namespace = offer.namespace
        missing = self._store.present(namespace, offer.hashes).count(0)
        added = self._store.core.needed(namespace, offer.hashes).count(0)
        price = self.price(advisor, namespace, added, now) if added else 0.0
        is_worth_it = not price or advisor.value(offer.usage, added) > price
        fits = missing < advisor.room(namespace).capacity and self._quota.admits(layout, len(offer.hashes), missing)
        return is_worth_it and fits, price
