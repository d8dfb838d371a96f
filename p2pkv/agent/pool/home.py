"""Answers the requests of peers that borrow prompts from this node, or that forward prompts to it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import compress

from p2pkv.agent.placement import Arrival, Placement, PoolPlacement
from p2pkv.agent.pool.link_share import LinkShare
from p2pkv.agent.pool.peers import PULL_TIMEOUT_S, Peers
from p2pkv.agent.pool.reuse import ReuseMarks
from p2pkv.agent.tiers.intake import Intake
from p2pkv.errors import Busy, InvalidArgument
from p2pkv.fetch.plan import Source
from p2pkv.index.chain import Chain
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.pooled import PooledAdvisor
from p2pkv.types import Layout, Tier
from p2pkv.wire.pool import AskPrice, Collect, Collected, Keep, Kept, Offer, Offered, Price, Turn


class Home:
    """The handlers of the pool's requests. Each takes the sending node, and raises if the intake refuses it.

    Args:
        on_promised: callback invoked with the blocks that a peer may now rely on this node to keep.

    Attributes:
        borrowers: the live peers that may have marked copies of this node's blocks as borrowed.
    """

    def __init__(
        self,
        store: DramStore,
        placement: Placement,
        peers: Peers,
        intake: Intake,
        rules: PoolPlacement,
        reuse: ReuseMarks | None,
        link: LinkShare,
        on_promised: Callable[[int, Sequence[bytes]], None],
    ) -> None:
        self.borrowers: set[int] = set()
        self._store = store
        self._eviction = placement.eviction
        self._late_saves = placement.late_saves
        self._peers = peers
        self._intake = intake
        self._admission = intake.admission
        self._homes = rules.homes
        self._order = placement.prompts
        self._reuse = reuse
        self._link = link
        self._on_promised = on_promised

    def on_keep(self, node: int, keep: Keep) -> Kept:
        """Count a peer's use of a prompt as a use on this node, if this node owns enough of the prompt and may
        store the rest.
        """
        namespace = keep.namespace
        advisor = self._advisor(node, namespace)
        if not self._homes.keeps_for_peer(self._layout(node, namespace), keep):
            return Kept(b"")
        if self._reuse is not None:  # the peer may read its own copy
            self._reuse.add(namespace, list(compress(keep.hashes, self._store.core.owned(namespace, keep.hashes))))
        self.borrowers.add(node)
        self._on_promised(namespace, keep.hashes)
        prompt = Chain.of(namespace, keep.hashes)
        self._order.record(prompt)
        self._eviction.use(advisor, prompt, self._eviction.clock())
        self._eviction.schedule_step()
        return Kept(self._store.core.owned(namespace, keep.hashes))

    def on_ask_price(self, node: int, ask: AskPrice) -> Price:
        """Return the value of the blocks that this node would evict for the sender's."""
        advisor = self._advisor(node, ask.namespace)
        if self._homes.refuses_forwards(advisor, ask.namespace, ask.blocks):
            raise Busy("this node needs its memory, and the sender's disk keeps the prompt")
        price = self._homes.price(advisor, ask.namespace, ask.blocks, self._eviction.clock())
        return Price(price, is_reading=self._link.incoming.is_busy(node))

    def on_offer(self, node: int, offer: Offer) -> Offered:
        """Take over a prompt if, by this node's own model, it is worth more than what it displaces."""
        namespace = offer.namespace
        advisor = self._advisor(node, namespace)
        if not offer.hashes or sum(part[0] for part in offer.usage) != len(offer.hashes):
            raise InvalidArgument("the usage history does not cover the offered blocks")
        now = self._eviction.clock()
        is_accepted, price = self._homes.judge_offer(advisor, self._layout(node, namespace), offer, now)
        if not is_accepted:
            return Offered(False, price)
        self._on_promised(namespace, offer.hashes)
        prompt = Chain.of(namespace, offer.hashes)
        self._order.record(prompt)
        advisor.adopt(prompt, offer.usage, now)
        self._eviction.schedule_step()
        return Offered(True, self._homes.price(advisor, namespace, len(offer.hashes), now))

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

        blocks = Chain.of(namespace, hashes)
        self._late_saves.review(blocks)  # this node's GPUs may hold some of them
        if node in dict(self._peers.holders(blocks.keys, infer=True)):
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
        admitted = self._admission.admit(self._layout(node, namespace), wanted, Arrival.POOL)
        return await self._intake.pull(admitted, PULL_TIMEOUT_S, Source(node, Tier.DRAM))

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

    def _advisor(self, node: int, namespace: int) -> PooledAdvisor:
        if (registered := self._store.layout(namespace)) is not None:
            self._admission.check(registered)
        else:
            self._admission.accept(self._layout(node, namespace))
        advisor = self._eviction.pooled(namespace)
        if advisor is None:
            raise Busy("this node's eviction policy cannot take part in the pool")
        return advisor
