"""Spreads a draining node's blocks over its peers. Each peer pulls one batch at a time, and confirms each block."""

from __future__ import annotations

import asyncio
import heapq
import logging
from collections import Counter, defaultdict
from itertools import compress
from typing import Final

from p2pkv.agent.cache.service import CacheService
from p2pkv.agent.ops.drain_advice import Obstacle, obstacle_of
from p2pkv.agent.ops.drain_copies import OtherCopies
from p2pkv.agent.ops.drain_order import Listing
from p2pkv.errors import DeadlineExceeded, P2PKVError, PeerUnavailable, RemoteProtocolError
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.types import Layout, Status, mix64
from p2pkv.wire.hand_over import FEATURE, HandedOver, HandOver

log = logging.getLogger(__name__)

PEERS_MAX: Final = 16
"""Maximum number of peers that pull concurrently."""
BATCH_BYTES: Final = 1 << 30
BATCH_BLOCKS: Final = 256
OVERTAKEN_SHARE: Final = 1 / 8
"""A batch has one layout, so it overtakes listed blocks of other ranks and KV groups, and is useless if those do not
follow. It may overtake this share of the number of blocks handed over so far.
"""
QUEUED_MAX: Final = 2 * PEERS_MAX * BATCH_BLOCKS
"""Number of blocks that are listed ahead of the offers. A layout is dropped once no peer has taken that many."""
STALL_S: Final = 10.0
"""Time in seconds that a peer has for a batch. If no block arrives, the peer is offered no more of that layout."""
RESPONSE_S: Final = 2.0

_Queue = list[tuple[int, bytes]]
"""A heap of one layout's blocks, each with its rank. Low ranks are offered first."""


class Offers:
    """The offers of one drain. Runs on the event loop thread.

    Attributes:
        accepted: the blocks that a peer has accepted or is pulling.
        came, came_bytes: the blocks that peers have confirmed.
        refused: the number of listed blocks that no peer accepted.
        stalled: the number of blocks that a peer accepted, but that none fetched.
    """

    def __init__(self, service: CacheService, network: PeerNetwork, copies: OtherCopies) -> None:
        self._service = service
        self._network = network
        self._copies = copies
        self.accepted: dict[Layout, set[bytes]] = defaultdict(set)
        self.came = self.came_bytes = self.refused = self.stalled = 0
        self._chosen: dict[Layout, set[int]] = {}
        self._exhausted: dict[Layout, set[int]] = defaultdict(set)
        self._responsive: set[int] = set()  # the peers that have taken blocks since they last failed to respond
        self._unreachable: set[int] = set()
        self._refusals: dict[Layout, dict[int, tuple[Obstacle, str]]] = defaultdict(dict)  # by peer, with its words
        self._given_up: Counter[Layout] = Counter()
        self._unreadable: dict[Layout, list[bytes]] = defaultdict(list)
        self._ranks = 0

    @property
    def asked(self) -> int:
        """The number of accepted blocks."""
        return sum(map(len, self.accepted.values()))

    def advice(self) -> list[str]:
        """Return a line for each reason for which layouts were given up."""
        lines = {kind: line for layout in +self._given_up for kind, line in self._advice_for(layout).items()}
        return list(lines.values())

    def _advice_for(self, layout: Layout) -> dict[Obstacle, str]:
        refusals = dict.fromkeys(self._unreachable, (Obstacle.SILENT, "")) | self._refusals[layout]
        lines = {
            kind: f"{kind} ({layout.model} on {self._network.label(node)}{words and ': '}{words})"
            for node, (kind, words) in refusals.items()
        }
        return lines or {Obstacle.NO_PEER: Obstacle.NO_PEER.value}

    def begin_pass(self) -> None:
        """Forget which blocks no peer took, because they will be listed again."""
        self.refused = self.stalled = 0
        self._given_up.clear()

    def ask_again(self, nodes: set[int]) -> None:
        """Forget the refusals and failures of peers that have restarted."""
        for excluded in self._unreachable, *self._exhausted.values():
            excluded.difference_update(nodes)

    def wants(self, layout: Layout) -> bool:
        """Return whether it is worth listing more blocks of a layout."""
        return self._given_up[layout] < QUEUED_MAX

    async def offer(self, listing: Listing) -> None:
        """Offer blocks in the given order, until a peer has confirmed each one or no peer takes it."""
        queues: dict[Layout, _Queue] = defaultdict(list)
        pulling: dict[int, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            while True:
                more = sum(map(len, queues.values())) >= QUEUED_MAX or await self._enqueue(queues, listing)
                pulling = {node: task for node, task in pulling.items() if not task.done()}
                while len(pulling) < PEERS_MAX and (choice := self._next(queues, set(pulling))):
                    node, layout = choice
                    queue = queues[layout]
                    batch = self._take_batch(layout, queue)
                    pulling[node] = group.create_task(self._offer_batch(node, layout, batch, queue))
                if more and sum(map(len, queues.values())) < QUEUED_MAX:
                    continue
                if not pulling:
                    return
                await asyncio.wait(pulling.values(), return_when=asyncio.FIRST_COMPLETED)

    def _take_batch(self, layout: Layout, queue: _Queue) -> _Queue:
        """Remove and return the first blocks of a non-empty queue."""
        blocks_max = min(BATCH_BLOCKS, BATCH_BYTES // layout.block_bytes)
        rank_max = queue[0][0] + OVERTAKEN_SHARE * self.came
        batch = [heapq.heappop(queue)]
        while queue and len(batch) < blocks_max and queue[0][0] <= rank_max + len(batch):
            batch.append(heapq.heappop(queue))
        return batch

    async def _enqueue(self, queues: dict[Layout, _Queue], listing: Listing) -> bool:
        """Queue the next listed blocks, or after the last ones those to retry. Return False if there are none."""
        found = await anext(listing, None)
        if found is None and not self._unreadable:
            return False
        layout, keys = found or self._unreadable.popitem()
        queues[layout] += enumerate(keys, self._ranks)  # the highest ranks, so the list stays a heap
        self._ranks += len(keys)
        return True

    def _next(self, queues: dict[Layout, _Queue], busy: set[int]) -> tuple[int, Layout] | None:
        """Return an idle peer for the most urgent layout that has one. Give up the layouts that no peer takes."""
        for layout in sorted(filter(queues.get, queues), key=lambda each: queues[each][0]):
            if not (peers := self._peers(layout)):
                self._give_up(layout, queues[layout])
            elif idle := peers - busy:
                return min(idle, key=self._order), layout
        return None

    def _order(self, node: int) -> int:
        """Rank peers differently on each node, so that simultaneous drains choose different ones."""
        return mix64(node ^ self._service.node)

    def _peers(self, layout: Layout) -> set[int]:
        """Return the peers that may still take a layout's blocks. Those that already have the layout are used first."""
        if not self._chosen.get(layout):
            excluded = self._exhausted[layout] | self._unreachable
            peers = [peer for peer in self._network.live_with(FEATURE) if peer.node not in excluded]
            preferred = [peer for peer in peers if layout in peer.card.layouts]
            self._chosen[layout] = {int(peer.node) for peer in preferred or peers}
        return self._chosen[layout]

    def _give_up(self, layout: Layout, queue: _Queue) -> None:
        stalled = len(self.accepted[layout].intersection(key for _, key in queue))
        self.stalled += stalled
        self.refused += len(queue) - stalled
        if not self._given_up[layout]:
            problem = " ".join(self._advice_for(layout).values())
            log.info("no peer took over the remaining blocks of %s. %s", layout.model, problem)
        self._given_up[layout] += len(queue)
        queue.clear()

    async def _offer_batch(self, node: int, layout: Layout, batch: _Queue, queue: _Queue) -> None:
        """Offer a batch to a peer, and put the blocks that it does not confirm back in the queue."""
        batch = list(compress(batch, self._service.blocks.present(layout.namespace, [key for _, key in batch])))
        if not batch:  # evicted since they were listed
            return
        keys, accepted = [key for _, key in batch], self.accepted[layout]
        new = set(keys) - accepted
        accepted |= new
        responded, on_disk = True, 0 in self._service.store.present(layout.namespace, keys)
        try:
            statuses = await self._send(node, HandOver(layout, keys, int(STALL_S * 1000), on_disk))
            problem = Obstacle.NO_ROOM if Status.NO_SPACE in statuses else Obstacle.PULL_FAILED, ""
        except P2PKVError as error:
            statuses, problem = bytes([Status.NO_SPACE]) * len(keys), (obstacle_of(error), error.message)
            responded = not isinstance(error, DeadlineExceeded | PeerUnavailable)
        for (rank, key), status in zip(batch, statuses, strict=True):
            if status == Status.NO_SPACE and key in new:
                accepted.discard(key)
            if status == Status.MISS and Status.OK in statuses:
                # A block that fails among others may be unreadable here. It goes last, so that it costs no peer.
                self._unreadable[layout].append(key)
            elif status != Status.OK:
                heapq.heappush(queue, (rank, key))
        if came := statuses.count(Status.OK):
            self.came += came
            self.came_bytes += came * layout.block_bytes
            self._responsive.add(node)
            self._refusals[layout].pop(node, None)
        else:
            self._refusals[layout][node] = problem
            self._on_nothing_taken(node, layout, responded)

    def _on_nothing_taken(self, node: int, layout: Layout, responded: bool) -> None:
        """Offer a peer no more of the layout that it refused, or no more of any layout if it does not respond."""
        if responded:
            self._chosen[layout].discard(node)
            self._exhausted[layout].add(node)
        elif node in self._responsive:  # it gets one more attempt, because the drain itself may saturate the link
            self._responsive.remove(node)
        else:
            self._unreachable.add(node)
            for chosen in self._chosen.values():
                chosen.discard(node)

    async def _send(self, node: int, request: HandOver) -> bytes:
        """Return a peer's status for each block, once its pull has ended."""
        network, layout = self._network, request.layout
        if not network.supports(node, FEATURE):
            raise PeerUnavailable("it has left or become unreachable")
        # The empty request keeps a frozen peer from holding the hottest blocks for the whole time of a pull.
        await network.call(node, HandOver(layout, []), HandedOver, RESPONSE_S)
        statuses = (await network.call(node, request, HandedOver, STALL_S + RESPONSE_S)).statuses
        if len(statuses) != len(request.hashes):
            raise RemoteProtocolError("the peer's response does not match the offered blocks")
        if taken := [key for key, status in zip(request.hashes, statuses, strict=True) if status == Status.OK]:
            self._copies.confirm(node, layout, taken)
        return statuses
