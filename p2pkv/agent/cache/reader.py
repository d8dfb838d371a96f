"""Common code for engines' read requests: finding and pinning local KV blocks, and fetching missing blocks.

The subclasses of :class:`BlockReader` differ in where they put the blocks. :class:`~.gets.BlockGet` keeps blocks in the
arena under leases, and :class:`~.loads.RegionLoad` writes them into the engine's memory.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from abc import ABC, abstractmethod
from array import array
from collections.abc import Callable, Sequence

import msgspec

from p2pkv.agent.cache.service import CacheService
from p2pkv.fetch.destination import Fetched
from p2pkv.index.chain import Chain
from p2pkv.ranges import Ranges
from p2pkv.types import Status
from p2pkv.wire.engine_types import BlockOrigin
from p2pkv.wire.fields import Extent


class SettledBlocks(msgspec.Struct, frozen=True):
    """A group of KV blocks that belong to one read request and have the same outcome. Either the blocks are pinned in
    the arena and ``lease`` is the lease id, or they could not be read and ``status`` is the error.
    """

    indices: Sequence[int]
    status: Status
    source: BlockOrigin = BlockOrigin.NONE
    lease: int = 0
    extents: Sequence[Extent] = ()


class BlockReader(ABC):
    """Base class for an engine's request to read KV blocks. The request is driven by event loop callbacks instead of an
    asyncio task.

    Methods identify a block by its position, which is an index into the ``keys`` list of block hashes.

    Args:
        holder: the id of the lease holder for which the blocks are pinned.
        lease_ttl_s: the lease duration in seconds.
    """

    def __init__(
        self,
        service: CacheService,
        namespace: int,
        keys: Sequence[bytes],
        deadline_s: float,
        holder: int,
        lease_ttl_s: float,
    ) -> None:
        self._service = service
        self._namespace = namespace
        self._keys = keys
        self._deadline = time.monotonic() + deadline_s
        self._holder = holder
        self._lease_ttl_s = lease_ttl_s
        self._cancelled = False
        self._fetches: set[asyncio.Future[None]] = set()
        self._verifying: asyncio.Task[None] | None = None
        self._oversized: Chain | None = None  # the prompt, if it exceeds the arena or its tenant's quota
        self._waiting_since = 0.0  # when the request first had to wait for capacity; 0 if it never had to

    def cancel(self) -> None:
        """Cancel the request's fetches. Native I/O threads may keep writing to the destination memory briefly after
        this returns.
        """
        self._cancelled = True
        for fetching in self._fetches:
            self._service.fetcher.cancel(fetching)

    @abstractmethod
    def _on_fetched(self, fetched: Fetched) -> None:
        """Handle a fetch result for a subset of the KV blocks that were requested with :meth:`_fetch`."""

    @abstractmethod
    def _end_if_idle(self) -> None:
        """Complete the read request if it has no pending fetches, retries or copies."""

    def _when_verified(self, begin: Callable[[], None]) -> None:
        """Call ``begin`` once the request's adopted blocks have been verified, or at once if none needs that."""
        verifier = self._service.verifier
        self._verifying = verifier.verify(self._namespace, self._keys, self._deadline) if verifier else None
        if self._verifying is None:
            begin()
        else:
            self._verifying.add_done_callback(lambda _: self._end_if_idle() if self._cancelled else begin())

    def _present(self, positions: Sequence[int]) -> bytes:
        """Return one byte per requested position: 1 if the KV block at that position is in the arena, and 0
        otherwise."""
        return self._service.store.present(self._namespace, self._keys_at(positions))

    def _split_local(self, positions: Sequence[int]) -> tuple[Sequence[int], Sequence[int]]:
        """Split ``positions`` into the KV blocks that are in the arena and the blocks that are missing from it."""
        present = self._present(positions)
        if 1 not in present:
            return (), positions
        local = list(itertools.compress(positions, present))
        return local, without(positions, local)

    def _pin(self, positions: Sequence[int], source: BlockOrigin) -> SettledBlocks:
        """Pin the given KV blocks under a single lease, up to the engine's lease limit. Blocks missing from the arena
        are skipped.
        """
        pinned = self._service.store.pin(
            self._namespace,
            self._keys_at(positions),
            self._lease_ttl_s,
            time.monotonic(),
            self._holder,
            verified_only=True,
        )
        indices, extents = [], []
        if pinned.lease_id:
            for position, block in zip(positions, pinned.blocks, strict=True):
                if block is not None:
                    indices.append(position)
                    extents.append(Extent(block.offset, block.length))
            self._on_delivered(indices)
        return SettledBlocks(indices, Status.OK, source, pinned.lease_id, extents)

    def _on_delivered(self, positions: Sequence[int]) -> None:
        """Report blocks that the engine no longer needs the arena to keep, so that borrowed ones are evicted first."""
        if (loans := self._service.loans) is not None and loans.active:
            loans.on_delivered(Chain.of(self._namespace, self._keys_at(positions)))

    def _fetch(
        self, positions: Sequence[int], *, places: Sequence[int] = (), until: Callable[[int], float] | None = None
    ) -> None:
        """Start fetching KV blocks into the arena. Blocks that no node holds are immediately reported as misses, in a
        single callback. A borrowed prompt is fetched in parts, so that it displaces few of this node's own blocks.
        So is an oversized prompt, so that it does not displace its own beginning.

        Args:
            places: memory addresses to which the blocks may also be written, indexed by position in the request.
            until: callback that takes a block's position in the request, and returns the time after which recomputing
                the block is faster than waiting for it.
        """
        service, namespace = self._service, self._namespace
        known = service.holders.fetchable(namespace, self._keys_at(positions))
        if 0 in known:
            available = list(itertools.compress(positions, known))
            self._on_fetched(Fetched(Ranges.of(without(positions, available)), Status.MISS, False))
            positions = available
        if positions:
            window = service.loans and service.loans.window(namespace, self._keys[positions[-1]])
            count, heads = window or len(positions), service.blocks.heads
            self._oversized = self._oversized or heads.oversized(namespace, self._keys)
            if self._oversized:
                count = min(count, heads.part_blocks(namespace))
            self._fetch_part(positions, count, places, until)

    def _fetch_part(
        self, positions: Sequence[int], count: int, places: Sequence[int], until: Callable[[int], float] | None
    ) -> None:
        """Fetch the first ``count`` of the positions, and then the others in the same way."""

        part, rest = positions[:count], positions[count:]
        heads, prompt = self._service.blocks.heads, self._oversized
        surplus = heads.prepare_fetch(prompt, self._keys_at(part)) if prompt else None

        def on_fetched(fetched: Fetched) -> None:
            nonlocal rest
            if surplus and fetched.status is Status.OK:
                self._deliver_and_delete(fetched, surplus)
            else:
                self._on_fetched(fetched)
            if rest and fetched.status is Status.RECOMPUTE:  # the engine also recomputes everything after these blocks
                skipped, rest = rest, ()
                self._on_fetched(Fetched(Ranges.of(skipped), Status.RECOMPUTE, False))

        def on_done(fetching: asyncio.Future[None]) -> None:
            self._fetches.remove(fetching)  # the fetcher logs its own errors
            try:
                if rest and not self._cancelled:
                    self._fetch_part(rest, count, places, until)
                elif prompt:
                    heads.protect(prompt, len(prompt), len(prompt))
            finally:
                self._end_if_idle()

        left_s = self._deadline - time.monotonic()
        fetching = self._service.fetcher.fetch(
            Chain.of(self._namespace, self._keys),
            left_s,
            on_fetched,
            positions=Ranges.of(part),
            places=array("Q", places),
            until=until,
        )
        self._fetches.add(fetching)
        fetching.add_done_callback(on_done)

    def _deliver_and_delete(self, fetched: Fetched, surplus: set[bytes]) -> None:
        """Deliver blocks, and delete those in ``surplus``. The reader's lease keeps their slots until it has read."""
        store, keys = self._service.store, [key for key in self._keys_at(fetched.positions) if key in surplus]
        in_use = store.spare_unevictable(self._namespace, keys)
        self._on_fetched(fetched)
        for key, spared in zip(keys, in_use, strict=True):
            if not spared:
                store.delete(self._namespace, key)

    def _keys_at(self, positions: Sequence[int]) -> Sequence[bytes]:
        keys = self._keys
        return keys if positions == range(len(keys)) else [keys[i] for i in positions]

    def _lacks_capacity(self, status: Status) -> bool:
        """Return whether ``status`` means that a fetch failed for lack of arena capacity. Such a fetch may succeed
        after other requests unpin their KV blocks.
        """
        return status is Status.BUSY or (status is Status.NO_SPACE and self._service.store.evicts)

    def _retry_pause_s(self, blocks: int) -> float | None:
        """Return the delay in seconds before retrying KV blocks that are waiting for arena capacity, or None to give
        up.
        """
        self._waiting_since = self._waiting_since or time.monotonic()
        return self._service.capacity_wait.pause_s(blocks, self._waiting_since, self._deadline)

    def _record_progress(self) -> None:
        """Record that this read request obtained KV blocks. If the request had been waiting for arena capacity, this
        resets the stall timeout of all waiting requests.
        """
        if self._waiting_since:
            self._service.capacity_wait.record_progress()


def without(positions: Sequence[int], excluded: Sequence[int]) -> Sequence[int]:
    """Return ``positions`` with the elements of ``excluded`` removed. ``excluded`` must be a subset of
    ``positions``."""
    if len(excluded) == len(positions):
        return ()
    return list(itertools.filterfalse(set(excluded).__contains__, positions)) if excluded else positions
