"""Relates the layouts of one engine's KV cache groups and shards to each other. This module performs no I/O."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import NamedTuple

from p2pkv.types import GROUPS_ITEM, LAYOUT_TEXT_MAX, Layout


class PoolGroups(NamedTuple):
    """Which of an engine's layouts one shard uses.

    Attributes:
        loaded: the ``group`` and ``rank`` of the layout for each entry of its workers' ``WorkerPages.groups``.
        stored_rank: the ``rank`` of those that it publishes and saves, if any. Other shards store the rest.
    """

    loaded: Sequence[tuple[int, int]]
    stored_rank: int | None

    @classmethod
    def of_first(cls, layouts: Sequence[Layout]) -> PoolGroups:
        """Describe a shard that uses only the layouts with the first one's rank."""
        rank = layouts[0].rank
        return cls([(each.group, rank) for each in layouts if each.rank == rank], rank)

    def select(self, layouts: Sequence[Layout]) -> list[Layout]:
        """Return the layouts that the shard loads, in the order of ``loaded``."""
        by_place = {(each.group, each.rank): each for each in layouts}
        return [by_place[place] for place in self.loaded]

    def stored_elsewhere(self, layouts: Sequence[Layout]) -> list[Layout]:
        """Return the layouts that the shard loads, but does not store."""
        return [each for each in self.select(layouts) if each.rank != self.stored_rank]


def as_one_cache(layouts: Sequence[Layout]) -> list[Layout]:
    """Add a digest of all block formats to each layout's ``engine_format``. A single layout is returned unchanged.

    Two engines may agree in one group and differ in another, as a hybrid model does at two tensor-parallel sizes. They
    cannot use each other's prefixes, and without the digest, agents and routers could not tell whose groups are whose.
    """
    if len(layouts) < 2:
        return list(layouts)
    # The digest covers engine_format too, so the end of that may be cut to make room.
    described = repr([each.replace(revision="") for each in layouts])
    item = f"/{GROUPS_ITEM}={hashlib.blake2b(described.encode(), digest_size=8).hexdigest()}"
    return [each.replace(engine_format=each.engine_format[: LAYOUT_TEXT_MAX - len(item)] + item) for each in layouts]
