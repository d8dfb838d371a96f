"""Prefetch and replication: fetches KV blocks in the background, before an engine needs them.

A background fetch starts only while no other fetch is waiting. Background fetches may use at most a quarter of the
node's limit on bytes in flight (see :mod:`p2pkv.fetch.admission`).

A prefetch requested by a local engine or a router may evict older blocks. Blocks handed over by a draining peer
may also evict older blocks, up to a limit. All other replication and cache warm-up use only free memory, because a
block that has been used is more valuable than a speculatively fetched block.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import time
from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec

from p2pkv.agent.cache.service import CacheService
from p2pkv.agent.prefetch.hot_keys import FEATURE
from p2pkv.errors import Busy, P2PKVError
from p2pkv.fetch.destination import Fetched
from p2pkv.fetch.fetcher import wait_for_fetch
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.net.link import PeerLink
from p2pkv.store.base import slot_bytes_for
from p2pkv.types import Layout, Status
from p2pkv.wire.engine import Done
from p2pkv.wire.engine import Replicated as ReplicatedAnswer
from p2pkv.wire.engine_types import BlockOrigin
from p2pkv.wire.peer import HOT_MAX, Replicate, Replicated
from p2pkv.wire.prefetch import BlocksPrefetched, PrefetchBlocks

log = logging.getLogger(__name__)

BATCH_BYTES: Final = 32 << 20
"""Size in bytes of one background fetch batch. It is large enough to keep several source peers busy, and small enough
to stop promptly when free memory runs out.
"""
INDEX_WAIT_S: Final = 2.0
"""Maximum time in seconds to wait for gossip to report which nodes hold the KV blocks that a peer has asked this node
to replicate.
"""
INDEX_POLL_S: Final = 0.02
BATCH_S: Final = 30.0
LEAVING_SHARE: Final = 0.25
"""Fraction of the arena that draining peers may fill together if that requires evictions. With a much larger share, the
later blocks of a hand-over would evict its earlier ones.
"""
HAND_OVER_S: Final = 60.0
"""Time in seconds after a draining peer's last accepted request for which its blocks count against that fraction."""
FREE_RESERVE_SHARE: Final = 0.02
"""Fraction of the arena's capacity that must remain free when KV blocks are fetched for replication or cache warm-up.
"""
REPLICATING_MAX: Final = 16
"""Maximum number of replication requests from peers that are processed concurrently. Additional requests are rejected
as busy.
"""
ROUTER_PREFETCHES_MAX: Final = 8
ROUTER_PREFETCH_SHARE: Final = 0.25
"""Largest fraction of the arena that one prefetch request of a router may fill."""
REPLICATE_S: Final = 60.0
REQUEST_TIMEOUT_S: Final = 2.0


class WarmStats(msgspec.Struct):
    """Prefetch, replication and warm-up counters since the agent started, in blocks."""

    prefetched: int = 0
    prefetch_failed: int = 0
    replicated: int = 0
    replicate_refused: int = 0
    warmed: int = 0


def batch_blocks(block_bytes: int) -> int:
    """Return the number of KV blocks per background fetch batch, given the block size in bytes."""
    return max(1, BATCH_BYTES // block_bytes)


class FillResult(NamedTuple):
    """Block counts for one background fetch batch. ``present`` blocks were already local, ``requested`` blocks were
    requested from a source, and ``fetched`` of those arrived. ``skipped`` blocks did not fit in free memory.
    """

    present: int
    requested: int
    fetched: int
    skipped: int


class Prefetcher:
    """Handles prefetch and replication requests from engines, routers and peers. Runs on the event loop thread."""

    def __init__(self, service: CacheService, network: PeerNetwork) -> None:
        self._service = service
        self._network = network
        self._replicating: set[asyncio.Task[None]] = set()
        self._pending_bytes = 0  # of accepted proposals whose blocks have not arrived yet
        self._handed_over: dict[object, tuple[int, float]] = {}  # by draining peer: accepted bytes, and their expiry
        self._filling = asyncio.Lock()
        self.stats = WarmStats()
        self._router_prefetches = 0
        network.on(Replicate, self._on_replicate)
        network.on(PrefetchBlocks, lambda _, request: self._on_prefetch_blocks(request))

    async def stop(self) -> None:
        """Cancel the replication tasks in progress. Block fetches that they have already started are left to finish."""
        tasks = list(self._replicating)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    # --- prefetch

    async def prefetch(self, namespace: int, keys: Sequence[bytes], deadline_s: float) -> Done:
        """Fetch the missing blocks into the arena. Return a status per key, which is OK if the block is now local."""
        local = self._service.store.present(namespace, keys)
        self._service.holders.locate(namespace, keys)  # the fetch sees the prompt only in parts
        pulled = await self._pull(
            namespace, [key for key, here in zip(keys, local, strict=True) if not here], deadline_s
        )
        fetched_count = pulled.count(Status.OK)
        self.stats.prefetched += fetched_count
        self.stats.prefetch_failed += len(pulled) - fetched_count
        rest = iter(pulled)
        statuses = bytes(Status.OK if here else next(rest) for here in local)
        sources = bytes(
            BlockOrigin.LOCAL if here else BlockOrigin.PEER if status == Status.OK else BlockOrigin.NONE
            for here, status in zip(local, statuses, strict=True)
        )
        return Done(statuses, sources, 0, fetched_count * self._service.blocks.block_bytes(namespace))

    async def _on_prefetch_blocks(self, request: PrefetchBlocks) -> BlocksPrefetched:
        """Prefetch the prefix of a request that waits in a router. A long one is cut, to limit evictions."""
        namespace, service = request.layout.namespace, self._service
        if service.state.draining:
            raise Busy("this node is being drained")
        if self._router_prefetches >= ROUTER_PREFETCHES_MAX:
            raise Busy("this node is busy with earlier prefetch requests")
        if not service.blocks.block_bytes(namespace):
            service.blocks.layouts.adopt(request.layout)
        most = int(ROUTER_PREFETCH_SHARE * service.store.stats().capacity_bytes) // self._slot_bytes(namespace)
        service.holders.locate(namespace, request.keys)
        keys = list(itertools.compress(request.keys, service.holders.anywhere(namespace, request.keys)))[:most]
        self._router_prefetches += 1
        try:
            done = await self.prefetch(namespace, keys, BATCH_S)
        finally:
            self._router_prefetches -= 1
        return BlocksPrefetched(done.sources.count(BlockOrigin.PEER))

    async def _pull(self, namespace: int, keys: Sequence[bytes], deadline_s: float) -> list[Status]:
        """Fetch blocks at background priority, and return the status of each."""
        statuses = [Status.MISS] * len(keys)
        if keys:

            def on_fetched(fetched: Fetched) -> None:
                for position in fetched.positions:
                    statuses[position] = fetched.status

            fetching = self._service.fetcher.fetch(namespace, keys, deadline_s, on_fetched, background=True)
            await wait_for_fetch(fetching)
        return statuses

    def _slot_bytes(self, namespace: int) -> int:
        return slot_bytes_for(max(1, self._service.blocks.block_bytes(namespace)))

    def _free_blocks(self, namespace: int, pending_bytes: int = 0) -> int:
        """Return how many KV blocks of a namespace fit in the arena's free memory."""
        stats = self._service.store.stats()
        free = stats.free_bytes - int(FREE_RESERVE_SHARE * stats.capacity_bytes) - pending_bytes
        return max(0, free) // self._slot_bytes(namespace)

    def _accept_hand_over(self, sender: object, namespace: int, offered: int) -> int:
        """Accept as many of a draining peer's blocks as the arena will keep, and return their number."""
        now, store, slot_bytes = time.monotonic(), self._service.store, self._slot_bytes(namespace)
        self._handed_over = {peer: entry for peer, entry in self._handed_over.items() if entry[1] > now}
        share_bytes = int(LEAVING_SHARE * store.stats().capacity_bytes) if store.evicts else 0
        by_eviction = (share_bytes - sum(size for size, _ in self._handed_over.values())) // slot_bytes
        if accepted := min(offered, max(by_eviction, self._free_blocks(namespace, self._pending_bytes))):
            before, _ = self._handed_over.get(sender, (0, 0.0))
            self._handed_over[sender] = before + accepted * slot_bytes, now + HAND_OVER_S
        return accepted

    async def _fill(
        self, namespace: int, keys: Sequence[bytes], deadline_s: float, *, leaving: bool = False
    ) -> FillResult:
        """Fetch as many of the given KV blocks as fit in free memory. Calls are serialized so that concurrent batches
        cannot claim the same free memory. If ``leaving`` is set, the blocks were accepted from a draining peer, and
        all are fetched.
        """
        async with self._filling:
            present = self._service.store.present(namespace, keys)
            missing = [key for key, here in zip(keys, present, strict=True) if not here]
            requested = missing if leaving else missing[: self._free_blocks(namespace)]
            statuses = await self._pull(namespace, requested, deadline_s)
        return FillResult(sum(present), len(requested), statuses.count(Status.OK), len(missing) - len(requested))

    async def warm_batch(self, namespace: int, keys: Sequence[bytes]) -> FillResult:
        """Fetch one batch of KV blocks into free memory for a warm-up, and update the warm-up counter."""
        filled = await self._fill(namespace, keys, BATCH_S)
        self.stats.warmed += filled.fetched
        return filled

    # --- replication

    async def replicate(self, namespace: int, keys: Sequence[bytes], nodes: Sequence[int]) -> ReplicatedAnswer:
        """Ask nodes to replicate blocks. They respond immediately, and fetch the blocks in the background."""
        responses = await asyncio.gather(*(self.propose(node, namespace, keys) for node in nodes))
        here, begun, reasons = zip(*responses, strict=True)
        return ReplicatedAnswer(list(here), list(begun), list(reasons))

    async def propose(
        self, node: int, namespace: int, keys: Sequence[bytes], *, leaving: bool = False
    ) -> tuple[int, int, str]:
        """Ask one peer to replicate KV blocks.

        Args:
            leaving: True if this node is about to stop and has the only copy of the blocks. The peer may then evict
                other blocks to store them.

        Returns:
            A tuple of the number of blocks that the peer already has, the number of blocks that the peer has started to
            fetch, and an error message (empty on success).
        """
        peer = self._network.peer(node)
        if node == self._service.node:
            return 0, 0, "this node itself"
        if peer is None or FEATURE not in peer.card.features:
            return 0, 0, "unknown node, or its version does not support replication"
        here = begun = 0
        try:
            for first in range(0, len(keys), HOT_MAX):
                link = await self._network.reach(node, REQUEST_TIMEOUT_S)
                response = await link.request(
                    Replicate(namespace, list(keys[first : first + HOT_MAX]), leaving), REQUEST_TIMEOUT_S
                )
                assert isinstance(response, Replicated)  # the link pairs requests with the type of their answers
                here, begun = here + response.here, begun + response.begun
        except P2PKVError as error:
            return here, begun, error.message
        return here, begun, ""

    def _on_replicate(self, sender: PeerLink, proposal: msgspec.Struct) -> Replicated:
        assert isinstance(proposal, Replicate)
        namespace, service = proposal.namespace, self._service
        if service.state.draining:
            raise Busy("this node is being drained")
        if not service.blocks.block_bytes(namespace):
            layout = next((layout for layout in self.peer_layouts() if layout.namespace == namespace), None)
            if layout is None:
                self.stats.replicate_refused += len(proposal.hashes)
                raise Busy("cannot replicate: no known node advertises the layout of these blocks")
            service.blocks.layouts.adopt(layout)
        present = service.store.present(namespace, proposal.hashes)
        missing = [key for key, here in zip(proposal.hashes, present, strict=True) if not here]
        if not proposal.leaving:
            missing = missing[: self._free_blocks(namespace, self._pending_bytes)]
        if not missing:
            return Replicated(sum(present), 0)
        if len(self._replicating) >= REPLICATING_MAX:
            self.stats.replicate_refused += len(missing)
            raise Busy("this node is busy with earlier replication requests")
        if proposal.leaving and not (missing := missing[: self._accept_hand_over(sender, namespace, len(missing))]):
            return Replicated(sum(present), 0)

        service.holders.expect(int(sender.node_id), namespace, missing)
        block_bytes = self._slot_bytes(namespace)
        self._pending_bytes += len(missing) * block_bytes
        task = asyncio.get_running_loop().create_task(
            self._pull_proposed(namespace, block_bytes, missing, leaving=proposal.leaving)
        )
        self._replicating.add(task)
        task.add_done_callback(self._replicating.discard)
        return Replicated(sum(present), len(missing))

    async def _pull_proposed(self, namespace: int, block_bytes: int, keys: list[bytes], *, leaving: bool) -> None:
        """Fetch the KV blocks of an accepted replication request in batches. Stop early if the time limit passes or
        free memory runs out.
        """
        ends_at = time.monotonic() + REPLICATE_S
        try:
            while keys and (left_s := ends_at - time.monotonic()) > 0:
                batch = keys[: batch_blocks(block_bytes)]
                await self._wait_for_holders(namespace, batch)
                filled = await self._fill(namespace, batch, min(left_s, BATCH_S), leaving=leaving)
                self.stats.replicated += filled.fetched
                if filled.skipped:
                    return
                keys = keys[len(batch) :]
                self._pending_bytes -= len(batch) * block_bytes
        finally:
            self._pending_bytes -= len(keys) * block_bytes

    async def _wait_for_holders(self, namespace: int, keys: list[bytes]) -> None:
        """Wait briefly until the block index shows a source for each KV block.

        A replication request can arrive before the gossip message that announces its blocks.
        """
        until = time.monotonic() + INDEX_WAIT_S
        while not all(self._service.holders.anywhere(namespace, keys)) and time.monotonic() < until:
            await asyncio.sleep(INDEX_POLL_S)

    def peer_layouts(self) -> list[Layout]:
        """Return the distinct KV-cache layouts advertised by live peers, excluding layouts that conflict with a layout
        registered on this node.
        """
        found: dict[int, Layout] = {}
        for peer in self._network.peers():
            if peer.alive:
                found.update((layout.namespace, layout) for layout in peer.card.layouts)
        local_layouts = self._service.store.layouts()
        return [layout for layout in found.values() if not any(layout.conflicts(other) for other in local_layouts)]
