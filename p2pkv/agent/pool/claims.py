"""Sends and answers claims, with which a node that saves late becomes the home of each prompt that it loads.

The answer says which blocks the former home has on disk. The new home writes the others, and none before the answer.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from typing import Final

from p2pkv.agent.placement import Placement, PoolPlacement
from p2pkv.agent.pool.moves import PoolStats
from p2pkv.agent.pool.peers import Peers
from p2pkv.errors import P2PKVError
from p2pkv.index.chain import Chain
from p2pkv.index.key_map import KeyMap
from p2pkv.ranges import Ranges
from p2pkv.store.eviction.advisor import ARRIVAL_TIMEOUT_S
from p2pkv.wire.pool import Claim, Claimed

CLAIMS_MAX: Final = 256
"""Maximum number of claims that wait for their loads, and of those in flight. A dropped claim leaves a second copy."""
WAITING_BLOCKS_MAX: Final = 1 << 19
"""Maximum number of blocks in the waiting claims, about 40 MiB. The claims of aborted requests are never sent."""


@dataclass(eq=False)
class _Claim:
    prompt: Chain
    holders: Sequence[int]
    expires_at: float

    @property
    def last_key(self) -> bytes:
        return self.prompt[-1:].keys


class Claims:
    """Sends and answers claims. Runs on the event loop thread.

    Args:
        borrowers: the peers that rely on this node's blocks. Each receiver of a claim is added.
        withdraw: callback that tells those peers to keep their copies.
        on_claimed: callback invoked with each prompt whose claim has ended.
    """

    def __init__(
        self,
        placement: Placement,
        rules: PoolPlacement,
        peers: Peers,
        stats: PoolStats,
        spawn: Callable[[Coroutine[None, None, None]], None],
        borrowers: set[int],
        withdraw: Callable[[], Coroutine[None, None, None]],
        on_claimed: Callable[[Chain], None],
    ) -> None:
        self._eviction = placement.eviction
        self._pages = placement.pages
        self._lower = placement.lower
        self._homes = rules.homes
        self._on_claimed = on_claimed
        self._peers = peers
        self._stats = stats
        self._spawn = spawn
        self._borrowers = borrowers
        self._withdraw = withdraw
        self._waiting: dict[_Claim, None] = {}  # oldest first
        self._waiting_blocks = 0
        self._by_last_key: KeyMap[_Claim] = KeyMap()
        self._unanswered: set[_Claim] = set()

    def after_load(self, prompt: Chain, holders: Sequence[int]) -> None:
        """Claim a prompt once its last block is in an engine's pages."""
        timeout_s = ARRIVAL_TIMEOUT_S if self._lower else math.inf  # without postponed writes, waiting costs nothing
        claim = _Claim(prompt, holders, self._eviction.clock() + timeout_s)
        self._lower.postpone_writes(prompt)
        self._waiting[claim] = None
        self._waiting_blocks += len(prompt)
        self._by_last_key.assign(claim.last_key, claim)
        self.expire()
        if self._pages.resident(prompt[-1:]):
            asyncio.get_running_loop().call_soon(self._send_without_load, claim)

    def _send_without_load(self, claim: _Claim) -> None:
        """Send the claim of a prompt that is already resident, once the eviction policy has seen its lookup."""
        if claim not in self._waiting:
            return
        if self._eviction.busy:
            asyncio.get_running_loop().call_soon(self._send_without_load, claim)
        else:
            self.on_resident(claim.prompt[-1:])

    def expire(self) -> None:
        """Drop the claims whose loads are no longer expected, and the oldest ones beyond the limits."""
        now = self._eviction.clock()
        while self._waiting:
            oldest = next(iter(self._waiting))
            is_within_limits = len(self._waiting) <= CLAIMS_MAX and self._waiting_blocks <= WAITING_BLOCKS_MAX
            if is_within_limits and now < oldest.expires_at:
                return
            self._stop_waiting(oldest)
            self._end(oldest, Ranges())

    def on_resident(self, blocks: Chain) -> None:
        """Send the claims that have waited for these blocks."""
        if not self._waiting:
            return
        for _, claim in self._by_last_key.runs(blocks.keys):
            if claim is None or claim not in self._waiting:
                continue
            self._stop_waiting(claim)
            advisor = self._eviction.pooled(blocks.namespace)
            is_still_home = advisor is not None and advisor.tracked_depth(claim.prompt) == len(claim.prompt)
            if is_still_home and len(self._unanswered) < CLAIMS_MAX:
                self._unanswered.add(claim)
                self._spawn(self._send(claim))
            else:
                self._end(claim, Ranges())

    def on_pages_lost(self) -> None:
        """Tell the former homes to keep their copies, because this node has lost an engine's unsaved pages."""
        self._spawn(self._withdraw())

    def _stop_waiting(self, claim: _Claim) -> None:
        del self._waiting[claim]
        self._waiting_blocks -= len(claim.prompt)
        self._by_last_key.discard(claim.last_key, claim)

    async def _send(self, claim: _Claim) -> None:
        self._stats.claimed_prompts += 1
        self._peers.announce_soon()
        message = Claim(claim.prompt.namespace, list(claim.prompt.hashes))
        on_disks = Ranges()
        try:
            for node in claim.holders:
                on_disks |= await self._notify(node, message)
        finally:
            self._unanswered.remove(claim)
            self._end(claim, on_disks)

    async def _notify(self, node: int, message: Claim) -> Ranges:
        """Send a claim, and return the indices of the blocks that the peer has on disk."""
        self._borrowers.add(node)  # a drain must tell it to keep its copy
        try:
            response = await self._peers.request(node, message)
        except P2PKVError:
            self._stats.failed_requests += 1
            return Ranges()
        assert isinstance(response, Claimed)  # the link pairs requests with the type of their answers
        return Ranges.where(response.on_disk[: len(message.hashes)])

    def _end(self, claim: _Claim, on_disks: Ranges) -> None:
        if self._lower:
            self._lower.resume_writes(claim.prompt, on_disks)
            self._on_claimed(claim.prompt)

    def on_claim(self, node: int, claim: Claim) -> Claimed:
        """Handle a peer's claim."""
        advisor = self._eviction.pooled(claim.namespace)
        if advisor is None:
            return Claimed()
        prompt = Chain.of(claim.namespace, claim.hashes)
        own_claims = [own.prompt for own in self._unanswered]
        self._homes.on_claim(advisor, prompt, own_claims, self._eviction.clock())
        on_disk = self._lower.on_disk(prompt)
        return Claimed(on_disk.flags(len(prompt)) if on_disk else b"")
