"""Common code for engines' read requests: finding and pinning local KV blocks, and fetching missing blocks.

The subclasses of :class:`BlockReader` differ in where they put the blocks. :class:`~.gets.BlockGet` keeps blocks in the
arena under leases, and :class:`~.loads.RegionLoad` writes them into the engine's memory.
"""

from __future__ import annotations

import asyncio
import time
from abc import ABC, abstractmethod
from array import array
from collections.abc import Callable

import msgspec

from p2pkv.agent.cache.service import CacheService
from p2pkv.agent.cache.spans import LoadSpans
from p2pkv.fetch.destination import Fetched
from p2pkv.index.chain import Chain
from p2pkv.ranges import EMPTY, Ranges
from p2pkv.types import Status
from p2pkv.wire.engine_types import BlockOrigin
from p2pkv.wire.trace import TraceContext


class SettledBlocks(msgspec.Struct, frozen=True):
    """A group of KV blocks that belong to one read request and have the same outcome. Either the blocks are pinned in
    the arena and ``lease`` is the lease id, or they could not be read and ``status`` is the error.

    ``offsets`` has the pinned blocks' arena offsets as packed 64-bit integers. ``promoted`` is true if the blocks came
    from another tier of this node.
    """

    positions: Ranges
    status: Status
    source: BlockOrigin = BlockOrigin.NONE
    lease: int = 0
    expires_at: float = 0.0
    offsets: bytes = b""
    promoted: bool = False


class BlockReader(ABC):
    """Base class for an engine's request to read KV blocks. The request is driven by event loop callbacks instead of an
    asyncio task.

    Methods identify a block by its position, which is an index into ``chain``.

    Args:
        holder: the id of the lease holder for which the blocks are pinned.
        lease_ttl_s: the lease duration in seconds.
    """

    windows_held = 2
    """Number of windows of a borrowed prompt that occupy the arena: the engine reads one while the next arrives."""

    def __init__(
        self,
        service: CacheService,
        chain: Chain,
        deadline_s: float,
        holder: int,
        lease_ttl_s: float,
        trace: TraceContext | None,
    ) -> None:
        self._service = service
        self._namespace = chain.namespace
        self._chain = chain
        self._keys = chain.hashes
        self._deadline = time.monotonic() + deadline_s
        self._holder = holder
        self._lease_ttl_s = lease_ttl_s
        self._cancelled = False
        self._fetches: set[asyncio.Future[None]] = set()
        self._verifying: asyncio.Task[None] | None = None
        self._oversized: Chain | None = None  # the prompt, if it exceeds the arena or its tenant's quota
        self._waiting_since = 0.0  # when the request first had to wait for capacity; 0 if it never had to
        self._trace = trace
        self._spans: LoadSpans | None = None

    def cancel(self) -> None:
        """Cancel the request's fetches. Native I/O threads may keep writing to the destination memory briefly after
        this returns.
        """
        self._cancelled = True
        if self._spans is not None:
            self._spans.cancelled = True
        for fetching in self._fetches:
            self._service.fetcher.cancel(fetching)

    @abstractmethod
    def _on_fetched(self, fetched: Fetched) -> None:
        """Handle a fetch result for a subset of the KV blocks that were requested with :meth:`_fetch`."""

    @abstractmethod
    def _end_if_idle(self) -> None:
        """Complete the read request if it has no pending fetches, retries or copies."""

    def _start_spans(self, positions: Ranges) -> None:
        """Start recording the read of these blocks if it is traced."""
        if self._trace is None or (layout := self._service.store.layout(self._namespace)) is None:
            return
        self._spans = self._service.spans.start_load(self._trace, layout, len(positions), time.monotonic())

    def _when_verified(self, begin: Callable[[], None]) -> None:
        """Call ``begin`` once the request's adopted blocks have been verified, or at once if none needs that."""
        verifier = self._service.verifier
        self._verifying = verifier.verify(self._namespace, self._keys, self._deadline) if verifier else None
        if self._verifying is None:
            begin()
        else:
            self._verifying.add_done_callback(lambda _: self._end_if_idle() if self._cancelled else begin())

    def _local(self, positions: Ranges) -> Ranges:
        """Return the positions whose KV blocks are in the arena."""
        return positions.having(self._service.store.present(self._namespace, positions.pick(self._keys)))

    def _pin(self, positions: Ranges, source: BlockOrigin, *, promoted: bool = False) -> SettledBlocks:
        """Pin the given KV blocks under a single lease, up to the engine's lease limit. Blocks missing from the arena
        are skipped. The caller must pass the pinned blocks to :meth:`_on_delivered`.
        """
        keys, now = positions.pick(self._keys), time.monotonic()
        pinned = self._service.store.pin_range(
            self._namespace, keys, self._lease_ttl_s, now, self._holder, verified_only=True
        )
        if not pinned.lease_id:
            return SettledBlocks(EMPTY, Status.OK, source)
        hits = Ranges.where(pinned.blocks.found)
        positions, offsets = positions.at(hits), hits.pick_bytes(pinned.blocks.offsets(), 8)
        return SettledBlocks(positions, Status.OK, source, pinned.lease_id, pinned.expires_at, offsets, promoted)

    def _on_delivered(self, positions: Ranges) -> None:
        """Report blocks that the engine no longer needs the arena to keep, so that borrowed ones are evicted first."""
        if (loans := self._service.loans) is not None and loans.active:
            loans.on_delivered(self._chain.pick(positions))

    def _fetch(
        self, positions: Ranges, *, places: array[int] | None = None, until: Callable[[int], float] | None = None
    ) -> None:
        """Start fetching KV blocks into the arena. Blocks that no node holds are immediately reported as misses, in a
        single callback. An oversized prompt is fetched in parts, so that it does not displace its own beginning.

        Args:
            places: memory addresses to which the blocks may also be written, indexed by position in the request.
            until: callback that takes a block's position in the request, and returns the time after which recomputing
                the block is faster than waiting for it.
        """
        service, namespace = self._service, self._namespace
        if unknown := positions.having(service.holders.available(self._chain.pick(positions)), 0):
            self._on_fetched(Fetched(unknown, Status.MISS, False))
            positions -= unknown
        if positions:
            service.cost_model.record_read(self._chain, positions)
            heads = service.heads
            self._oversized = self._oversized or heads.oversized(namespace, self._keys)
            count = heads.part_blocks(namespace) if self._oversized else len(positions)
            self._fetch_part(positions, count, places or array("Q"), until)

    def _window(self, positions: Ranges) -> int | None:
        """Return how many blocks of a borrowed prompt to fetch at a time, so that they displace few of this node's own.
        Return None if a limit would save no memory.
        """
        loans = self._service.loans if len(positions) > self.windows_held else None
        window = loans.window(self._namespace, self._keys[positions.stop - 1]) if loans else None
        if window is None or (windows := round(len(positions) / window)) <= self.windows_held:
            return None
        return -(-len(positions) // windows)  # equal sizes, without a small last one

    def _fetch_part(
        self, positions: Ranges, count: int, places: array[int], until: Callable[[int], float] | None
    ) -> None:
        """Fetch the first ``count`` of the positions, and then the others in the same way."""

        part, rest = positions[:count], positions[count:]
        heads, prompt = self._service.heads, self._oversized
        surplus = heads.prepare_fetch(prompt, part.pick(self._keys)) if prompt else None

        def on_fetched(fetched: Fetched) -> None:
            nonlocal rest
            if surplus and fetched.status is Status.OK:
                self._deliver_and_delete(fetched, surplus)
            else:
                self._on_fetched(fetched)
            if rest and fetched.status is Status.RECOMPUTE:  # the engine also recomputes everything after these blocks
                skipped, rest = rest, EMPTY
                self._on_fetched(Fetched(skipped, Status.RECOMPUTE, False))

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
            self._chain,
            left_s,
            on_fetched,
            positions=part,
            places=places,
            until=until,
            window=self._window(part),
            on_pulled=self._spans.on_pulled if self._spans else None,
        )
        self._fetches.add(fetching)
        fetching.add_done_callback(on_done)

    def _deliver_and_delete(self, fetched: Fetched, surplus: set[bytes]) -> None:
        """Deliver blocks, and delete those in ``surplus``. The reader's lease keeps their slots until it has read."""
        store, keys = self._service.store, list(filter(surplus.__contains__, fetched.positions.pick(self._keys)))
        unused = Ranges.where(store.spare_unevictable(self._namespace, keys), 0)
        self._on_fetched(fetched)
        store.delete_range(self._namespace, unused.pick(keys))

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
