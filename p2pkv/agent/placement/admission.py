"""Decides which blocks this node accepts in the background.

The pool, retention, drains, replication, warm-up and routers' prefetches all go through :class:`Admission`. Each
supplies only its :class:`Room`. Engines' own reads do not: they name a cache that the engine was allowed to open.
"""

from __future__ import annotations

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


FREE: Final = Room()
"""Evict nothing, because a block that has been used is worth more than a speculatively fetched one."""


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
        self.capacity_bytes = store.stats().capacity_bytes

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

    def admit(self, layout: Layout, hashes: Sequence[bytes], room: Room) -> Admitted:
        """Promise room to the missing blocks, from the first on. The caller must then call :meth:`finish`.

        Raises:
            P2PKVError: see :meth:`accept`.
        """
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
        left = min(
            0 if self._closed or not self._layouts.serves(layout.tenant) else math.inf,
            math.inf if admitted.room.arena_bytes else self._free_bytes(),
            math.inf if admitted.room.quota_share else self.free_quota(layout.tenant),
        )
        end = first + _fitting(layout, len(admitted.hashes) - first, left)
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
