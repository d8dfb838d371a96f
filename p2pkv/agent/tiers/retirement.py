"""Has the arena and the disks evict the blocks of retired layouts first, and deletes the oldest of those layouts.

The stores treat such blocks like unneeded copies, which the pool does not move. A mistake can only cause a miss.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from typing import Final

from p2pkv._native import Store
from p2pkv.agent.placement import Placement
from p2pkv.agent.tiers.local_blocks import LocalBlocks
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.tasks import log_failure
from p2pkv.gossip.views import PeerState, layouts_in_use
from p2pkv.index.key_map import KeyMap
from p2pkv.index.weights import Weights, can_retire, weights_of
from p2pkv.store.base import BlockRange
from p2pkv.types import Layout, namespace_of
from p2pkv.wire.peer import NodeMetadata

STEP_BLOCKS: Final = 2_048
"""Number of blocks that are reordered or deleted per event loop iteration."""


class Retirement:
    """Applies placement's choice of retired layouts to this node's tiers. Runs on the event loop thread.

    Args:
        advertise: callback that tells peers which layouts this node's engines use.
    """

    def __init__(
        self, blocks: LocalBlocks, placement: Placement, network: PeerNetwork, advertise: Callable[[], None]
    ) -> None:
        self._blocks = blocks
        self._eviction = placement.eviction
        self._network = network
        self._advertise = advertise
        self._weights = placement.retired_weights
        self._at_peers: dict[int, tuple[NodeMetadata, set[Weights]]] = {}
        self._task: asyncio.Task[None] | None = None

    def tick(self) -> None:
        """Start a review of the layouts, unless one is running. Called about once a second."""
        is_idle = self._task is None or self._task.done()
        if is_idle and any(map(can_retire, self._blocks.store.layouts())):
            self._task = asyncio.get_running_loop().create_task(self._review())
            self._task.add_done_callback(log_failure)

    def stop(self) -> None:
        """Cancel the running review."""
        if self._task is not None:
            self._task.cancel()

    async def _review(self) -> None:
        self._advertise()
        layouts = self._blocks.store.layouts()
        self._weights.update(layouts, self._weights_in_use(), time.monotonic())
        retired = set(self._weights.retired)
        for layout in filter(can_retire, layouts):
            await self._set_retired(namespace_of(layout), is_retired=layout in retired)
        for layout in self._weights.surplus:
            await self._delete_blocks(layout)
        lower = self._blocks.lower
        not_on_disk = [layout for layout in self._weights.surplus if not lower.count_on_disk(namespace_of(layout))]
        self._blocks.layouts.drop_unused(not_on_disk)

    def _weights_in_use(self) -> set[Weights]:
        """Return the weights of the cell's engines. An unreachable peer's engines may still be running."""
        in_use = weights_of(self._blocks.layouts.in_use)
        previous = self._at_peers
        self._at_peers = {}
        for peer in self._network.peers():
            if peer.state is PeerState.LEFT:
                continue
            card, weights = previous.get(peer.node, (None, set()))
            if card is not peer.card:
                weights = weights_of(layouts_in_use(peer.card))
            self._at_peers[peer.node] = (peer.card, weights)
            in_use |= weights
        return in_use

    async def _set_retired(self, namespace: int, *, is_retired: bool) -> None:
        for store in _stores(self._blocks):
            if not store.set_retired(namespace, is_retired):
                continue
            for page in _pages(store, namespace):
                store.spare(namespace, page.hashes())
                await asyncio.sleep(0)
            if is_retired:
                self._eviction.on_retired()

    async def _delete_blocks(self, layout: Layout) -> None:
        """Delete those of a layout's blocks that are neither retained nor being read."""
        namespace = namespace_of(layout)
        blocks = self._blocks
        while layout not in blocks.layouts.in_use:
            deleted = blocks.store.delete_range(namespace, blocks.store.evictable(namespace, STEP_BLOCKS)).count(1)
            for tier in blocks.lower.local:
                for disk in tier.store.all:
                    deleted += len(tier.delete(namespace, disk.evictable(namespace, STEP_BLOCKS)))
            if deleted:
                blocks.publish()
            await asyncio.sleep(0)
            if deleted < STEP_BLOCKS:
                return


async def retired_keys(blocks: LocalBlocks) -> KeyMap[bool]:
    """Return the index keys of a node's retired blocks, in the arena and on its disks."""
    keys = KeyMap[bool]()
    for namespace in filter(blocks.store.is_retired, map(namespace_of, blocks.store.layouts())):
        for store in _stores(blocks):
            for page in _pages(store, namespace):
                keys.assign(page.index_keys(), True)
                await asyncio.sleep(0)
    return keys


def _stores(blocks: LocalBlocks) -> list[Store]:
    return [blocks.store.core, *(disk.core for disk in blocks.lower.devices)]


def _pages(store: Store, namespace: int) -> Iterator[BlockRange]:
    page = store.page_after(namespace, BlockRange(), STEP_BLOCKS)
    while page:
        yield page
        page = store.page_after(namespace, page, STEP_BLOCKS)
