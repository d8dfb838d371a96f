"""Forwarding: a node moves the last copy of a prompt that it is about to evict to a peer whose memory is worth less.

Asking for prices, instead of choosing a random peer, raised the hit rate from 62.1 to 65.6 % (agentic trace, random
routing). Displacing a peer's older prompts, instead of using only its spare memory, raised it from 25.2 to 37.3 %
(synthetic trace, half of the nodes idle). Moving all ranks together, and skipping prompts that one of them has lost,
raised it from 44 to 50 % (simulation of four ranks, with a link for 30 % of the stores).
"""

from __future__ import annotations

import math
from collections.abc import Sequence, Set
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from p2pkv.agent.placement.facts import PeerFacts
from p2pkv.agent.placement.quota_room import QuotaRoom
from p2pkv.index.chain import Chain
from p2pkv.index.hashing import KEY_BYTES, index_keys
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.index.siblings import siblings_of
from p2pkv.query.engine_prompts import is_sglang
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.advisor import HEADROOM_FRACTION
from p2pkv.store.eviction.pooled import PooledAdvisor, Victim
from p2pkv.wire.limits import KEYS_MAX

ROUNDS_PER_HEADROOM: Final = 4
"""Number of rounds while a headroom's worth of blocks is stored. A node that stores nothing sends no requests."""
PROMPTS_PER_ROUND: Final = 64


@dataclass
class Outgoing:
    """A prompt in one rank and KV group, which this node gives up if a peer takes it."""

    victim: Victim
    prompt: Chain
    is_kept: bool = False  # because it has been used meanwhile

    @cached_property
    def hash_set(self) -> frozenset[bytes]:
        """Its unshared blocks. Built on demand, because a refused offer usually ends before the next lookup."""
        return frozenset(self.prompt.hashes[self.victim.shared :])


class Forwarding:
    """Decides when a round of offers starts, and which prompts it offers."""

    prompts_per_round: Final = PROMPTS_PER_ROUND

    def __init__(self, store: DramStore, peers: PeerFacts, quota: QuotaRoom, order: PromptOrder) -> None:
        self._store = store
        self._peers = peers
        self._quota = quota
        self._order = order
        self._demand = 0  # at the start of the last round

    def starts_round(self, advisor: PooledAdvisor, namespace: int) -> bool:
        """Return whether the next blocks will evict needed ones, and enough have been added since the last round."""
        room = advisor.room(namespace)
        demand = advisor.demand(room)
        headroom = min(room.headroom, HEADROOM_FRACTION * self._quota.capacity(namespace))
        if (demand - self._demand) * ROUNDS_PER_HEADROOM < headroom:
            return False
        if advisor.shortage(room) <= 0 and not self._quota.displaced(advisor, namespace):
            return False
        self._demand = demand
        return True

    def is_burst(self, advisor: PooledAdvisor, blocks: Chain) -> bool:
        """Return whether a store needs a round of its own.

        Lookups do not foretell a burst beyond the limit on expected blocks, or a borrowed prompt's new blocks.
        """
        room = advisor.room(blocks.namespace)
        evicted = self._store.present(blocks.namespace, blocks.hashes).count(0) - advisor.spare_blocks(room)
        return evicted * ROUNDS_PER_HEADROOM >= room.headroom and not advisor.cell_is_full

    def next_victims(
        self, advisor: PooledAdvisor, namespace: int, waiting_blocks: int, skipped: Set[bytes], now: float
    ) -> list[Victim]:
        """Return the movable prompts that the quota or the arena will evict next.

        Args:
            waiting_blocks: the blocks of the stores that wait for room.
            skipped: the last keys of the prompts to leave out.
        """
        room = advisor.room(namespace)
        shortage = max(advisor.shortage(room), waiting_blocks - advisor.spare_blocks(room))
        victims = self._quota.next_victims(advisor, namespace, PROMPTS_PER_ROUND, now)
        if shortage > 0:
            victims += advisor.next_victims(shortage, PROMPTS_PER_ROUND, now)
        return [victim for victim in victims if victim.blocks <= KEYS_MAX and victim.keys[-KEY_BYTES:] not in skipped]

    def outgoing(self, advisor: PooledAdvisor, victim: Victim) -> Outgoing | None:
        """List a victim's blocks, unless the arena has no needed copy of any that only this prompt has."""
        prompt = advisor.chain_of(victim.keys)
        if prompt is None or 1 not in self._store.core.needed(prompt.namespace, prompt.hashes[victim.shared :]):
            return None
        return Outgoing(victim, prompt)

    def is_broken(self, prompt: Chain, shared: int) -> bool:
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

    def siblings(self, advisor: PooledAdvisor, first: Outgoing, now: float) -> list[Outgoing]:
        """Return the same prompt in the other ranks and full-attention groups, where it is close to eviction too."""
        prompt = first.prompt
        leads = dict(siblings_of(prompt.namespace, self._store.layouts()).leads)
        own_lane = leads.pop(prompt.namespace, None)
        if own_lane is None or not leads:
            return []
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
                    found.append(Outgoing(victim, chain))
        return found

    @staticmethod
    def worth(victims: Sequence[Victim], price: float) -> list[Victim]:
        """Return the victims that are worth a price. Between two uses, a prompt displaces others at most once."""
        return [victim for victim in victims if not price or (not victim.adopted and victim.value > price)]
