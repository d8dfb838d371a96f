"""Sends and answers claims, with which a node that saves late becomes the home of each prompt that it loads."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from typing import Final

from p2pkv.agent.placement.bundle import Placement
from p2pkv.agent.placement.homes import Homes
from p2pkv.agent.pool.moves import PoolStats
from p2pkv.agent.pool.peers import Peers
from p2pkv.errors import P2PKVError
from p2pkv.index.chain import Chain
from p2pkv.index.key_map import KeyMap
from p2pkv.wire.pool import Claim, Claimed

CLAIMS_MAX: Final = 256
"""Maximum number of claims that wait for their loads, and of those in flight. A dropped claim leaves a second copy."""
WAITING_BLOCKS_MAX: Final = 1 << 19
"""Maximum number of blocks in the waiting claims, about 40 MiB. The claims of aborted requests are never sent."""


@dataclass(eq=False)
class _Claim:
    prompt: Chain
    holders: Sequence[int]

    @property
    def last_key(self) -> bytes:
        return self.prompt[-1:].keys


class Claims:
    """Sends and answers claims. Runs on the event loop thread.

    Args:
        borrowers: the peers that rely on this node's blocks. Each receiver of a claim is added.
        withdraw: callback that tells those peers to keep their copies.
    """

    def __init__(
        self,
        placement: Placement,
        homes: Homes,
        peers: Peers,
        stats: PoolStats,
        spawn: Callable[[Coroutine[None, None, None]], None],
        borrowers: set[int],
        withdraw: Callable[[], Coroutine[None, None, None]],
    ) -> None:
        self._eviction = placement.eviction
        self._pages = placement.pages
        self._homes = homes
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
        claim = _Claim(prompt, holders)
        if self._pages.resident(prompt[-1:]):
            self._start(claim)
            return
        self._waiting[claim] = None
        self._waiting_blocks += len(prompt)
        self._by_last_key.assign(claim.last_key, claim)
        while len(self._waiting) > CLAIMS_MAX or self._waiting_blocks > WAITING_BLOCKS_MAX:
            self._stop_waiting(next(iter(self._waiting)))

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
            if is_still_home:
                self._start(claim)

    def _start(self, claim: _Claim) -> None:
        if len(self._unanswered) < CLAIMS_MAX:
            self._unanswered.add(claim)
            self._spawn(self._send(claim))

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
        try:
            for node in claim.holders:
                await self._notify(node, message)
        finally:
            self._unanswered.remove(claim)

    async def _notify(self, node: int, message: Claim) -> None:
        self._borrowers.add(node)  # a drain must tell it to keep its copy
        try:
            await self._peers.request(node, message)
        except P2PKVError:
            self._stats.failed_requests += 1

    def on_claim(self, node: int, claim: Claim) -> Claimed:
        """Handle a peer's claim."""
        advisor = self._eviction.pooled(claim.namespace)
        if advisor is not None:
            own_claims = [own.prompt for own in self._unanswered]
            self._homes.on_claim(advisor, Chain.of(claim.namespace, claim.hashes), own_claims, self._eviction.clock())
        return Claimed()
