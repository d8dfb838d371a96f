"""This node's own blocks: the store, and what the cell hears of it.

What changes the store is followed by :meth:`OwnBlocks.publish`, so that the ownership log and our own slot of the index
say what is here.
"""

from __future__ import annotations

import contextlib
import time
from array import array
from collections.abc import Callable, Iterable, Sequence
from itertools import compress
from typing import TYPE_CHECKING, Final, Protocol

from p2pkv._native import PageTable
from p2pkv.agent.demotion import Demotion, LatelyGone, next_to_go
from p2pkv.agent.layouts import Layouts
from p2pkv.agent.quotas import Quotas
from p2pkv.errors import Busy, P2PKVError
from p2pkv.index.hashing import hbm_keys, pack_keys, unpack_keys
from p2pkv.index.ownership import OwnershipLog
from p2pkv.index.prefix import PrefixIndex
from p2pkv.store.arena import Arena
from p2pkv.store.base import Reservation
from p2pkv.store.dram import DramStore
from p2pkv.transport.base import Held, HeldBlock
from p2pkv.types import Status, Tier

if TYPE_CHECKING:
    from p2pkv.agent.disk_tier import DiskTier
    from p2pkv.agent.shared_tier import SharedTier

OnTold = Callable[[Sequence[int], Sequence[tuple[Sequence[int], Sequence[int]]]], None]
"""Gets index keys of which our own slot of the index says something else now; and those that are new in a tier, with
the namespace of each."""

SELF_SLOT: Final = 0
"""The index's slot of this node's own blocks."""

_NOT: Final = bytes([1]) + bytes(255)


class TierBelow(Protocol):
    """A tier that blocks go to when they have to leave memory, as far as the cell hears of it."""

    @property
    def tier(self) -> Tier: ...
    @property
    def demotion(self) -> Demotion: ...

    def has(self, keys: bytes) -> Sequence[int]:
        """For each packed index key whether it is there."""
        ...

    def take_changes(self) -> tuple[Sequence[int], Sequence[int], Sequence[int]]:
        """Index keys that are not there any more, and that are new there, since the last call; the namespaces of
        these, where blocks of that tier are this node's."""
        ...


class OwnBlocks:
    """What transports serve peers from (``BlockSource``), and what a fetch lands in (``Landing``).

    Args:
        on_layouts: called when the set of layouts in use has changed.
    """

    def __init__(
        self,
        store: DramStore,
        arena: Arena,
        index: PrefixIndex,
        ownership: OwnershipLog,
        on_layouts: Callable[[], None] = lambda: None,
        quotas: Quotas | None = None,
    ) -> None:
        self.store = store
        self._quotas = quotas
        self.arena = arena
        self.layouts = Layouts(store, on_layouts, self.publish)
        self.disk: DiskTier | None = None
        self.shared: SharedTier | None = None
        self.lately_gone = LatelyGone()
        self.on_came: Callable[[Sequence[int]], None] = lambda keys: None
        self.on_told: OnTold | None = None
        self._told: list[int] = []
        self.pages = PageTable()
        """The blocks in engines' shared pages. Only the fastest tier that has a block is announced."""
        self._index = index
        self._ownership = ownership

    # --- for peers

    def pin(self, namespace: int, hashes: Sequence[bytes], ttl_s: float, holder: int) -> Held:
        """Hold blocks for a peer; see :class:`p2pkv.transport.base.BlockSource`."""
        pinned = self.store.pin(namespace, hashes, ttl_s, time.monotonic(), holder)
        if pinned.considered < len(hashes) and not pinned.lease_id:
            raise Busy("this peer holds as much as it may", node=f"{holder:016x}")
        blocks = [None if b is None else HeldBlock(b.offset, b.length, b.generation, b.checksum) for b in pinned.blocks]
        return Held(pinned.lease_id, pinned.ttl_s, blocks, pinned.considered)

    def release(self, lease: int, holder: int) -> bool:
        """End a lease; True when it was in force all along. Nobody can end another's."""
        return self.store.release(lease, time.monotonic(), holder)

    # --- for who brings blocks

    def block_bytes(self, namespace: int) -> int:
        """Of each of a namespace's blocks; 0: the namespace is not known here."""
        return self.store.block_bytes(namespace)

    def reserve(self, namespace: int, key: bytes) -> Reservation | Status:
        """A slot for a block that is about to be written."""
        return self.store.reserve(namespace, key, time.monotonic())

    def reserve_all(self, namespace: int, keys: Sequence[bytes]) -> tuple[list[Reservation], bytes]:
        """:meth:`reserve` for each of these: the slots, and a status per key, OK where there is one."""
        return self.store.reserve_all(namespace, keys, time.monotonic())

    def stored(self, namespace: int, keys: Sequence[bytes]) -> None:
        """An engine's blocks are committed."""
        self.publish()
        for each in self._below:
            each.demotion.stored(namespace, keys)

    def abort(self, slot: Reservation) -> None:
        """A block did not come."""
        self.store.abort(slot)

    def quarantine(self, slot: Reservation, token: tuple[str, int]) -> None:
        """A block did not come, but its bytes still may."""
        self.store.quarantine(slot, token)

    def clear_quarantine(self, token: tuple[str, int]) -> None:
        """Nothing can land any more in what was quarantined under this token."""
        self.store.clear_quarantine(token)

    # --- ownership

    def take_up_disk(self) -> None:
        """What an earlier life has left on the disk is ours again, before an engine has asked for any of it."""
        assert self.disk is not None
        for layout in self.disk.store.layouts():
            with contextlib.suppress(P2PKVError):  # a cache has one layout at a time; an engine says which
                self.layouts.adopt(layout)
        self.publish()

    def publish(self) -> None:
        """Pass what the store did to the ownership log and to our own slot of the index."""
        if self._quotas:
            for namespace, keys in self._quotas.excess(self.store).items():
                for key in keys:
                    self.store.delete(namespace, key)
        changes = self.store.take_changes()
        named: list[tuple[Sequence[int], Sequence[int]]] = (
            [] if changes is None else [(changes.dram, changes.namespaces)]
        )
        below = self._below
        if changes is not None:
            self._advertise_next_tier(changes.gone, below)
            self._advertise(changes.dram, Tier.DRAM)
            self.on_came(changes.dram)
        for n, each in enumerate(below, 1):
            gone, came, namespaces = each.take_changes()
            self._advertise_next_tier([key for key, now in self._tiers(gone) if now == each.tier], below[n:])
            self._advertise([key for key, now in self._tiers(came) if now == Tier.GONE or now > each.tier], each.tier)
            if namespaces:
                named.append((came, namespaces))
        if self._told:
            assert self.on_told is not None
            self.on_told(self._told, named)
            self._told = []
        if below:
            blocks = next_to_go(self.store)
            for each in below:
                each.demotion.offer(blocks)

    @property
    def hbm_blocks(self) -> int:
        """The number of distinct blocks in engines' shared pages."""
        return len(self.pages)

    def on_pages_changed(self, namespace: int, came: bytes, gone: bytes, gone_hashes: Sequence[bytes]) -> None:
        """Announce the packed index keys that entered :attr:`pages`, and the next tier of those that left it."""
        self._announce(array("Q", came), Tier.HBM)
        if left := array("Q", gone):
            in_arena = self.store.present(namespace, gone_hashes)
            self._announce(array("Q", compress(left, in_arena)), Tier.DRAM)
            if 0 in in_arena:
                self._advertise_next_tier(array("Q", compress(left, in_arena.translate(_NOT))), self._below)
        if self.on_told is not None:
            self.on_told(self._told, [(left, [namespace] * len(left))])
            self._told = []

    def in_hbm(self, gone: Sequence[int], came: Sequence[int]) -> None:
        """By their KV events, engines here have these index keys no more, or now. Nobody can pull them."""
        for keys, tier in ((gone, Tier.GONE), (came, Tier.HBM)):
            if keys:
                packed = hbm_keys(pack_keys(keys))
                self._ownership.record(unpack_keys(packed), tier, time.monotonic())
                self._index.apply(SELF_SLOT, packed, tier)

    @property
    def _below(self) -> list[TierBelow]:
        """The tiers below memory, the next one first."""
        return [each for each in (self.disk, self.shared) if each is not None]

    def _advertise_next_tier(self, keys: Sequence[int], below: Sequence[TierBelow]) -> None:
        """These have left a tier: tell of the next one that has them."""
        for each in below:
            if not keys:
                return
            there = each.has(pack_keys(keys))
            self._advertise([key for key, is_there in zip(keys, there, strict=True) if is_there], each.tier)
            keys = [key for key, is_there in zip(keys, there, strict=True) if not is_there]
        if below and keys:
            self.lately_gone.add(pack_keys(keys))
        self._advertise(keys, Tier.GONE)

    def _advertise(self, keys: Sequence[int], tier: Tier) -> None:
        """Announce that these blocks are in ``tier``, except for those that an engine's page holds."""
        if keys:
            self._announce(array("Q", self.pages.without(pack_keys(keys))) if self.pages else keys, tier)

    def _announce(self, keys: Sequence[int], tier: Tier) -> None:
        if keys:
            self._ownership.record(keys, tier, time.monotonic())
            self._index.apply(SELF_SLOT, pack_keys(keys), tier)
            if self.on_told is not None:
                self._told.extend(keys)

    def _tiers(self, keys: Sequence[int]) -> Iterable[tuple[int, int]]:
        """Each key with the tier that our slot of the index says."""
        return zip(keys, self._index.tiers(SELF_SLOT, pack_keys(keys)) if keys else b"", strict=True)

    def tick(self) -> None:
        """Once a second or so: end leases that are over, publish what that freed."""
        self.store.expire(time.monotonic())
        if self.disk is not None:
            self.disk.tick()
        if self.shared is not None:
            self.shared.tick()
        self.publish()
