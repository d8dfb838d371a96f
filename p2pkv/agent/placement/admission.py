"""Decides which blocks this node accepts in the background.

The pool, retention, drains, replication, warm-up and routers' prefetches all go through :class:`Admission`. The
reason decides how much they may evict. Engines' own reads name a cache that the engine was allowed to open.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol

from p2pkv.agent.state import NodeState
from p2pkv.errors import Busy
from p2pkv.ranges import Ranges
from p2pkv.store.base import slot_bytes_for
from p2pkv.store.dram import DramStore
from p2pkv.store.quotas import Quotas, used_by_tenant
from p2pkv.types import DEFAULT_TENANT, Layout

FREE_RESERVE_SHARE: Final = 0.02
"""Fraction of the arena that does not count as free, so that engines can store while a batch is in flight."""
PROMPT_SHARE_MAX: Final = 1 / 2
"""Fraction of a used-up quota that one prompt of a peer may take, in place of the same tenant's older blocks."""
ROUTER_PREFETCH_SHARE: Final = 0.25
"""Largest fraction of the arena, and of a used-up quota, that one prefetch request of a router may fill."""
RETAINED_QUOTA_SHARE: Final = 0.5
"""Maximum fraction of a tenant's ``store.quotas`` or ``disk.quotas`` that it may retain."""
LEAVING_SHARE: Final = 0.25
"""Fraction of the arena that draining peers may fill together if that requires evictions. With a much larger share, the
later blocks of a hand-over would evict its earlier ones.
"""
HAND_OVER_S: Final = 60.0
"""Time in seconds after a draining peer's last accepted request for which its blocks count against that fraction."""


class LayoutTable(Protocol):
    """The layouts that a node stores."""

    def serves(self, tenant: str) -> bool:
        """Return whether the node stores blocks of a tenant."""
        ...

    def adopt(self, layout: Layout) -> int:
        """Register a peer's layout, and return its namespace."""
        ...


class Room(NamedTuple):
    """How much a mover may evict. It may always use the free part of the arena and of the tenant's quota."""

    arena_bytes: float = 0
    """Bytes that are admitted even if the arena is full."""
    quota_share: float = 0
    """Fraction of the tenant's quota that the blocks may take even if the quota is used up. Only moves that serve the
    tenant's own requests, or that replace its less valuable blocks, set it.
    """


class Arrival(enum.Enum):
    """Why blocks arrive that no engine is waiting for. A peer's drain has :meth:`Admission.admit_hand_over`."""

    SPECULATIVE = enum.auto()  # replication and warm-up
    PREFETCH = enum.auto()  # of a request that waits in a router
    POOL = enum.auto()
    RETENTION = enum.auto()


@dataclass(eq=False, slots=True)
class Admitted:
    """The decision on offered blocks. Their room stays promised until :meth:`Admission.finish`."""

    layout: Layout
    namespace: int
    room: Room
    present: int
    """The number of offered blocks that were already in the arena."""
    hashes: list[bytes]
    """The leading missing blocks that fit. The pull moves them to ``refused`` if their room is taken meanwhile."""
    refused: list[bytes]
    started: int = 0
    in_flight: list[bytes] = field(default_factory=list)


class Admission:
    """Promises room to blocks that no engine is waiting for."""

    def __init__(self, *, state: NodeState, store: DramStore, layouts: LayoutTable, quotas: Quotas) -> None:
        self._state = state
        self._store = store
        self._layouts = layouts
        self._quotas = quotas
        self._promised: set[Admitted] = set()
        self._handed_over: dict[int, tuple[int, float]] = {}  # by draining peer: accepted bytes, and their expiry
        self.capacity_bytes = store.stats().capacity_bytes
        self._prefetch_bytes_max = int(ROUTER_PREFETCH_SHARE * self.capacity_bytes)
        self._rooms = {
            # A block that has been used is worth more than a speculatively fetched one.
            Arrival.SPECULATIVE: Room(),
            Arrival.PREFETCH: Room(self._prefetch_bytes_max, ROUTER_PREFETCH_SHARE),
            # The eviction policy has already made room for the blocks that it tracks.
            Arrival.POOL: Room(math.inf, PROMPT_SHARE_MAX),
            # Retention keeps its own fetches within ``retention.share``.
            Arrival.RETENTION: Room(math.inf, RETAINED_QUOTA_SHARE),
        }

    @property
    def _closed(self) -> bool:
        return self._state.draining or self._state.stopping

    def check_open(self) -> None:
        """Raise Busy if this node is draining or stopping."""
        if self._closed:
            raise Busy("this node is being drained", hint="Run p2pkv drain --undo to end a drain.")

    def check(self, layout: Layout) -> None:
        """Raise Busy if this node takes no blocks of a layout, however much room it has. Change nothing."""
        self.check_open()
        if not self._layouts.serves(layout.tenant):
            raise Busy(
                f"this node does not serve tenant {layout.tenant or DEFAULT_TENANT!r}",
                hint="Start an engine of the tenant on the node, or add the tenant to its engine.tenants.",
            )

    def accept(self, layout: Layout) -> int:
        """Register a layout that passes :meth:`check`, and return its namespace.

        Raises:
            Busy, InvalidArgument, OutOfSpace: this node takes no blocks of the layout.
        """
        self.check(layout)
        return self._layouts.adopt(layout)

    def quota_bytes(self, tenant: str) -> float:
        """Return a tenant's quota in the arena, which is infinite if it has none."""
        limit = self._quotas.limit(tenant)
        return math.inf if limit is None else limit

    def within_quota(self, layout: Layout, blocks: int) -> bool:
        """Return whether this many more blocks fit in the part of their tenant's quota that is free and unpromised."""
        left = self.free_quota(layout.tenant) - self._promised_bytes(layout.tenant)
        return blocks <= _fitting(layout, blocks, left)

    def prefetch_blocks_max(self, layout: Layout) -> int:
        """Return the number of blocks after which a router's prefetch is cut, to limit evictions."""
        return self._prefetch_bytes_max // slot_bytes_for(layout.block_bytes)

    def admit(self, layout: Layout, hashes: Sequence[bytes], arrival: Arrival) -> Admitted:
        """Promise room to the missing blocks, from the first on. The caller must then call :meth:`finish`.

        Raises:
            P2PKVError: see :meth:`accept`.
        """
        return self._promise(layout, hashes, self._rooms[arrival])

    def admit_hand_over(self, node: int, layout: Layout, hashes: Sequence[bytes], now: float) -> Admitted:
        """Do the same for a draining peer's blocks. They may evict others, up to a limit that all such peers share."""
        self._handed_over = {peer: (size, until) for peer, (size, until) in self._handed_over.items() if until > now}
        limit_bytes = int(LEAVING_SHARE * self.capacity_bytes) if self._store.evicts else 0
        taken_bytes = sum(size for size, _ in self._handed_over.values())
        admitted = self._promise(layout, hashes, Room(arena_bytes=max(0, limit_bytes - taken_bytes)))
        self._charge(node, layout, len(admitted.hashes), now)
        return admitted

    def refund_hand_over(self, node: int, layout: Layout, blocks: int, now: float) -> None:
        """Stop counting admitted blocks against that limit, because they have not arrived."""
        self._charge(node, layout, -blocks, now)

    def _charge(self, node: int, layout: Layout, blocks: int, now: float) -> None:
        if blocks:
            taken_bytes, _ = self._handed_over.get(node, (0, 0.0))
            taken_bytes += blocks * slot_bytes_for(layout.block_bytes)
            self._handed_over[node] = max(0, taken_bytes), now + HAND_OVER_S

    def _promise(self, layout: Layout, hashes: Sequence[bytes], room: Room) -> Admitted:
        namespace, tenant = self.accept(layout), layout.tenant
        here = self._store.present(namespace, hashes)
        missing, present = list(Ranges.where(here, 0).pick(hashes)), here.count(1)
        in_arena = max(self._free_bytes() - self._promised_bytes(), room.arena_bytes)
        in_quota = self.free_quota(tenant)
        if room.quota_share:
            share = room.quota_share * self.quota_bytes(tenant) - present * slot_bytes_for(layout.block_bytes)
            in_quota = max(in_quota, share)
        count = _fitting(layout, len(missing), min(in_arena, in_quota - self._promised_bytes(tenant)))
        admitted = Admitted(layout, namespace, room, present, missing[:count], missing[count:])
        if count:
            self._promised.add(admitted)
        return admitted

    def start_batch(self, admitted: Admitted, batch_bytes: int) -> list[bytes]:
        """Return the next batch, after repeating the checks: engines may have taken the room, or a drain begun."""
        layout = admitted.layout
        first = admitted.started
        room_bytes = math.inf
        if not admitted.room.arena_bytes:
            room_bytes = self._free_bytes()
        if not admitted.room.quota_share:
            room_bytes = min(room_bytes, self.free_quota(layout.tenant))
        if self._closed or not self._layouts.serves(layout.tenant):
            room_bytes = 0
        end = first + _fitting(layout, len(admitted.hashes) - first, room_bytes)
        admitted.refused[:0] = admitted.hashes[end:]
        del admitted.hashes[end:]
        step = max(1, batch_bytes // layout.block_bytes)
        admitted.in_flight = admitted.hashes[first : first + step]
        admitted.started += len(admitted.in_flight)
        return admitted.in_flight

    def finish(self, admitted: Admitted) -> None:
        """Take back the room that is still promised."""
        self._promised.discard(admitted)

    def _free_bytes(self) -> int:
        return self._store.stats().free_bytes - int(FREE_RESERVE_SHARE * self.capacity_bytes)

    def free_quota(self, tenant: str) -> float:
        """Return the bytes that a tenant may still store before its quota evicts."""
        limit = self._quotas.limit(tenant)
        return math.inf if limit is None else limit - used_by_tenant(self._store).get(tenant, 0)

    def _promised_bytes(self, tenant: str | None = None) -> int:
        """Return the size of the admitted blocks that have not arrived yet, of one tenant or of all."""
        return sum(
            (len(each.hashes) - each.started + self._store.present(each.namespace, each.in_flight).count(0))
            * slot_bytes_for(each.layout.block_bytes)
            for each in self._promised
            if tenant in (None, each.layout.tenant)
        )


def _fitting(layout: Layout, blocks: int, room_bytes: float) -> int:
    return int(min(blocks, max(0, room_bytes) / slot_bytes_for(layout.block_bytes)))
