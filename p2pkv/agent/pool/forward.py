"""Carries out what :mod:`p2pkv.agent.placement` decides: asks for prices, offers prompts and moves them."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from itertools import compress
from typing import Final

from p2pkv.agent.placement import Outgoing, Placement, PoolPlacement, Reason
from p2pkv.agent.pool.borrow import Borrower, Spawn
from p2pkv.agent.pool.checkpoints import Checkpoints
from p2pkv.agent.pool.losses import Losses
from p2pkv.agent.pool.moves import BATCH_BLOCKS, Mover, PoolStats
from p2pkv.agent.pool.peers import Peers
from p2pkv.errors import P2PKVError
from p2pkv.index.chain import Chain
from p2pkv.index.hashing import KEY_BYTES
from p2pkv.index.prompt_walk import Part, side_by_side
from p2pkv.index.siblings import siblings_of
from p2pkv.ranges import Ranges
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.pooled import PooledAdvisor, Victim
from p2pkv.wire.pool import AskPrice, Offer, Offered, Price

PEERS_ASKED: Final = 8
SKIPS_MAX: Final = 16
POLL_WAIT_S: Final = 0.1
MOVE_WAIT_S: Final = 0.5
"""Times in seconds for which stores wait for a round's prices and for each of its moves, instead of evicting."""
STRAGGLER_S: Final = POLL_WAIT_S / 4


class Forwarder:
    """Offers this node's next victims to peers, one prompt at a time. Runs on the event loop thread."""

    def __init__(
        self,
        store: DramStore,
        placement: Placement,
        rules: PoolPlacement,
        peers: Peers,
        mover: Mover,
        borrower: Borrower,
        checkpoints: Checkpoints,
        stats: PoolStats,
        spawn: Spawn,
    ) -> None:
        self._store = store
        self._eviction = placement.eviction
        self._copies = placement.copies
        self._rules = rules.forwarding
        self._peers = peers
        self._mover = mover
        self._borrower = borrower
        self._checkpoints = checkpoints
        self._stats = stats
        self._spawn = spawn
        self._losses = Losses(store, mover)
        self._namespace: int | None = None  # the one used last, whose size sets the pace
        self._waiting_blocks = 0  # of the stores that wait for room
        self._running: asyncio.Future[None] | None = None
        self._wait_until = -math.inf
        self._outgoing: dict[int, Outgoing] = {}  # by namespace

    def on_use(self, namespace: int, hashes: Sequence[bytes]) -> None:
        """Record that blocks were used or promised to a peer. If they are being forwarded, this node keeps them."""
        self._namespace = namespace
        outgoing = self._outgoing.get(namespace)
        if outgoing is not None and not outgoing.hash_set.isdisjoint(hashes):
            outgoing.is_kept = True

    def count_losses(self) -> None:
        """Account for the blocks that the latest stores have evicted."""
        self._losses.update()

    def make_room(self) -> None:
        """Start a round if one is due."""
        namespace = self._namespace
        if self._running or namespace is None:
            return
        advisor = self._eviction.pooled(namespace)
        if advisor is not None and self._rules.starts_round(advisor, namespace):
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
        namespace = blocks.namespace
        deadline = self._eviction.clock() + min(timeout_s, MOVE_WAIT_S)
        advisor = self._eviction.pooled(namespace) if namespace == self._namespace else None
        if advisor is not None and self._rules.is_burst(advisor, blocks):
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
            for _ in range(self._rules.prompts_per_round):
                if len(skipped) == SKIPS_MAX:
                    return
                victims = self._rules.next_victims(
                    advisor, namespace, self._waiting_blocks, skipped, self._eviction.clock()
                )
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
                wanted = self._rules.worth(victims, min(prices.values())) if prices else []
                self._losses.wanted_share = _own_blocks(wanted) / max(1, _own_blocks(victims))
                # Even a congested node asks for prices, which tell whether its limit loses anything.
                if not wanted or self._mover.congested:
                    return
                victim = wanted[0]
                self._wait_until = self._eviction.clock() + MOVE_WAIT_S
                if not await self._forward(advisor, victim, prices):
                    skipped.add(victim.keys[-KEY_BYTES:])
                    await asyncio.sleep(0)  # listing a long prompt takes milliseconds
        finally:
            self._running = None
            done.set_result(None)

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

    async def _forward(self, advisor: PooledAdvisor, victim: Victim, prices: dict[int, float]) -> bool:
        """Offer the cheapest peer a prompt in all ranks and attention groups. Return whether this node gave it up.

        The peer's entry in ``prices`` is updated, or removed if the peer fails.
        """
        first = self._rules.outgoing(advisor, victim)
        if first is None:
            return False
        if self._mover.binding_limit() is not None and self._rules.is_broken(first.prompt, victim.shared):
            return False
        node = min(prices, key=prices.__getitem__)
        siblings = self._rules.siblings(advisor, first, self._eviction.clock())
        self._outgoing = {part.prompt.namespace: part for part in (first, *siblings)}
        try:
            accepted = []
            for part in self._outgoing.values():
                offer = Offer(part.prompt.namespace, list(part.prompt.hashes), part.victim.usage)
                response = await self._peers.request(node, offer)
                assert isinstance(response, Offered)
                prices[node] = response.price
                if not response.accepted:
                    break  # another peer may have room for the rest
                accepted.append(part)
            return bool(accepted) and await self._hand_over(advisor, node, accepted, prices)
        except P2PKVError:
            self._stats.failed_requests += 1
            del prices[node]
            return False
        finally:
            self._outgoing = {}

    async def _hand_over(
        self, advisor: PooledAdvisor, node: int, accepted: Sequence[Outgoing], prices: dict[int, float]
    ) -> bool:
        """Move a prompt that a peer has accepted, and return whether this node gave it up."""
        prompts = [part.prompt for part in accepted]
        present = {prompt.namespace: self._store.present(prompt.namespace, prompt.hashes) for prompt in prompts}
        stored = [
            Part(prompt.namespace, list(compress(prompt.hashes, present[prompt.namespace]))) for prompt in prompts
        ]
        moved = await self._mover.move_parts(node, self._in_stripes(node, stored), self._on_batch)
        for namespace, hashes in moved.items():
            self._stats.forwarded_bytes += len(hashes) * self._store.block_bytes(namespace)
        left = b"".join(self._store.present(namespace, hashes[len(moved[namespace]) :]) for namespace, hashes in stored)
        if left:
            # If eviction has overtaken the move, the peer is not at fault, and the next prompt is urgent.
            was_overtaken = 0 in left
            if not was_overtaken:
                del prices[node]
            return False
        given_up = [part for part in accepted if not part.is_kept]
        for part in given_up:
            namespace = part.prompt.namespace
            shared = part.victim.shared
            advisor.release(part.prompt, shared, self._eviction.clock())
            self._borrower.on_given_up(node, part.prompt[shared:], Ranges.where(present[namespace][shared:], 0))
        for part in given_up:
            await self._checkpoints.follow(advisor, node, part.prompt[part.victim.shared :])
        return bool(given_up)

    def _in_stripes(self, node: int, parts: list[Part]) -> list[Part]:
        """Interleave a prompt's siblings, about one batch of each at a time."""
        if len(parts) == 1 or not all(part.hashes for part in parts):
            return parts
        prompt = side_by_side(siblings_of(parts[0].namespace, self._store.layouts()), parts)
        stripes = prompt.stripes(len(parts) * BATCH_BLOCKS, len(parts) * self._mover.batch_bytes(node))
        return [part for stripe in stripes for part in stripe]

    def _on_batch(self, namespace: int, batch: list[bytes]) -> None:
        outgoing = self._outgoing[namespace]
        if not outgoing.is_kept:  # new blocks then take these slots, and spare the rest of the prompt
            confirmed = list(outgoing.hash_set.intersection(batch))
            self._copies.kept_by(Reason.PEER, Chain.of(namespace, confirmed))


def _own_blocks(victims: Sequence[Victim]) -> int:
    return sum(victim.blocks - victim.shared for victim in victims)
