"""Claims: a node that keeps a prompt tells the other holders that their copies are spare, once memory is short.

A node gives up no blocks while its own claim on any of them is in flight, so two nodes never rely on each other.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from typing import Final, NamedTuple

from p2pkv.agent.pool.hot import HotPrefixes
from p2pkv.agent.pool.moves import PoolStats
from p2pkv.agent.pool.peers import Peers
from p2pkv.agent.tiers.eviction import Eviction
from p2pkv.errors import P2PKVError
from p2pkv.index.chain import Chain
from p2pkv.index.hashing import KEY_BYTES, pack_keys
from p2pkv.index.key_map import KeyMap
from p2pkv.store.eviction.advisor import ARRIVAL_TIMEOUT_S
from p2pkv.store.eviction.policy import Key
from p2pkv.store.eviction.pooled import PooledAdvisor
from p2pkv.wire.pool import CLAIM_FEATURE, Claim

COPIES_MAX: Final = 4_096
COPY_BLOCKS_MAX: Final = 1 << 21
"""Maximum number of blocks, at 8 bytes each, that await a claim. Beyond either limit, the oldest stay duplicates."""
HOLDERS_MAX: Final = 8
ARRIVING_MAX: Final = 64
"""Number of prompts at which those whose blocks have not arrived are dropped. Each store checks all of them."""
LATE_CLAIM_S: Final = 60.0
"""Time in seconds for which a peer's claims are ignored after a claim to it has failed. That one may still arrive."""


class _Copy(NamedTuple):
    """A prefix that this node keeps although peers hold it. Its first ``hot`` blocks should stay replicated."""

    namespace: int
    keys: bytes
    hot: int
    last: bytes
    expected_until: float


class Claims:
    """Leaves each prompt with one owner. Runs on the event loop thread.

    Args:
        promise: callback invoked with a peer and the blocks that it is about to rely on. It raises P2PKVError if this
            node cannot be their home.
        has_free_memory: returns whether duplicates do no harm in a namespace after a number of further blocks.
    """

    def __init__(
        self,
        eviction: Eviction,
        peers: Peers,
        hot: HotPrefixes,
        stats: PoolStats,
        spawn: Callable[[Coroutine[None, None, None]], None],
        promise: Callable[[int, int, Sequence[bytes]], None],
        has_free_memory: Callable[[int, int], bool],
    ) -> None:
        self._has_free_memory = has_free_memory
        self._eviction = eviction
        self._peers = peers
        self._hot = hot
        self._stats = stats
        self._spawn = spawn
        self._promise = promise
        self._copies: dict[Key, _Copy] = {}  # by the key of the last block, oldest first
        self._ends: KeyMap[Key] = KeyMap()
        self._blocks = 0
        self._running = False
        self._in_flight: Chain | None = None
        self._ignored_until: dict[int, float] = {}  # by node

    def add(self, prefix: Chain, hot: int) -> None:
        """Record that this node keeps a prefix that peers hold too. It replaces the shorter prefixes of its prompt."""
        for _, end in self._ends.runs(prefix.keys):
            if end is not None:
                self._remove(end)
        end, until = prefix.unpacked[-1], self._eviction.clock() + ARRIVAL_TIMEOUT_S
        self._copies[end] = _Copy(prefix.namespace, prefix.keys, hot, prefix.hashes[-1], until)
        self._ends.assign(pack_keys([end]), end)
        self._blocks += len(prefix)
        while len(self._copies) > COPIES_MAX or self._blocks > COPY_BLOCKS_MAX:
            self._remove(next(iter(self._copies)))

    def send(self, *, peer_is_full: bool = False) -> None:
        """Start claiming the recorded prefixes if this node or a peer is running out of free memory."""
        if self._running or not self._copies:
            return
        namespace = next(reversed(self._copies.values())).namespace
        if (advisor := self._eviction.pooled(namespace)) is not None and (
            peer_is_full or not self._has_free_memory(namespace, 0)
        ):
            self._running = True
            self._spawn(self._claim_all(advisor))

    def give_up(self, node: int, claim: Claim) -> Chain | None:
        """Stop keeping a peer's claimed blocks and return them, except hot ones and those of other prompts."""
        if (advisor := self._eviction.pooled(claim.namespace)) is None:
            return None
        if node in self._ignored_until and self._eviction.clock() < self._ignored_until[node]:
            return None
        chain = Chain.of(claim.namespace, claim.hashes)
        first = max(claim.hot, self._hot.depth(chain), advisor.shared_depth(chain))
        # A key identifies its prefix, so prompts that differ at one block have no later block in common.
        if self._in_flight is not None and self._in_flight[first : first + 1].keys == chain[first : first + 1].keys:
            return None
        advisor.release(chain, first, self._eviction.clock())
        self._peers.on_moved(node, chain.namespace, chain.hashes)
        return chain[first:]

    def _remove(self, end: Key) -> None:
        if (copy := self._copies.pop(end, None)) is not None:
            self._blocks -= len(copy.keys) // KEY_BYTES
            self._ends.discard(pack_keys([end]))

    async def _claim_all(self, advisor: PooledAdvisor) -> None:
        try:
            arriving = 0
            for end, copy in reversed(list(self._copies.items())):
                if advisor.owned_depth(copy.namespace, [copy.last]):
                    self._remove(end)
                    await self._claim(advisor, copy)
                    await asyncio.sleep(0)  # listing a long prompt takes milliseconds
                elif (arriving := arriving + 1) > ARRIVING_MAX or copy.expected_until < self._eviction.clock():
                    self._remove(end)
        finally:
            self._running, self._in_flight = False, None

    async def _claim(self, advisor: PooledAdvisor, copy: _Copy) -> None:
        if (chain := advisor.chain_of(copy.keys)) is None:
            return
        for node, held in self._peers.holders(copy.keys, infer=True)[:HOLDERS_MAX]:
            kept = chain[: min(advisor.tracked_depth(chain), advisor.owned_depth(chain.namespace, chain.hashes))]
            if copy.hot < held <= len(kept) and self._peers.supports(node, CLAIM_FEATURE):
                self._in_flight = kept
                try:
                    self._promise(node, kept.namespace, kept.hashes)
                    await self._peers.request(node, Claim(kept.namespace, list(kept.hashes), copy.hot))
                except P2PKVError:
                    self._stats.failed_requests += 1
                    self._ignore(node)
                self._in_flight = None

    def _ignore(self, node: int) -> None:
        now = self._eviction.clock()
        self._ignored_until = {each: until for each, until in self._ignored_until.items() if until > now}
        self._ignored_until[node] = now + LATE_CLAIM_S
