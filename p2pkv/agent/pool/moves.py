"""Hands blocks over to a peer within the pool's bandwidth limit. The peer pulls them, so there is no remote write."""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from itertools import compress
from typing import Final

import msgspec

from p2pkv.agent.pool.limits import Limit
from p2pkv.agent.pool.link_share import LinkShare
from p2pkv.agent.pool.peers import Peers
from p2pkv.agent.pool.reuse import ReuseMarks
from p2pkv.errors import P2PKVError
from p2pkv.index.prompt_walk import Part
from p2pkv.store.base import slot_bytes_for
from p2pkv.store.dram import DramStore
from p2pkv.wire.pool import Collect, Collected, Turn

log = logging.getLogger(__name__)

BATCH_BYTES: Final = 64 << 20
"""Size of a batch at a fixed rate."""
BATCH_BLOCKS: Final = 1_024
BURST_S: Final = 0.1
"""Seconds of unused bandwidth that may be used at once."""
BACKLOG_S: Final = 5.0
"""Maximum time in seconds that a batch waits for bandwidth. Beyond it, the blocks stay where they are."""
SHORT_BACKLOG_S: Final = 0.1
"""Backlog in seconds up to which waiting batches are only the ordinary pauses of an idle link's share."""
BINDING_S: Final = 1.0
"""Time in seconds after delaying a batch for which a limit counts as the cause of evictions."""


class PoolStats(msgspec.Struct):
    """The pool's counters since the agent started. Byte counts are of blocks that a peer confirmed."""

    borrowed_prompts: int = 0
    claimed_prompts: int = 0
    returned_bytes: int = 0
    """New blocks of borrowed prompts that were handed to the prompts' homes."""
    forwarded_bytes: int = 0
    throttled: Counter[Limit] = msgspec.field(default_factory=Counter)
    """Bytes that stayed on this node or were evicted, by the limit that kept them from moving."""
    failed_requests: int = 0

    @property
    def throttled_bytes(self) -> int:
        """The bytes that any limit kept from moving."""
        return self.throttled.total()


class Mover:
    """Sends COLLECT requests, paced so that peers pull at most ``bytes_per_s`` from this node on average.

    With ``link``, the batches keep to the pool's share of the link instead, at this node and at the peer.
    """

    def __init__(
        self,
        store: DramStore,
        peers: Peers,
        reuse: ReuseMarks | None,
        stats: PoolStats,
        bytes_per_s: float,
        clock: Callable[[], float],
        link: LinkShare | None = None,
    ) -> None:
        self._store = store
        self._peers = peers
        self._reuse = reuse
        self._stats = stats
        self.bytes_per_s = bytes_per_s
        self._clock = clock
        self._link = link
        self._idle_at = -math.inf  # when the batches so far will have used up their bandwidth
        self._delayed_at = dict.fromkeys(Limit, -math.inf)

    @property
    def congested(self) -> bool:
        """Whether so many batches wait for bandwidth that no optional move should start."""
        return self._backlog_s() > BACKLOG_S / 2

    @property
    def throttled(self) -> bool:
        """Whether the next batch would wait so long that no store should wait for it."""
        return self._backlog_s() > (0 if self._link is None else SHORT_BACKLOG_S)

    def _backlog_s(self) -> float:
        return self._idle_at - self._clock() if self._link is None else self._link.outgoing.backlog_s

    def binding_limit(self) -> Limit | None:
        """Return the limit that is delaying moves, if any."""
        if self._link is not None and self._link.outgoing.is_yielding:
            return Limit.READS
        since = self._clock() - BINDING_S
        return next((limit for limit in Limit if self._delayed_at[limit] > since), None)

    def count_throttled(self, limit: Limit, size: int) -> None:
        """Count bytes that a limit has kept from moving, and log the first loss to each limit."""
        if limit not in self._stats.throttled:
            log.warning("the pool cannot move all prompts that peers have room for: %s. %s", limit.cause, limit.todo)
        self._stats.throttled[limit] += size

    def batch_bytes(self, node: int) -> int:
        """Return the size of the next batch to a peer."""
        return BATCH_BYTES if self._link is None else self._link.outgoing.throughputs.batch_bytes(node)

    async def move(self, node: int, namespace: int, hashes: Sequence[bytes]) -> list[bytes]:
        """Ask a peer to pull blocks, and return those that it owns afterwards. Stop at the first failed batch."""
        moved = await self.move_parts(node, [Part(namespace, hashes)])
        return moved[namespace]

    async def move_parts(
        self, node: int, parts: Sequence[Part], on_batch: Callable[[int, list[bytes]], None] | None = None
    ) -> dict[int, list[bytes]]:
        """Move parts in order, like :meth:`move`, and return the moved blocks by namespace.

        ``on_batch`` is invoked with the namespace and hashes of each confirmed batch but the last.
        """
        moved: dict[int, list[bytes]] = {part.namespace: [] for part in parts}
        block_bytes = {namespace: max(1, self._store.block_bytes(namespace)) for namespace in moved}
        left_bytes = sum(len(part.hashes) * block_bytes[part.namespace] for part in parts)
        for namespace, batch in self._batches(node, parts, block_bytes):
            try:
                owned = await self._send(node, namespace, batch, block_bytes[namespace])
            except P2PKVError:
                self._stats.failed_requests += 1
                break
            if owned is None:
                self.count_throttled(self.binding_limit() or Limit.LINK, left_bytes)
                break
            confirmed = list(compress(batch, owned))
            moved[namespace] += confirmed
            self._peers.on_moved(node, namespace, confirmed)
            if len(confirmed) < len(batch):
                break
            left_bytes -= len(batch) * block_bytes[namespace]
            if left_bytes:
                self._delayed_at[Limit.LINK] = self._clock()  # the remaining blocks have waited for this transfer
                if on_batch is not None:
                    on_batch(namespace, batch)
        return moved

    def _batches(
        self, node: int, parts: Sequence[Part], block_bytes: dict[int, int]
    ) -> Iterator[tuple[int, list[bytes]]]:
        """Divide parts into batches, each of the size that suits the link at its time."""
        for namespace, hashes in parts:
            first = 0
            while first < len(hashes):
                count = max(1, min(BATCH_BLOCKS, self.batch_bytes(node) // block_bytes[namespace]))
                yield namespace, list(hashes[first : first + count])
                first += count

    async def _send(self, node: int, namespace: int, batch: list[bytes], block_bytes: int) -> bytes | None:
        """Move a batch in its turn. Return a byte per block that is 1 if the peer owns it, or None without a turn."""
        size = len(batch) * block_bytes
        link = self._link
        if link is None:
            if not await self._pace(size):
                return None
            response = await self._collect(node, namespace, batch)
            return response.owned

        turn = await link.outgoing.wait(node, size)
        self._record_turn(turn)
        if not turn.granted:
            return None
        with link.sending(node, len(batch) * slot_bytes_for(block_bytes)):
            response = await self._collect(node, namespace, batch)
        self._record_turn(response.turn)
        link.outgoing.throughputs.record(node, response.pulled_bytes, response.pull_us / 1e6, self._clock())
        return response.owned if response.turn.granted else None

    async def _collect(self, node: int, namespace: int, batch: list[bytes]) -> Collected:
        reused = self._reuse.unwritten(namespace, batch) if self._reuse is not None else b""
        response = await self._peers.request(node, Collect(namespace, batch, reused, yields=self._link is not None))
        assert isinstance(response, Collected)  # the link pairs requests with the type of their answers
        return response

    def _record_turn(self, turn: Turn) -> None:
        if turn.delayed:
            self._delayed_at[Limit.READS if turn.yielded else Limit.LINK] = self._clock()

    async def _pace(self, size: int) -> bool:
        """Wait until ``size`` bytes may be sent. Return False at once if that would take too long."""
        now = self._clock()
        start = max(self._idle_at, now - BURST_S)
        if start - now > BACKLOG_S:
            return False
        self._idle_at = start + size / self.bytes_per_s
        if self._idle_at > now:
            self._delayed_at[Limit.SETTING] = self._idle_at
        if start > now:
            await asyncio.sleep(start - now)
        return True
