"""An agent whose index lists given blocks."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from p2pkv.index.prefix import PrefixIndex
from p2pkv.types import Layout, NodeId

HOLDER = NodeId(7)


def agent_with(*layouts: Layout) -> Any:
    """Return a fake agent with the parts that queries need. Slot 1 of its index is HOLDER."""
    return SimpleNamespace(
        index=PrefixIndex(),
        node=1,
        store=SimpleNamespace(layouts=lambda: list(layouts)),
        network=SimpleNamespace(slot_node={0: NodeId(1), 1: HOLDER}.get, peers=tuple, changes=0),
    )
