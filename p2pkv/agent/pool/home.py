"""Answers the requests of peers that borrow prompts from this node, or that forward prompts to it."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from itertools import compress
from typing import Final

from p2pkv.agent.pool.link_share import LinkShare
from p2pkv.agent.pool.peers import PULL_TIMEOUT_S, Peers
from p2pkv.agent.pool.quota import PROMPT_SHARE_MAX, QuotaRoom
from p2pkv.agent.pool.reuse import ReuseMarks
from p2pkv.agent.tiers.eviction import Eviction
from p2pkv.agent.tiers.intake import Intake, Room
from p2pkv.errors import Busy, InvalidArgument
from p2pkv.fetch.plan import Source
from p2pkv.index.chain import Chain
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.pooled import FREE_FRACTION, PooledAdvisor
from p2pkv.types import Layout, Tier
from p2pkv.wire.pool import AskPrice, Collect, Collected, Keep, Kept, Offer, Offered, Price, Turn

GAIN_MIN: Final = 1.2
"""Factor by which a prompt must be worth more than the blocks that it displaces. It keeps equally busy nodes from
passing prompts around.
"""
BY_PRICE: Final = Room(arena_bytes=math.inf, quota_share=PROMPT_SHARE_MAX)
"""The eviction policy has already made room for the blocks that it tracks."""


class Home:
    """The handlers of the pool's requests. Each takes the sending node, and raises if the intake refuses it.

    Args:
        on_promised: callback invoked with the blocks that a peer may now rely on this node to keep.
        refuses_forwards: callback that returns whether a namespace's forwarded prompts may use only free memory.

    Attributes:
        borrowers: the live peers that may have marked copies of this node's blocks as borrowed.
    """

    def __init__(
        self,
        store: DramStore,
        eviction: Eviction,
        peers: Peers,
        intake: Intake,
        quota: QuotaRoom,
        order: PromptOrder,
        reuse: ReuseMarks | None,
        link: LinkShare,
        on_promised: Callable[[int, Sequence[bytes]], None],
        refuses_forwards: Callable[[int], bool],
    ) -> None:
        self._refuses_forwards = refuses_forwards
        self.borrowers: set[int] = set()
        self._store = store
        self._eviction = eviction
        self._peers = peers
        self._intake = intake
        self._quota = quota
        self._order = order
        self._reuse = reuse
        self._link = link
        self._on_promised = on_promised

    def on_keep(self, node: int, keep: Keep) -> Kept:
        """Count a peer's use of a prompt as a use on this node, if this node owns enough of the prompt and may
        store the rest.
        """
        advisor, namespace = self._advisor(node, keep.namespace), keep.namespace
        owned = self._store.core.owned(namespace, keep.hashes)
        depth = (owned + b"\0").index(0)
        if not keep.hashes or depth < keep.depth_min:
            return Kept(b"")
        missing = self._store.present(namespace, keep.hashes[depth:]).count(0)
        if not self._quota.admits(self._layout(node, namespace), len(keep.hashes), missing):
            return Kept(b"")
        if self._reuse is not None:  # the peer may read its own copy
            self._reuse.add(namespace, list(compress(keep.hashes, owned)))
        self.borrowers.add(node)
        self._on_promised(namespace, keep.hashes)
        prompt = Chain.of(namespace, keep.hashes)
        self._order.record(prompt)
        advisor.use(prompt, self._eviction.clock())
        self._eviction.schedule_step()
        return Kept(owned[:depth] + self._store.core.owned(namespace, keep.hashes[depth:]))

    def on_ask_price(self, node: int, ask: AskPrice) -> Price:
        """Return the value of the blocks that this node would evict for the sender's."""
        advisor = self._advisor(node, ask.namespace)
        if self._refuses_forwards(ask.namespace) and not self.has_free_memory(ask.namespace, ask.blocks):
            raise Busy("this node needs its memory, and the sender's disk keeps the prompt")
        return Price(self._price(advisor, ask.namespace, ask.blocks), is_reading=self._link.incoming.is_busy(node))

    def on_offer(self, node: int, offer: Offer) -> Offered:
        """Take over a prompt if, by this node's own model, it is worth clearly more than what it displaces."""
        advisor, namespace = self._advisor(node, offer.namespace), offer.namespace
        if not offer.hashes or sum(part[0] for part in offer.usage) != len(offer.hashes):
            raise InvalidArgument("the usage history does not cover the offered blocks")
        missing = self._store.present(namespace, offer.hashes).count(0)
        added = self._store.core.owned(namespace, offer.hashes).count(0)
        price = self._price(advisor, namespace, added) if added else 0.0
        accepted = (
            (not price or advisor.value(offer.usage, added) > GAIN_MIN * price)
            and missing < advisor.room(namespace).capacity
            and self._quota.admits(self._layout(node, namespace), len(offer.hashes), missing)
        )
        if accepted:
            self._on_promised(namespace, offer.hashes)
            prompt = Chain.of(namespace, offer.hashes)
            self._order.record(prompt)
            advisor.adopt(prompt, offer.usage, self._eviction.clock())
            self._eviction.schedule_step()
        return Offered(accepted, self._price(advisor, namespace, len(offer.hashes)) if accepted else price)

    async def on_collect(self, node: int, collect: Collect) -> Collected:
        """Pull the blocks that the policy wants, and report which of the requested blocks this node owns."""
        namespace = collect.namespace
        hashes = collect.hashes
        self._advisor(node, namespace)  # a request that is refused must not wait first
        block_bytes = self._store.block_bytes(namespace)
        missing_bytes = self._store.present(namespace, hashes).count(0) * block_bytes
        turn = Turn()
        if collect.yields and missing_bytes:
            turn = await self._link.incoming.wait(node, missing_bytes)
        if not turn.granted:
            return Collected(bytes(len(hashes)), turn)

        began = self._eviction.clock()
        pulled_bytes = await self._pull(node, collect) * block_bytes
        ended = self._eviction.clock()
        self._link.incoming.throughputs.record(node, pulled_bytes, ended - began, ended)

        if node in dict(self._peers.holders(Chain.of(namespace, hashes).keys, infer=True)):
            self._peers.announce_soon()
        if self._reuse is not None:
            self._reuse.on_arrived(namespace, list(compress(hashes, collect.reused)))
        self.borrowers.add(node)
        self._on_promised(namespace, hashes)
        owned = self._store.core.owned(namespace, hashes)
        if not collect.yields:
            return Collected(owned)
        return Collected(owned, turn, pulled_bytes, pull_us=int((ended - began) * 1e6))

    async def _pull(self, node: int, collect: Collect) -> int:
        """Pull the blocks that the policy wants, and return how many arrived."""
        namespace = collect.namespace
        advisor = self._advisor(node, namespace)
        wanted = list(compress(collect.hashes, advisor.wants(Chain.of(namespace, collect.hashes))))
        if self._reuse is not None:
            self._reuse.add(namespace, list(compress(collect.hashes, collect.reused)))
        admitted = self._intake.admit(self._layout(node, namespace), wanted, BY_PRICE)
        return await self._intake.pull(admitted, PULL_TIMEOUT_S, Source(node, Tier.DRAM))

    def has_free_memory(self, namespace: int, blocks: int) -> bool:
        """Return whether more blocks leave so much of the arena and of their quota free that duplicates do no harm."""
        advisor, layout = self._eviction.pooled(namespace), self._store.layout(namespace)
        if advisor is None or layout is None or not advisor.has_free_memory(namespace, blocks):
            return False
        margin = FREE_FRACTION * self._quota.capacity(namespace)
        return math.isinf(margin) or self._intake.within_quota(layout, blocks + int(margin))

    def admit(self, node: int, namespaces: Sequence[int]) -> PooledAdvisor:
        """Let a peer rely on this node for blocks of one or more namespaces, and return the advisor."""
        advisors = [self._advisor(node, namespace) for namespace in namespaces]
        self.borrowers.add(node)
        return advisors[0]

    def _layout(self, node: int, namespace: int) -> Layout:
        layout = self._store.layout(namespace) or self._peers.layout(node, namespace)
        if layout is None:
            raise Busy("the sender does not advertise the layout of these blocks")
        return layout

    def _price(self, advisor: PooledAdvisor, namespace: int, blocks: int) -> float:
        blocks, now = max(1, blocks), self._eviction.clock()
        return max(advisor.price(namespace, blocks, now), self._quota.price(advisor, namespace, blocks, now))

    def _advisor(self, node: int, namespace: int) -> PooledAdvisor:
        if (registered := self._store.layout(namespace)) is not None:
            self._intake.check(registered)
        else:
            self._intake.accept(self._layout(node, namespace))
        advisor = self._eviction.pooled(namespace)
        if advisor is None:
            raise Busy("this node's eviction policy cannot take part in the pool")
        return advisor
