"""Exempts retained blocks from eviction, within a share of each tier.

A node with a large enough disk writes a retained block to it, and then protects only that copy. Other nodes protect the
copy in the arena. A block that the node lacks is fetched, or protected when an engine stores it.
"""

from __future__ import annotations

import asyncio
import enum
import logging
import time
from collections import Counter, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import compress, filterfalse, islice
from operator import not_
from typing import Final

from p2pkv.agent.placement import RETAINED_QUOTA_SHARE, Arrival
from p2pkv.agent.tiers.bundle import Tiers
from p2pkv.agent.tiers.intake import Intake
from p2pkv.config import Config, parse_size
from p2pkv.errors import Busy, P2PKVError
from p2pkv.index.hashing import index_keys, unpack_keys
from p2pkv.store.quotas import Quotas, slot_bytes_in
from p2pkv.types import DEFAULT_TENANT, Layout

log = logging.getLogger(__name__)

ARRIVAL_S: Final = 60.0
"""Time in seconds for which a block that exists nowhere is waited for. It counts against the limits meanwhile."""
STEP_BLOCKS: Final = 2_048
"""Number of blocks that are examined per event loop iteration."""
CHECK_BLOCKS: Final = 16_384
"""Number of protected blocks that are checked per second, to notice those that were deleted or lost."""
POLL_S: Final = 0.1
FETCH_S: Final = 10.0


class Place(enum.Enum):
    """The state of a retained block on this node."""

    AWAITED = enum.auto()
    UNPROTECTED = enum.auto()  # in the arena, whose share is used up until the disk has caught up
    MEMORY = enum.auto()
    DISK = enum.auto()


@dataclass(slots=True)
class _Blocks:
    """The retained blocks of one namespace."""

    layout: Layout
    places: dict[bytes, Place] = field(default_factory=dict)
    counts: Counter[Place] = field(default_factory=Counter)
    unsettled: dict[bytes, float] = field(default_factory=dict)
    """The blocks that are not yet protected in their final tier, each with the time until which it is awaited."""
    awaited: dict[int, bytes] = field(default_factory=dict)  # by index key


class Guard:
    """Protects the blocks that this node's leases name. Runs on the event loop thread.

    Attributes:
        capacity_bytes: the limit on the retained blocks of all tenants.
        lost_blocks: the number of retained blocks that were deleted or lost since the agent started.
        missed_blocks: the number of awaited blocks that never arrived.
    """

    def __init__(self, config: Config, tiers: Tiers, intake: Intake) -> None:
        self._tiers = tiers
        self._store = tiers.store
        self._intake = intake
        self._admission = intake.admission
        disk, arena_bytes = tiers.lower.disk, tiers.arena.capacity_bytes
        usable = disk is not None and disk.store.capacity_bytes >= arena_bytes
        self._disk = disk if usable else None
        share = config.retention.share
        self._memory_max = parse_size(share, percent_of=arena_bytes)
        self.capacity_bytes = parse_size(
            share, percent_of=self._disk.store.capacity_bytes if self._disk else arena_bytes
        )
        self._quotas = Quotas(config.retention.quotas, self.capacity_bytes, key="retention.quotas")
        self.lost_blocks = 0
        self.missed_blocks = 0
        self._spaces: dict[int, _Blocks] = {}
        self._to_check: deque[tuple[int, list[bytes]]] = deque()
        self._settling: asyncio.Task[None] | None = None
        self._fetching: dict[int, asyncio.Task[None]] = {}
        self._stopped = False

    @property
    def uses_disk(self) -> bool:
        """Whether retained blocks are kept on disk."""
        return self._disk is not None

    def used_bytes(self, *places: Place, tenant: str | None = None) -> int:
        """Return the size of the retained blocks in the given places (default: all), of one tenant or of all."""
        store = self._store if self._disk is None or places == (Place.MEMORY,) else self._disk.store
        return sum(
            sum(blocks.counts[place] for place in places or Place) * slot_bytes_in(store, blocks.layout)
            for blocks in self._spaces.values()
            if tenant in (None, blocks.layout.tenant)
        )

    def tenant_limit(self, tenant: str) -> int:
        """Return how many bytes a tenant may retain. By default, the node's tenants have equal shares."""
        limit = self._configured_limit(tenant)
        if self._quotas.limit(tenant) is not None:
            return limit
        present = self._tiers.blocks.layouts.present_tenants(self._tiers.lower.count_on_disk)
        retaining = (blocks.layout.tenant for blocks in self._spaces.values())
        equal_share = self.capacity_bytes // len({tenant, *present, *retaining})
        return min(limit, equal_share)

    def _configured_limit(self, tenant: str) -> int:
        """Return how many bytes the settings let a tenant retain, whichever other tenants are present."""
        limit = self._quotas.limit(tenant)
        if limit is None:
            limit = self.capacity_bytes
        quota = (self._disk.quotas if self._disk else self._tiers.quotas).limit(tenant)
        return limit if quota is None else min(limit, int(RETAINED_QUOTA_SHARE * quota))

    def check_room(self, layout: Layout, namespace: int, hashes: Sequence[bytes], *, resumed: bool = False) -> None:
        """Raise Busy if retaining these blocks too would exceed a limit.

        A tenant's limit falls when another tenant arrives. While the tenant is above it, renewals are refused too.

        Args:
            resumed: whether an earlier run granted the lease. Only the settings limit such a lease, because neither a
                new tenant nor a paused disk would have ended it without the restart.
        """
        for space, blocks in list(self._spaces.items()):
            if blocks.counts[Place.MEMORY] > self._store.count(space):  # a new layout has replaced it, for example
                self._settle(space, list(blocks.places))
        known = self._spaces[namespace].places if namespace in self._spaces else {}
        new = list(filterfalse(known.__contains__, hashes))
        disk = self._disk
        size = len(new) * slot_bytes_in(disk.store if disk else self._store, layout)
        if size and self.used_bytes() + size > self.capacity_bytes:
            raise Busy(
                f"retention.share allows {self.capacity_bytes} bytes on a node, and {self.used_bytes()} are in use"
            )
        used = self.used_bytes(tenant=layout.tenant)
        limit = self._configured_limit(layout.tenant) if resumed else self.tenant_limit(layout.tenant)
        if used + size > limit:
            name = layout.tenant or DEFAULT_TENANT
            raise Busy(f"tenant {name!r} may retain {limit} bytes on a node, and {used} are in use")
        if resumed or disk is None or disk.demotion.writable:
            return
        unwritten = disk.store.present(namespace, new).count(0)
        if unwritten > self._memory_room(layout):
            raise Busy("the disk accepts no writes (p2pkv status says why), and the arena's retention.share is used up")

    def add(self, layout: Layout, namespace: int, hashes: Sequence[bytes]) -> None:
        """Protect those of the blocks that this node has, and start to fetch the others."""
        blocks = self._spaces.setdefault(namespace, _Blocks(layout))
        new = list(filterfalse(blocks.places.__contains__, hashes))
        blocks.places.update(dict.fromkeys(new, Place.AWAITED))
        blocks.counts[Place.AWAITED] += len(new)
        unsettled = [block for block in hashes if blocks.places[block] is Place.AWAITED]
        blocks.unsettled.update(dict.fromkeys(unsettled, time.monotonic() + ARRIVAL_S))
        blocks.awaited.update(zip(unpack_keys(index_keys(namespace, new)), new, strict=True))
        self._settle(namespace, hashes)
        self._start_fetch(namespace)
        self._start_settling()

    def exempt(self, namespace: int, hashes: Sequence[bytes]) -> None:
        """Protect an earlier run's blocks at once, whatever the limits. :meth:`add` or :meth:`remove` must follow."""
        if self._disk is not None:
            hashes = list(compress(hashes, map(not_, self._disk.store.retain(namespace, hashes, True))))
        self._store.core.retain(namespace, hashes, True)

    def remove(self, namespace: int, hashes: Sequence[bytes]) -> None:
        """Make blocks evictable again."""
        self._store.core.retain(namespace, hashes, False)
        if self._disk is not None:
            self._disk.store.retain(namespace, hashes, False)
        if (blocks := self._spaces.get(namespace)) is not None:
            self._forget(namespace, blocks, hashes)

    def protected(self, namespace: int, hashes: Sequence[bytes]) -> bytes:
        """Return one byte per block: 1 if it is exempt from eviction on this node."""
        places = self._spaces[namespace].places if namespace in self._spaces else {}
        return bytes(places.get(block) in (Place.MEMORY, Place.DISK) for block in hashes)

    async def wait_for_fetch(self, namespace: int, timeout_s: float) -> None:
        """Wait until no block of a namespace is being fetched, or until the timeout."""
        if (task := self._fetching.get(namespace)) is not None:
            await asyncio.wait([task], timeout=timeout_s)

    def on_blocks_stored(self, keys: Sequence[int]) -> None:
        """Protect the awaited blocks among those that were added to the arena, given their index keys."""
        for namespace, blocks in [each for each in self._spaces.items() if each[1].awaited]:
            if arrived := list(filter(None, map(blocks.awaited.get, keys))):
                self._settle(namespace, arrived)

    def on_blocks_deleted(self, namespace: int, hashes: Sequence[bytes]) -> None:
        """Stop counting deleted blocks against the limits, without waiting for :meth:`tick` to find them."""
        self._settle(namespace, hashes)

    def tick(self) -> None:
        """Check that some of the protected blocks still exist. Called about once a second."""
        if not self._to_check:
            self._to_check.extend((namespace, list(blocks.places)) for namespace, blocks in self._spaces.items())
        left = CHECK_BLOCKS
        while self._to_check and left > 0:
            namespace, hashes = self._to_check[0]
            batch = hashes[-left:]
            del hashes[-left:]
            if not hashes:
                self._to_check.popleft()
            left -= len(batch)
            self._settle(namespace, batch)
        self._start_settling()

    async def stop(self) -> None:
        """Cancel the background work, and start no more."""
        self._stopped = True
        tasks = [task for task in (self._settling, *self._fetching.values()) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _memory_room(self, layout: Layout) -> int:
        """Return how many more blocks of a layout may be protected in the arena."""
        room = self._memory_max - self.used_bytes(Place.MEMORY)
        if (quota := self._tiers.quotas.limit(layout.tenant)) is not None:
            room = min(room, int(RETAINED_QUOTA_SHARE * quota) - self.used_bytes(Place.MEMORY, tenant=layout.tenant))
        return max(0, room) // slot_bytes_in(self._store, layout)

    def _settle(self, namespace: int, hashes: Sequence[bytes]) -> None:
        """Bring the protection of blocks in line with the tiers that have them now."""
        if (blocks := self._spaces.get(namespace)) is None:
            return
        places, hashes = blocks.places, list(filter(blocks.places.__contains__, hashes))
        if self._disk is not None:
            on_disk = self._disk.store.retain(namespace, hashes, True)
            written = [block for block in compress(hashes, on_disk) if places[block] is not Place.DISK]
            self._store.core.retain(namespace, written, False)
            self._move(namespace, blocks, written, Place.DISK)
            hashes = [block for block, there in zip(hashes, on_disk, strict=True) if not there]
        present = self._store.present(namespace, hashes)
        in_arena = list(compress(hashes, present))
        new = [block for block in in_arena if places[block] is not Place.MEMORY]
        room = self._memory_room(blocks.layout) if new else 0
        self._move(namespace, blocks, new[:room], Place.MEMORY)
        self._move(namespace, blocks, new[room:], Place.UNPROTECTED)
        self._store.core.retain(namespace, new[room:], False)
        self._store.core.retain(namespace, [block for block in in_arena if places[block] is Place.MEMORY], True)
        if self._disk is not None and in_arena:
            self._disk.demotion.write_now(namespace, in_arena)
        if len(in_arena) < len(hashes):
            self._on_missing(namespace, blocks, [each for each, here in zip(hashes, present, strict=True) if not here])

    def _on_missing(self, namespace: int, blocks: _Blocks, hashes: list[bytes]) -> None:
        """Give up blocks that were lost or never arrived. Fetching a lost block again would undo its deletion."""
        now = time.monotonic()
        lost = [block for block in hashes if blocks.places[block] is not Place.AWAITED]
        late = [block for block in hashes if blocks.places[block] is Place.AWAITED and blocks.unsettled[block] <= now]
        if lost and not self.lost_blocks:
            log.warning("%d retained blocks were deleted or lost; p2pkv status counts further ones", len(lost))
        self.lost_blocks += len(lost)
        self.missed_blocks += len(late)
        self._forget(namespace, blocks, lost + late)

    def _move(self, namespace: int, blocks: _Blocks, hashes: Sequence[bytes], place: Place) -> None:
        final = place is (Place.DISK if self._disk else Place.MEMORY)
        for block, key in zip(hashes, unpack_keys(index_keys(namespace, hashes)), strict=True):
            blocks.counts[blocks.places[block]] -= 1
            blocks.places[block] = place
            blocks.awaited.pop(key, None)
            if final:
                blocks.unsettled.pop(block, None)
            else:
                blocks.unsettled.setdefault(block, 0.0)
        blocks.counts[place] += len(hashes)

    def _forget(self, namespace: int, blocks: _Blocks, hashes: Sequence[bytes]) -> None:
        for block, key in zip(hashes, unpack_keys(index_keys(namespace, hashes)), strict=True):
            if (place := blocks.places.pop(block, None)) is not None:
                blocks.counts[place] -= 1
                blocks.unsettled.pop(block, None)
                blocks.awaited.pop(key, None)
        if not blocks.places:
            del self._spaces[namespace]

    def _start_settling(self) -> None:
        idle = self._settling is None or self._settling.done()
        if idle and not self._stopped and any(blocks.unsettled for blocks in self._spaces.values()):
            self._settling = asyncio.get_running_loop().create_task(self._settle_all())

    async def _settle_all(self) -> None:
        """Poll the unsettled blocks, for at most a tenth of the event loop's time."""
        while work := [(namespace, list(each.unsettled)) for namespace, each in self._spaces.items() if each.unsettled]:
            await asyncio.sleep(POLL_S)
            for namespace, hashes in work:
                for batch in _batches(hashes, STEP_BLOCKS):
                    began = time.monotonic()
                    self._settle(namespace, batch)
                    self._start_fetch(namespace, batch)
                    await asyncio.sleep(9 * (time.monotonic() - began))

    def _start_fetch(self, namespace: int, hashes: Iterable[bytes] | None = None) -> None:
        """Fetch the awaited blocks (among ``hashes``, if given) that have a source, unless a fetch is running."""
        blocks = self._spaces.get(namespace)
        if blocks is None or self._stopped or namespace in self._fetching or not self._store.block_bytes(namespace):
            return
        candidates = blocks.awaited.values() if hashes is None else hashes
        awaited = [block for block in candidates if blocks.places.get(block) is Place.AWAITED]
        if found := list(compress(awaited, self._tiers.holders.fetchable(namespace, awaited))):
            self._fetching[namespace] = task = asyncio.get_running_loop().create_task(self._fetch(namespace, found))
            task.add_done_callback(lambda _: self._fetching.pop(namespace))

    async def _fetch(self, namespace: int, hashes: Sequence[bytes]) -> None:
        rest = iter(hashes)
        while (blocks := self._spaces.get(namespace)) is not None:
            count = min(self._memory_room(blocks.layout), STEP_BLOCKS)
            batch = list(islice((block for block in rest if blocks.places.get(block) is Place.AWAITED), count))
            if not batch:
                return
            try:
                admitted = self._admission.admit(blocks.layout, batch, Arrival.RETENTION)
            except P2PKVError:  # a drain has begun, for example; the blocks stay awaited, and then count as missed
                return
            await self._intake.pull(admitted, FETCH_S)
            self._settle(namespace, batch)


def _batches(hashes: Sequence[bytes], size: int) -> Iterable[Sequence[bytes]]:
    return (hashes[first : first + size] for first in range(0, len(hashes), size))
