"""Orders the blocks that peers have listed for a warm-up, so that it leaves usable prefixes wherever it ends."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from p2pkv.index.prompt_walk import Part, side_by_side
from p2pkv.index.siblings import siblings_of
from p2pkv.types import Layout, namespace_of
from p2pkv.wire.peer import HOT_MAX

STRIPES_MIN: Final = 16
"""Number of stripes into which the budget is divided at least. The last one may be incomplete, and then is useless."""


def plan_warm_up(listed: Mapping[Layout, Sequence[bytes]], budget_bytes: int) -> list[tuple[Layout, list[bytes]]]:
    """Return the blocks that fit in a budget. Models take turns, each with its ranks and KV groups interleaved."""
    layouts = {namespace_of(layout): layout for layout, hashes in listed.items() if hashes}
    turns = deque[Iterator[list[Part]]]()
    for namespace in layouts:
        siblings = siblings_of(namespace, layouts.values())
        if namespace == next(iter(siblings.leads)):
            others = [other for lane in siblings.lanes for other in lane.namespaces if other != namespace]
            parts = [Part(member, listed[layouts[member]]) for member in (namespace, *others)]
            bytes_max = budget_bytes / STRIPES_MIN if len(layouts) > 1 else budget_bytes
            turns.append(side_by_side(siblings, parts).stripes(HOT_MAX * len(parts), bytes_max))
    pages = []
    while turns:
        stripes = turns.popleft()
        stripe = next(stripes, [])
        continues = bool(stripe)
        for namespace, hashes in stripe:
            layout = layouts[namespace]
            page = list(hashes[: budget_bytes // layout.block_bytes])
            pages.append((layout, page))
            budget_bytes -= len(page) * layout.block_bytes
            continues &= len(page) == len(hashes)
        if continues:
            turns.append(stripes)
    return pages
