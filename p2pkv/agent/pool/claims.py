"""Claims: a node that saves late becomes the home of each prompt that its engines load, instead of borrowing it.

Its GPU holds the prompt in any case, so the former home's copy is the second one. A node gives up no block while its
own claim to that block is unanswered. Nodes that claim a prompt at the same time therefore cannot all give it up.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from typing import Final

from p2pkv.agent.pool.moves import PoolStats
from p2pkv.agent.pool.peers import Peers
from p2pkv.agent.tiers.eviction import Eviction
from p2pkv.errors import P2PKVError
from p2pkv.index.chain import Chain
from p2pkv.index.key_map import KeyMap
from p2pkv.wire.pool import CLAIMS_FEATURE, Claim, Claimed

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

    Attributes:
        namespaces: those for which an engine of this node saves late.
    """

    def __init__(
        self,
        eviction: Eviction,
        peers: Peers,
        stats: PoolStats,
        spawn: Callable[[Coroutine[None, None, None]], None],
        borrowers: set[int],
        withdraw: Callable[[], Coroutine[None, None, None]],
    ) -> None:
        self.namespaces: set[int] = set()
        self._eviction = eviction
        self._peers = peers
        self._stats = stats
        self._spawn = spawn
        self._borrowers = borrowers
        self._withdraw = withdraw
        self._waiting: dict[_Claim, None] = {}  # oldest first
        self._waiting_blocks = 0
        self._by_last_key: KeyMap[_Claim] = KeyMap()
        self._unanswered: set[_Claim] = set()

    def is_possible(self, namespace: int, holders: Sequence[int]) -> bool:
        """Return whether this node claims a prompt that these peers hold."""
        return namespace in self.namespaces and all(self._peers.supports(node, CLAIMS_FEATURE) for node in holders)

    def after_load(self, prompt: Chain, holders: Sequence[int]) -> None:
        """Claim a prompt once its last block is in an engine's pages."""
        claim = _Claim(prompt, holders)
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
            if is_still_home and len(self._unanswered) < CLAIMS_MAX:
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
        """Give up the part of a prompt that none of this node's other conversations needs."""
        advisor = self._eviction.pooled(claim.namespace)
        if advisor is None:
            return Claimed()
        prompt = Chain.of(claim.namespace, claim.hashes)
        contested = [prompt.common_prefix(own.prompt) for own in self._unanswered]
        first = max([advisor.shared_depth(prompt), *contested])
        if first < len(prompt):
            advisor.release(prompt, first, self._eviction.clock())
            advisor.borrow(prompt[first:])
        return Claimed()
