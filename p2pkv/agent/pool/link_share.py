"""Gives the pool most of an idle link, less what engines' reads take, and very little of one that they fill.

A batch costs the time that it occupies the link, at the measured throughput. It waits for its turn at the sender, and
again at the receiver, because each knows only its own reads, and because many nodes may send to one.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from p2pkv.agent.peers.link_reads import Traffic
from p2pkv.agent.pool.read_backlog import ReadBacklog
from p2pkv.agent.pool.throughput import Throughputs
from p2pkv.wire.pool import Turn

IDLE_SHARE: Final = 2 / 3
"""The pool's fraction of an idle link. The rest is for model-parallel traffic, which the agent cannot see."""
BUSY_SHARE: Final = 0.04
"""The pool's fraction while engines' reads fill the link, so that moves also end if they always do."""
BURST_S: Final = 0.05
"""Seconds of an unused share that may be used at once, so that an occasional small batch never waits."""
POLL_S: Final = 0.002
"""Interval in seconds at which a waiting batch looks for reads. The native server reports none to the event loop."""
QUEUE_S: Final = 5.0
"""Maximum time in seconds that a batch waits behind others. Beyond it, the blocks stay where they are."""
TURN_S: Final = 3.0
"""Maximum time in seconds that the first batch in the queue waits. It binds only for large blocks on a slow link."""


class Lane:
    """The queue of batches for one direction of the link. ``traffic`` takes the peer of a batch."""

    def __init__(
        self, nominal: Callable[[], float], traffic: Callable[[int], Traffic], clock: Callable[[], float]
    ) -> None:
        self.throughputs = Throughputs(nominal)
        self._traffic = traffic
        self._reads = ReadBacklog()
        self._clock = clock
        self._first = asyncio.Lock()
        self._queued_s = 0.0  # the link time of the waiting batches
        self._idle_share_at = -math.inf  # until when earlier batches have used each share
        self._busy_share_at = -math.inf
        self._yielded_at = -math.inf
        self.is_yielding = False

    @property
    def backlog_s(self) -> float:
        """The time in seconds that the waiting batches need at the current share."""
        return self._queued_s / (BUSY_SHARE if self.is_yielding else IDLE_SHARE)

    def is_busy(self, node: int) -> bool:
        """Return whether engines' reads need the link that a move with a peer would use."""
        return self._reads.update(self._traffic(node), self.throughputs.bytes_per_s(node), self._clock()) > 0

    async def wait(self, node: int, size: int) -> Turn:
        """Wait until ``size`` bytes may move between this node and a peer."""
        began = self._clock()
        link_s = size / self.throughputs.bytes_per_s(node)
        is_behind_others = self._first.locked() or self._idle_share_at > began
        self._queued_s += link_s
        try:
            granted = await self._take_turn(node, link_s)
        finally:
            self._queued_s -= link_s
        yielded = self._yielded_at > began
        return Turn(granted, delayed=is_behind_others or yielded, yielded=yielded)

    async def _take_turn(self, node: int, link_s: float) -> bool:
        # The timeout spares the first batch. Otherwise, each batch of a long queue would expire during its turn.
        try:
            async with asyncio.timeout(QUEUE_S):
                await self._first.acquire()
        except TimeoutError:
            return False
        try:
            now = self._clock()
            deadline = now + TURN_S
            if self._idle_share_at > now:
                await asyncio.sleep(self._idle_share_at - now)
            await self._yield_to_reads(node, link_s, deadline)
            now = self._clock()
            start = max(self._idle_share_at, now - BURST_S)
            self._idle_share_at = min(start + link_s / IDLE_SHARE, now + TURN_S)
        finally:
            self.is_yielding = False
            self._first.release()
        return True

    async def _yield_to_reads(self, node: int, link_s: float, deadline: float) -> None:
        """Wait until reads leave room, or have filled the link for so long that the batch is within the busy share."""
        if not self.is_busy(node):
            return
        start = max(self._busy_share_at, self._clock() - BURST_S)
        due = min(start + link_s / BUSY_SHARE, deadline)
        was_idle = False
        while self._clock() < due:
            self.is_yielding = True
            await asyncio.sleep(POLL_S)
            self._yielded_at = self._clock()
            is_idle = not self.is_busy(node)
            if is_idle and was_idle:  # a single poll may fall between two pulls of one load
                return
            was_idle = is_idle
        self._busy_share_at = due


class LinkShare:
    """The pool's part of this node's link. Runs on the event loop thread.

    Args:
        nominal: returns the link's reported or assumed speed in bytes per second.
        traffic: see :meth:`p2pkv.agent.peers.link_reads.LinkReads.traffic`.
    """

    def __init__(
        self,
        nominal: Callable[[], float],
        traffic: Callable[[Mapping[int, float]], Traffic],
        clock: Callable[[], float],
    ) -> None:
        self._traffic = traffic
        self._sending_bytes = Counter[int]()  # by peer
        self.outgoing = Lane(nominal, self.traffic, clock)
        self.incoming = Lane(nominal, self.traffic, clock)

    def traffic(self, partner: int) -> Traffic:
        """Return the link's counters, with the reads that this end of a move with ``partner`` must yield to."""
        # The partner may still hold the previous batch's lease, and yields to its own engines itself.
        return self._traffic({**self._sending_bytes, partner: math.inf})

    @contextlib.contextmanager
    def sending(self, node: int, slot_bytes: int) -> Iterator[None]:
        """Keep a peer's lease on the slots of a batch from counting as an engine's read."""
        batch = Counter({node: slot_bytes})
        self._sending_bytes += batch
        try:
            yield
        finally:
            self._sending_bytes -= batch
