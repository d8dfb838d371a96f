"""Forwarding: a node moves the last copy of a prompt that it is about to evict to a peer whose memory is worth less.

Asking for prices, instead of choosing a random peer, raised the hit rate from 62.1 to 65.6 % (agentic trace, random
routing). Displacing a peer's older prompts, instead of using only its spare memory, raised it from 25.2 to 37.3 %
(synthetic trace, half of the nodes idle). Moving all ranks together, and skipping prompts that one of them has lost,
raised it from 44 to 50 % (simulation of four ranks, with a link for 30 % of the stores).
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
from p2pkv.agent.pool.moves import BATCH_BLOCKS, Mover, PoolStats
from p2pkv.agent.pool.peers import Peers
from p2pkv.agent.pool.quota import QuotaRoom
from p2pkv.agent.tiers.eviction import Eviction
from p2pkv.errors import P2PKVError
from p2pkv.index.chain import Chain
from p2pkv.index.hashing import KEY_BYTES, index_keys
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.index.prompt_walk import Part, side_by_side
from p2pkv.index.siblings import siblings_of
from p2pkv.query.engine_prompts import is_sglang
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
    """A prompt in one rank and KV group, which this node gives up if a peer takes it."""

    victim: Victim
    prompt: Chain
    is_kept: bool = False  # because it has been used meanwhile

    @cached_property
    def hash_set(self) -> frozenset[bytes]:
        """Its unshared blocks. Built on demand, because a refused offer usually ends before the next lookup."""
        return frozenset(self.prompt.hashes[self.victim.shared :])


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
        order: PromptOrder,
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
        self._order = order
        self._stats = stats
        self._spawn = spawn
        self._losses = Losses(store, mover)
        self._namespace: int | None = None  # the one used last, whose size sets the pace
        self._demand = 0  # at the start of the last round
        self._waiting_blocks = 0  # of the stores that wait for room
        self._running: asyncio.Future[None] | None = None
        self._wait_until = -math.inf
        self._outgoing: dict[int, _Outgoing] = {}  # by namespace

    def on_use(self, namespace: int, hashes: Sequence[bytes]) -> None:
        """Record that blocks were used or promised to a peer. If they are being forwarded, this node keeps them."""
        self._namespace = namespace
        outgoing = self._outgoing.get(namespace)
        if outgoing is not None and not outgoing.hash_set.isdisjoint(hashes):
            outgoing.is_kept = True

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
        """Offer a prompt to a peer in all ranks and full-attention groups, and return whether this node gave it up.

        The peer's entry in ``prices`` is updated, or removed if the peer fails.
        """
        prompt = advisor.chain_of(victim.keys)
        if prompt is None or 1 not in self._store.core.owned(prompt.namespace, prompt.hashes[victim.shared :]):
            return False
        if self._mover.binding_limit() is not None and self._is_broken(prompt, victim.shared):
            return False
        holders = self._peers.holders(victim.keys)
        if holders and holders[0][1] == len(prompt) and prices.get(holders[0][0]) == prices[node]:
            node = holders[0][0]  # its copy may be borrowed, but need not be sent again
        first = _Outgoing(victim, prompt)
        self._outgoing = {part.prompt.namespace: part for part in (first, *self._siblings(advisor, first))}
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

    def _is_broken(self, prompt: Chain, shared: int) -> bool:
        """Return whether the cell has lost most of a prompt's unshared blocks in another rank or KV group."""
        leads = siblings_of(prompt.namespace, self._store.layouts()).leads
        own = self._store.layout(prompt.namespace)
        if own is None or len(leads) == 1 or not self._peers.announce_all():
            return False
        middle_tokens = (shared + len(prompt)) // 2 * own.block_tokens
        for namespace in leads.keys() - {prompt.namespace}:
            layout = self._store.layout(namespace)
            # SGLang's layouts do not tell which of its other pools need every block.
            if layout is None or layout.window_tokens or (is_sglang(layout) and layout.group != own.group):
                continue
            position = middle_tokens - middle_tokens % math.lcm(layout.block_tokens, own.block_tokens)
            if not position:
                continue
            block = Chain.of(namespace, [prompt.hashes[position // own.block_tokens - 1]])
            was_looked_up = block.unpacked[0] in self._order
            if was_looked_up and 1 not in self._store.present(namespace, block.hashes) + self._peers.cached(block):
                return True
        return False

    def _siblings(self, advisor: PooledAdvisor, first: _Outgoing) -> list[_Outgoing]:
        """Return the same prompt in the other ranks and full-attention groups, where it is close to eviction too."""
        prompt = first.prompt
        leads = dict(siblings_of(prompt.namespace, self._store.layouts()).leads)
        own_lane = leads.pop(prompt.namespace, None)
        if own_lane is None or not leads:
            return []
        now = self._eviction.clock()
        tokens = len(prompt) * own_lane.block_tokens
        reach = len(prompt) + sum(tokens // lane.block_tokens for lane in leads.values())
        shortage = max(0, advisor.shortage(advisor.room(prompt.namespace)))
        in_arena = advisor.next_victims(shortage + 2 * reach, PROMPTS_PER_ROUND * len(leads), now)
        found = []
        for namespace, lane in leads.items():
            # The first unshared position at which both have a hash identifies the prompt.
            unit_tokens = math.lcm(lane.block_tokens, own_lane.block_tokens)
            position = (first.victim.shared * own_lane.block_tokens // unit_tokens + 1) * unit_tokens
            if position > tokens:
                continue
            key = index_keys(namespace, [prompt.hashes[position // own_lane.block_tokens - 1]])
            offset = (position // lane.block_tokens - 1) * KEY_BYTES
            candidates = in_arena + self._quota.next_victims(advisor, namespace, PROMPTS_PER_ROUND, now, reach)
            matching = [victim for victim in candidates if victim.keys.startswith(key, offset)]
            if matching:
                victim = max(matching, key=lambda victim: victim.blocks)
                chain = advisor.chain_of(victim.keys)
                if chain is not None and chain.namespace == namespace and len(chain) <= KEYS_MAX:
                    found.append(_Outgoing(victim, chain))
        return found

    async def _hand_over(
        self, advisor: PooledAdvisor, node: int, accepted: Sequence[_Outgoing], prices: dict[int, float]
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
            with self._losses.marking(namespace):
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
            with self._losses.marking(namespace):
                self._store.core.borrow(namespace, list(outgoing.hash_set.intersection(batch)))


def _worth(victims: Sequence[Victim], price: float) -> list[Victim]:
    """Return the victims that are worth a price. Between two uses, a prompt displaces others at most once."""
    return [victim for victim in victims if not price or (not victim.adopted and victim.value > GAIN_MIN * price)]


def _own_blocks(victims: Sequence[Victim]) -> int:
    return sum(victim.blocks - victim.shared for victim in victims)
