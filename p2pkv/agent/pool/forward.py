"""Forwarding: a node moves the last copy of a prompt that it is about to evict to a peer whose memory is worth less."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import compress
from typing import Final

from p2pkv.agent.pool.borrow import Spawn
from p2pkv.agent.pool.moves import Mover, PoolStats
from p2pkv.agent.pool.peers import Peers
from p2pkv.agent.tiers.eviction import Eviction
from p2pkv.errors import P2PKVError
from p2pkv.index.chain import Chain
from p2pkv.index.hashing import KEY_BYTES
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.policy import Key
from p2pkv.store.eviction.pooled import PooledAdvisor, Victim
from p2pkv.wire.limits import KEYS_MAX
from p2pkv.wire.pool import OBSERVATION_BYTES, AskPrice, Offer, Offered, Price

GAIN_MIN: Final = 1.5
"""Factor by which a prompt must be worth more than the blocks that it displaces. It keeps equally busy nodes from
passing prompts around.
"""
PEERS_ASKED: Final = 8
LEAD_ALLOWANCE: Final = 1 / 16
"""Fraction of the pool's capacity by which LRU must lead in hits before the pool evicts in LRU order.

A node sees the reuse of a prompt only while it holds the prompt, so the comparison favors the order that is in use.
Without an allowance, an early lead of LRU would last.
"""
ROUNDS_PER_HEADROOM: Final = 4
"""Number of rounds while a headroom's worth of blocks is stored. A node that stores nothing sends no requests."""
LEARN_ROUNDS: Final = 32
"""Number of rounds between two requests for peers' reuse counts."""
PROMPTS_PER_ROUND: Final = 64
SKIPS_MAX: Final = 16


@dataclass
class _Outgoing:
    """The blocks that this node gives up if a peer takes their prompt."""

    namespace: int
    hashes: Sequence[bytes]

    @cached_property
    def hash_set(self) -> frozenset[bytes]:
        """Built on demand, because a refused offer usually ends before the next lookup."""
        return frozenset(self.hashes)


class Forwarder:
    """Offers this node's next victims to peers, one prompt at a time. Runs on the event loop thread."""

    def __init__(
        self, store: DramStore, eviction: Eviction, peers: Peers, mover: Mover, stats: PoolStats, spawn: Spawn
    ) -> None:
        self._store = store
        self._eviction = eviction
        self._peers = peers
        self._mover = mover
        self._stats = stats
        self._spawn = spawn
        self._namespace: int | None = None  # the one used last, whose size sets the pace
        self._stored = 0  # blocks since the last round
        self._rounds = 0
        self._running = False
        self._outgoing: _Outgoing | None = None

    def on_use(self, namespace: int, hashes: Sequence[bytes]) -> None:
        """Record that blocks were used or promised to a peer. If they are being forwarded, this node keeps them."""
        self._namespace = namespace
        outgoing = self._outgoing
        if outgoing is not None and outgoing.namespace == namespace and not outgoing.hash_set.isdisjoint(hashes):
            self._outgoing = None

    def on_blocks_stored(self, count: int) -> None:
        """Start a round if the arena is full and enough blocks have been stored since the last one."""
        self._stored += count
        namespace = self._namespace
        if self._running or namespace is None or (advisor := self._eviction.pooled(namespace)) is None:
            return
        headroom = advisor.room(namespace).headroom
        if self._stored * ROUNDS_PER_HEADROOM >= headroom and self._needs_room(advisor, namespace):
            self._stored, self._running = 0, True
            self._spawn(self._round(advisor, namespace, headroom))

    def _needs_room(self, advisor: PooledAdvisor, namespace: int) -> bool:
        """Return whether the next blocks will evict owned ones. Forwarding any earlier would leave memory unused."""
        return advisor.spare_blocks(namespace) < advisor.room(namespace).headroom

    async def _round(self, advisor: PooledAdvisor, namespace: int, blocks: int) -> None:
        try:
            prices = await self._poll(advisor, namespace)
            skipped: set[Key] = set()
            for _ in range(PROMPTS_PER_ROUND):
                if not prices or self._mover.congested or not self._needs_room(advisor, namespace):
                    return
                node = min(prices, key=prices.__getitem__)
                victim = advisor.next_victim(blocks, GAIN_MIN * prices[node], skipped, self._eviction.clock())
                if victim is None or len(skipped) == SKIPS_MAX:
                    return
                chain = self._last_copy(advisor, victim)
                if not (chain and await self._forward(advisor, victim, chain, node, prices)):
                    skipped.add(victim.key)
                    await asyncio.sleep(0)  # listing a long prompt takes milliseconds
        finally:
            self._running = False

    async def _poll(self, advisor: PooledAdvisor, namespace: int) -> dict[int, float]:
        """Return the prices of some peers, and learn from their traffic, so that all nodes value a prompt alike."""
        ask, nodes = AskPrice(namespace, self._rounds % LEARN_ROUNDS == 0), self._peers.sample(PEERS_ASKED)
        self._rounds += 1
        asked = await asyncio.gather(*(self._ask_price(node, ask) for node in nodes))
        responses = {node: price for node, price in zip(nodes, asked, strict=True) if price is not None}
        allowance = LEAD_ALLOWANCE * advisor.room(namespace).capacity
        advisor.set_peers_lead(sum(price.lead + allowance for price in responses.values()))
        if ask.with_observations and responses:
            whole = (
                each.observations for each in responses.values() if len(each.observations) % OBSERVATION_BYTES == 0
            )
            advisor.learn_from(b"".join(whole))
        return {node: price.value for node, price in responses.items()}

    async def _ask_price(self, node: int, ask: AskPrice) -> Price | None:
        try:
            response = await self._peers.request(node, ask)
        except P2PKVError:  # the peer is draining, or cannot store this layout
            return None
        assert isinstance(response, Price)  # the link pairs requests with the type of their answers
        return response

    def _last_copy(self, advisor: PooledAdvisor, victim: Victim) -> Chain | None:
        """Return the blocks of a victim that this node still stores, unless a peer has all of them."""
        blocks, holders = len(victim.keys) // KEY_BYTES, self._peers.holders(victim.keys)
        if blocks > KEYS_MAX or (holders and holders[0][1] >= blocks) or (chain := advisor.chain_of(victim)) is None:
            return None
        exclusive = chain.hashes[victim.shared :]
        return (
            chain
            if any(1 in self._store.present(chain.namespace, part) for part in (exclusive[:1], exclusive))
            else None
        )

    async def _forward(
        self, advisor: PooledAdvisor, victim: Victim, prompt: Chain, node: int, prices: dict[int, float]
    ) -> bool:
        """Offer a prompt to a peer, and return whether this node gave it up.

        The peer's entry in ``prices`` is updated, or removed if the peer fails.
        """
        namespace, chain = prompt.namespace, list(prompt.hashes)
        self._outgoing = outgoing = _Outgoing(namespace, chain[victim.shared :])
        try:
            response = await self._peers.request(node, Offer(namespace, chain, victim.usage))
            assert isinstance(response, Offered)
            prices[node] = response.price
            if not response.accepted:
                return False
            stored = list(compress(chain, self._store.present(namespace, chain)))
            moved = await self._mover.move(node, namespace, stored)
            self._stats.forwarded_bytes += len(moved) * self._store.block_bytes(namespace)
            if len(moved) < len(stored):
                del prices[node]
            elif self._outgoing is outgoing:
                advisor.release(prompt, victim.shared, self._eviction.clock())
                return True
        except P2PKVError:
            self._stats.failed_requests += 1
            del prices[node]
        finally:
            self._outgoing = None
        return False
