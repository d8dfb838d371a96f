"""Decides which layouts are *retired*: those of weights that were updated in place, and that no engine has any more.

Weights from files are never retired, because a restarted engine has them again. This module performs no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Set
from typing import Final

from p2pkv.index.weights import Weights, can_retire
from p2pkv.types import Layout

ABSENCE_S: Final = 60.0
"""Time in seconds for which engines may be away, as during an agent's restart, before their weights count as gone."""
KEPT_LAYOUTS: Final = 32
"""Number of retired layouts that stay for a rollback. Each one slows down lookups, and enlarges the node's metadata."""
KEPT_LAYOUTS_MAX: Final = 256
"""The same limit for layouts that were in use within :data:`ABSENCE_S`. It leaves most of the store's table free."""


class RetiredWeights:
    """Follows how long each layout's weights have been out of use.

    Attributes:
        retired: the retired layouts, the most recently used first.
        surplus: those of them that must be deleted.
    """

    def __init__(self) -> None:
        self.retired: list[Layout] = []
        self.surplus: list[Layout] = []
        self._unused_since: dict[Layout, float] = {}

    def update(self, layouts: Iterable[Layout], in_use: Set[Weights], now: float) -> None:
        """Classify a node's layouts, given oldest first, by the weights of the cell's engines."""
        unused = [layout for layout in layouts if can_retire(layout) and Weights.of(layout) not in in_use]
        self._unused_since = {layout: self._unused_since.get(layout, now) for layout in unused}
        served_models = {(weights.tenant, weights.model) for weights in in_use}
        self.retired = []
        self.surplus = []
        for layout in sorted(unused, key=self._unused_since.__getitem__)[::-1]:
            is_replaced = (layout.tenant, layout.model) in served_models
            is_abandoned = now - self._unused_since[layout] >= ABSENCE_S
            if not is_replaced and not is_abandoned:
                continue
            self.retired.append(layout)
            if len(self.retired) > (KEPT_LAYOUTS if is_abandoned else KEPT_LAYOUTS_MAX):
                self.surplus.append(layout)
