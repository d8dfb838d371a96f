"""Forwarding: a node moves the last copy of a prompt that it is about to evict to a peer whose memory is worth less.

Asking for prices, instead of choosing a random peer, raised the hit rate from 62.1 to 65.6 % (agentic trace, random
routing). Displacing a peer's older prompts, instead of using only its spare memory, raised it from 25.2 to 37.3 %
(synthetic trace, half of the nodes idle).
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import compress
from typing import Final

from p2pkv.agent.pool.borrow import Borrower, Spawn
from p2pkv.agent.pool.checkpoints import Checkpoints
from p2pkv.agent.pool.home import GAIN_MIN
from p2pkv.agent.pool.losses import Losses
from p2pkv.agent.pool.moves import Mover, PoolStats
from p2pkv.agent.pool.peers import Peers
from p2pkv.agent.pool.quota import QuotaRoom
from p2pkv.agent.tiers.eviction import Eviction
from p2pkv.errors import P2PKVError
from p2pkv.index.chain import Chain
from p2pkv.index.hashing import KEY_BYTES
from p2pkv.ranges import Ranges
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.advisor import HEADROOM_FRACTION
from p2pkv.store.eviction.pooled import PooledAdvisor, Victim
from p2pkv.wire.limits import KEYS_MAX
from p2pkv.wire.pool import AskPrice, Offer, Offered, Price

PEERS_ASKED: Final = 8
ROUNDS_PER_HEADROOM: Final = 4
"""Number of rounds while a headroom's worth of blocks is stored. A node that stores nothing sends no requests."""
PROMPTS_PER_ROUND: Final = 64
SKIPS_MAX: Final = 16
POLL_WAIT_S: Final = 0.1
MOVE_WAIT_S: Final = 0.5
"""Times in seconds for which stores wait for a round's prices and for each of its moves, instead of evicting."""
STRAGGLER_S: Final = POLL_WAIT_S / 4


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
        self,
        store: DramStore,
        eviction: Eviction,
        peers: Peers,
        mover: Mover,
        borrower: Borrower,
        checkpoints: Checkpoints,
        quota: QuotaRoom,
        stats: PoolStats,
        spawn: Spawn,
    ) -> None:
        self._store = store
        self._eviction = eviction
        self._peers = peers
        self._mover = mover
        self._borrower = borrower
        self._checkpoints = checkpoints
        self._quota = quota
        self._stats = stats
        self._spawn = spawn
        self._losses = Losses(store, mover)
        self._namespace: int | None = None  # the one used last, whose size sets the pace
        self._demand = 0  # at the start of the last round
        self._waiting_blocks = 0  # of the stores that wait for room
        self._running: asyncio.Future[None] | None = None
        self._wait_until = -math.inf
        self._outgoing: _Outgoing | None = None

    def on_use(self, namespace: int, hashes: Sequence[bytes]) -> None:
        """Record that blocks were used or promised to a peer. If they are being forwarded, this node keeps them."""
        self._namespace = namespace
        outgoing = self._outgoing
        if outgoing is not None and outgoing.namespace == namespace and not outgoing.hash_set.isdisjoint(hashes):
            self._outgoing = None

    def count_losses(self) -> None:
        """Account for the blocks that the latest stores have evicted."""
        if self._namespace is not None:
            self._losses.update(self._namespace)

    def make_room(self) -> None:
        """Start a round if the next blocks will evict owned ones, and enough have been added since the last round."""
        namespace = self._namespace
        if self._running or namespace is None or (advisor := self._eviction.pooled(namespace)) is None:
            return
        demand = advisor.demand(room := advisor.room(namespace))
        headroom = min(room.headroom, HEADROOM_FRACTION * self._quota.capacity(namespace))
        if (demand - self._demand) * ROUNDS_PER_HEADROOM < headroom:
            return
        if advisor.shortage(room) > 0 or self._quota.displaced(advisor, namespace):
            self._demand = demand
            self._start_round(advisor, namespace)

    def _start_round(self, advisor: PooledAdvisor, namespace: int) -> None:
        if not self._running and (nodes := self._peers.sample(PEERS_ASKED)):
            self._running = asyncio.get_running_loop().create_future()
            self._wait_until = self._eviction.clock() + POLL_WAIT_S
            self._spawn(self._round(advisor, namespace, nodes, self._running))

    async def wait_for_room(self, blocks: Chain, timeout_s: float) -> None:
        """Wait briefly for forwarding, if storing the blocks now would evict owned ones."""
        if self._eviction.busy:  # the policy has yet to see their lookup
            await asyncio.sleep(0)
            self.make_room()
        namespace, deadline = blocks.namespace, self._eviction.clock() + min(timeout_s, MOVE_WAIT_S)
        if namespace == self._namespace and (advisor := self._eviction.pooled(namespace)):
            # Lookups do not foretell a burst beyond the limit on expected blocks, or a borrowed prompt's new blocks.
            room = advisor.room(namespace)
            evicted = self._store.present(namespace, blocks.hashes).count(0) - advisor.spare_blocks(room)
            if evicted * ROUNDS_PER_HEADROOM >= room.headroom and not advisor.cell_is_full:
                self._start_round(advisor, namespace)
        while self._running and not self._mover.throttled and (advisor := self._eviction.pooled(namespace)):
            left_s = min(deadline, self._wait_until) - self._eviction.clock()
            missing = self._store.present(namespace, blocks.hashes).count(0)
            if left_s <= 0 or missing <= advisor.spare_blocks(advisor.room(namespace)):
                return
            self._waiting_blocks += missing
            try:
                await asyncio.wait([self._running], timeout=min(left_s, POLL_WAIT_S))
            finally:
                self._waiting_blocks -= missing
            self.make_room()  # other waiting stores may have taken the room

    async def _round(
        self, advisor: PooledAdvisor, namespace: int, nodes: Sequence[int], done: asyncio.Future[None]
    ) -> None:
        try:
            prices: dict[int, float] = {}
            skipped: set[bytes] = set()
            polled = False
            for _ in range(PROMPTS_PER_ROUND):
                if len(skipped) == SKIPS_MAX:
                    return
                victims = self._next_victims(advisor, namespace, skipped)
                if victims and nodes and all(prices.values()):  # displace nothing while a slow peer may have room
                    best = max(victims, key=lambda victim: victim.value)
                    self._wait_until = self._eviction.clock() + POLL_WAIT_S
                    prices |= await self._ask_prices(nodes, AskPrice(namespace, blocks=best.blocks - best.shared))
                    if not polled:
                        advisor.record_poll(found_room=not all(prices.values()))
                    nodes = [] if all(prices.values()) else [node for node in nodes if node not in prices]
                    polled = True
                    continue  # the victims may have changed meanwhile
                if not victims:
                    return
                wanted = _worth(victims, min(prices.values())) if prices else []
                self._losses.wanted_share = _own_blocks(wanted) / max(1, _own_blocks(victims))
                # Even a congested node asks for prices, which tell whether its limit loses anything.
                if not wanted or self._mover.congested:
                    return
                node = min(prices, key=prices.__getitem__)
                victim = wanted[0]
                self._wait_until = self._eviction.clock() + MOVE_WAIT_S
                if not await self._forward(advisor, victim, node, prices):
                    skipped.add(victim.keys[-KEY_BYTES:])
                    await asyncio.sleep(0)  # listing a long prompt takes milliseconds
        finally:
            self._running = None
            done.set_result(None)

    def _next_victims(self, advisor: PooledAdvisor, namespace: int, skipped: set[bytes]) -> list[Victim]:
        """Return the movable prompts that the quota or the arena will evict next."""
        now = self._eviction.clock()
        room = advisor.room(namespace)
        shortage = max(advisor.shortage(room), self._waiting_blocks - advisor.spare_blocks(room))
        victims = self._quota.next_victims(advisor, namespace, PROMPTS_PER_ROUND, now)
        if shortage > 0:
            victims += advisor.next_victims(shortage, PROMPTS_PER_ROUND, now)
        return [victim for victim in victims if victim.blocks <= KEYS_MAX and victim.keys[-KEY_BYTES:] not in skipped]

    async def _ask_prices(self, nodes: Sequence[int], ask: AskPrice) -> dict[int, float]:
        """Return the peers' prices. Once one has room, a slow peer delays the round by at most :data:`STRAGGLER_S`.

        Peers with an idle link come first, and so win among equal prices. A move to the others would have to yield.
        """
        loop = asyncio.get_running_loop()
        done = asyncio.Event()
        prices: dict[int, Price] = {}
        pending = set(nodes)
        until = self._eviction.clock() + STRAGGLER_S

        async def ask_one(node: int) -> None:
            try:
                price = await self._peers.request(node, ask)
                assert isinstance(price, Price)  # the link pairs requests with the type of their answers
                prices[node] = price
                if not price.value and not done.is_set():
                    # On a busy event loop, stores could give up before the round resumes.
                    self._wait_until = self._eviction.clock() + MOVE_WAIT_S
                    loop.call_later(max(0.0, until - self._eviction.clock()), done.set)
            except P2PKVError:
                pass  # the peer is draining, or cannot store this layout
            finally:
                pending.remove(node)
                if not pending:
                    done.set()

        for node in nodes:
            self._spawn(ask_one(node))
        await done.wait()
        answered = [node for node in nodes if node in prices]
        answered.sort(key=lambda node: prices[node].is_reading)
        return {node: prices[node].value for node in answered}

    async def _forward(self, advisor: PooledAdvisor, victim: Victim, node: int, prices: dict[int, float]) -> bool:
        """Offer a prompt to a peer, and return whether this node gave it up.

        The peer's entry in ``prices`` is updated, or removed if the peer fails.
        """
        prompt = advisor.chain_of(victim.keys)
        if prompt is None or 1 not in self._store.core.owned(prompt.namespace, prompt.hashes[victim.shared :]):
            return False
        holders = self._peers.holders(victim.keys)
        if holders and holders[0][1] == len(prompt) and prices.get(holders[0][0]) == prices[node]:
            node = holders[0][0]  # its copy may be borrowed, but need not be sent again
        namespace, chain = prompt.namespace, list(prompt.hashes)
        self._outgoing = outgoing = _Outgoing(namespace, chain[victim.shared :])

        def on_batch(batch: list[bytes]) -> None:
            if self._outgoing is outgoing:  # new blocks then take these slots, and spare the rest of the prompt
                with self._losses.marking(namespace):
                    self._store.core.borrow(namespace, list(outgoing.hash_set.intersection(batch)))

        try:
            response = await self._peers.request(node, Offer(namespace, chain, victim.usage))
            assert isinstance(response, Offered)
            prices[node] = response.price
            if not response.accepted:
                return False
            present = self._store.present(namespace, chain)
            stored = list(compress(chain, present))
            moved = await self._mover.move(node, namespace, stored, on_batch)
            self._stats.forwarded_bytes += len(moved) * self._store.block_bytes(namespace)
            if len(moved) < len(stored):
                # If eviction has overtaken the move, the peer is not at fault, and the next prompt is urgent.
                was_overtaken = 0 in self._store.present(namespace, stored[len(moved) :])
                if not was_overtaken:
                    del prices[node]
            elif self._outgoing is outgoing:
                advisor.release(prompt, victim.shared, self._eviction.clock())
                lacking = Ranges.where(present[victim.shared :], 0)
                with self._losses.marking(namespace):
                    self._borrower.on_given_up(node, prompt[victim.shared :], lacking)
                await self._checkpoints.follow(advisor, node, prompt[victim.shared :])
                return True
        except P2PKVError:
            self._stats.failed_requests += 1
            del prices[node]
        finally:
            self._outgoing = None
        return False


def _worth(victims: Sequence[Victim], price: float) -> list[Victim]:
    """Return the victims that are worth a price. Between two uses, a prompt displaces others at most once."""
    return [victim for victim in victims if not price or (not victim.adopted and victim.value > GAIN_MIN * price)]


def _own_blocks(victims: Sequence[Victim]) -> int:
    return sum(victim.blocks - victim.shared for victim in victims)
