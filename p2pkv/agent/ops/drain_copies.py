"""Determines which KV blocks of a draining node have a copy that remains available after the node stops.

A copy is considered safe if it is in healthy shared storage, or on a peer that is not draining. The block index does
not show whether a peer is draining, so the agent queries the peers that hold copies.

Two nodes that drain at the same time must not each rely on the other's copy. To prevent this, an agent queries its
peers only after marking itself as draining. At least one of the two nodes then sees that the other is draining, and
replicates the blocks that they have in common.

Entries that the index only infers are never counted. A copy that a peer has confirmed counts although the index may
not show it, because gossip lags or because the peer announces only a sample.

The agent also probes shared storage, because the block index does not immediately reflect a storage failure or data
loss.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Sequence
from itertools import compress, islice
from typing import Final

from p2pkv.agent.cache.service import CacheService
from p2pkv.agent.diagnostics.tiers import without_block_names
from p2pkv.agent.tiers.announcer import SELF_SLOT
from p2pkv.agent.tiers.retirement import retired_keys
from p2pkv.agent.tiers.shared import SharedTier
from p2pkv.errors import P2PKVError
from p2pkv.fetch.plan import SHARED_NODE
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.index.hashing import KEY_BYTES, index_keys, unpack_keys
from p2pkv.monitor.cluster_stats import FEATURE
from p2pkv.store.shared.blocks import NOTE, object_name
from p2pkv.types import Layout, Status, Tier
from p2pkv.wire.hand_over import HandedOver, HandOver
from p2pkv.wire.peer import NodeStats, NodeStatsRequest

log = logging.getLogger(__name__)

TIMEOUT_S: Final = 2.0
"""Timeout in seconds for asking a peer whether it is draining. Copies on an unresponsive peer do not count."""
RECONFIRM_S: Final = 3.0
QUERIES_MAX: Final = 32
"""Maximum number of peers that are concurrently asked whether they are draining."""
STEP_BLOCKS: Final = 1_024
"""Number of KV blocks looked up in the block index per event loop iteration. One batch takes about a millisecond."""
PROBE_S: Final = 2.0
PROBE_BLOCKS: Final = 8
"""Number of KV blocks sampled to check the health of shared storage during a drain. The storage must confirm within
``PROBE_S`` seconds that they exist.
"""


class OtherCopies:
    """Tracks which KV blocks of a draining node also exist on peers or in shared storage. Runs on the event loop
    thread.
    """

    def __init__(self, service: CacheService, network: PeerNetwork) -> None:
        self._service = service
        self._network = network
        self._stays: dict[int, bool] = {}
        self._confirmed: dict[int, int] = {}  # by index key, the peer that confirmed its copy
        self._batches: dict[int, list[tuple[Layout, list[bytes]]]] = {}  # the same blocks, by peer
        self._shared_failed = False

    def without_copy(self, namespace: int, keys: Sequence[bytes]) -> list[bytes]:
        """Return the KV blocks in ``keys`` that have no copy in healthy shared storage or on a non-draining peer.

        This method sends no queries. A peer whose drain state is unknown is assumed not to be draining.
        """
        return [key for key, nodes in zip(keys, self._holders(index_keys(namespace, keys)), strict=True) if not nodes]

    async def verified_without_copy(self, namespace: int, keys: Sequence[bytes]) -> list[bytes]:
        """Return the KV blocks in ``keys`` that have no copy in shared storage or on a non-draining peer. Peers that
        hold copies are queried for their drain state first.
        """
        return list(compress(keys, await self._unique(index_keys(namespace, keys))))

    def confirm(self, node: int, layout: Layout, keys: list[bytes]) -> None:
        """Record that a peer has reported that it has blocks, which a draining peer refuses to do."""
        self._stays[node] = True
        self._confirmed.update(dict.fromkeys(unpack_keys(index_keys(layout.namespace, keys)), node))
        batches = self._batches.setdefault(node, [])
        if batches and batches[-1][0] == layout and len(batches[-1][1]) < STEP_BLOCKS:
            batches[-1][1].extend(keys)
        else:
            batches.append((layout, list(keys)))

    async def reconfirm(self) -> None:
        """Ask peers whether they still have the blocks that they confirmed. The index decides for all other blocks."""
        batches, self._batches, self._confirmed = self._batches, {}, {}
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RECONFIRM_S):
                await asyncio.gather(*(self._reconfirm(*each) for each in batches.items() if self._stays[each[0]]))

    async def _reconfirm(self, node: int, batches: list[tuple[Layout, list[bytes]]]) -> None:
        with contextlib.suppress(P2PKVError):
            # The peer marks the blocks as used, so asking for the hottest last restores their eviction order.
            for layout, keys in reversed(batches):
                response = await self._network.call(node, HandOver(layout, keys), HandedOver, RECONFIRM_S)
                self.confirm(node, layout, list(compress(keys, (each == Status.OK for each in response.statuses))))

    async def recheck(self) -> bool:
        """Check whether the block copies that this node's drain relies on are still available, by probing shared
        storage and querying the peers again.

        Return True if shared storage has failed since the previous check, or if a peer that was not draining is now
        draining or unreachable.
        """
        nodes, failed_before = [node for node, stays in self._stays.items() if stays], self._shared_failed
        await asyncio.gather(self._ask(nodes), self.check_shared())
        return self._shared_failed != failed_before or not all(self._stays[node] for node in nodes)

    async def check_shared(self) -> None:
        """Check that shared storage is healthy. After one failed check, block copies in shared storage are ignored for
        the rest of the drain.
        """
        shared = self._service.blocks.lower.shared
        if shared is None or self._shared_failed:
            return
        problem = "reads from it fail"
        if self._shared_works():
            try:
                probe = shared.threads.run(_probe, shared, self._sample(shared))
                problem = await asyncio.wait_for(probe, PROBE_S)
            except TimeoutError:
                problem = f"no response within {PROBE_S:.0f} s"
        if problem:
            self._shared_failed = True
            log.warning(
                "the drain cannot check the shared storage, so it does not count block copies there: %s", problem
            )

    def _sample(self, shared: SharedTier) -> list[str]:
        """Return the object names of a few of this node's blocks that are believed to be in shared storage."""
        blocks = self._service.blocks
        layouts = blocks.store.layouts()
        believed: list[tuple[int, bytes]] = []
        for namespace in (layout.namespace for layout in layouts):
            for store in blocks.stores:
                keys = store.keys(namespace, max(PROBE_BLOCKS, STEP_BLOCKS // len(layouts)))
                own, announced = shared.has(index_keys(namespace, keys)), shared.store.present(namespace, keys)
                believed += [(namespace, key) for i, key in enumerate(keys) if own[i] or announced[i]]
        return [object_name(*block) for block in believed[:: len(believed) // PROBE_BLOCKS + 1]]

    async def count_left_behind(self, counts: Counter[str]) -> None:
        """Count the KV blocks that exist only on this node, by storage tier. A block that is in several tiers is
        counted under the slowest. Retired blocks are no loss, and are not counted.

        ``counts`` is updated in place. It is initialized with all of the node's blocks, and decremented as copies are
        found elsewhere. If the coroutine is cancelled, the total is therefore an upper bound.
        """
        blocks = self._service.blocks
        lower = blocks.lower
        blocks.publish()  # writes to lower tiers that have just finished
        held = [(tier, keys) for tier, keys in self._service.holders.index.snapshot(SELF_SLOT) if tier != Tier.SHARED]
        counts.update({tier.name.lower(): len(keys) // KEY_BYTES for tier, keys in held})
        await self.check_shared()
        retired = await retired_keys(blocks)
        for tier, packed in held:
            saved = await self._in_arena(set(unpack_keys(packed))) if tier == Tier.HBM else set()
            for start in range(0, len(packed), STEP_BLOCKS * KEY_BYTES):
                keys = packed[start : start + STEP_BLOCKS * KEY_BYTES]
                unique = await self._unique(keys)
                is_retired = retired.has(keys)
                none = bytes(len(unique))
                # A node announces only its fastest tier for each block, so the index hides its own lower ones.
                shared = lower.shared.has(keys) if lower.shared is not None and self._shared_works() else none
                on_disk = none if lower.disk is None else lower.disk.has(keys)
                # Blocks known only from KV events are private to the engine: peers could never fetch them.
                in_no_page = blocks.announcer.pages.without(keys) if tier == Tier.HBM else b""
                foreign = set(unpack_keys(in_no_page))
                counts[tier.name.lower()] -= len(unique)
                counts.update(
                    "ssd" if on_disk[i] else "dram" if key in saved else tier.name.lower()
                    for i, key in enumerate(memoryview(keys).cast("Q"))
                    if unique[i] and not shared[i] and not is_retired[i] and key not in foreign
                )
                await asyncio.sleep(0)

    async def _in_arena(self, keys: set[int]) -> set[int]:
        """Return those of the index keys whose blocks are in the arena."""
        stored, found = self._service.blocks.store.index_keys(), set[int]()
        while batch := list(islice(stored, STEP_BLOCKS)):
            found |= keys.intersection(batch)
            await asyncio.sleep(0)
        return found

    def _shared_works(self) -> bool:
        shared = self._service.blocks.lower.shared
        return shared is not None and not self._shared_failed and all(health.reads is None for health in shared.health)

    def _holders(self, keys: bytes) -> list[list[int]]:
        """Return, for each KV block, the ids of the other nodes that hold the block and are not known to be draining.
        Shared storage is included as a node if it is healthy.

        ``keys`` holds the blocks' 8-byte index keys, concatenated.
        """
        shared = self._shared_works()
        holders = [
            [
                source.node
                for source in sources
                if source.node and (shared if source.node == SHARED_NODE else self._stays.get(source.node, True))
            ]
            for sources in self._service.holders.of(keys)
        ]
        if self._confirmed:
            for nodes, key in zip(holders, unpack_keys(keys), strict=True):
                if (node := self._confirmed.get(key)) is not None and self._stays.get(node, True):
                    nodes.append(node)
        return holders

    async def _unique(self, keys: bytes) -> list[bool]:
        while True:  # each round asks at least one new peer
            holders = self._holders(keys)
            unverified = {
                nodes[0]
                for nodes in holders
                if nodes and not any(node == SHARED_NODE or node in self._stays for node in nodes)
            }
            if not unverified:
                return [not nodes for nodes in holders]
            await self._ask(list(unverified))

    async def _ask(self, nodes: list[int]) -> None:
        for start in range(0, len(nodes), QUERIES_MAX):
            batch = nodes[start : start + QUERIES_MAX]
            self._stays.update(zip(batch, await asyncio.gather(*map(self._is_staying, batch)), strict=True))

    async def _is_staying(self, node: int) -> bool:
        card = self._network.card_of(node)
        if card is None or FEATURE not in card.features:
            return False
        try:
            answer = await self._network.call(node, NodeStatsRequest(), NodeStats, TIMEOUT_S)
        except P2PKVError:
            return False
        return not answer.draining


def _probe(shared: SharedTier, names: Sequence[str]) -> str:
    """Check that shared storage responds and contains the named objects. Return a description of the problem, or "" if
    there is none. This call blocks.
    """
    try:
        if not names:
            shared.store.objects.exists(NOTE)
        return "" if all(map(shared.store.objects.exists, names)) else "it has lost blocks"
    except OSError as error:
        shared.store.backoff.record_failure("read", error)
        return without_block_names(str(error))
