"""Marks the layouts of one engine's KV cache groups and shards as belonging together. This module performs no I/O."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

from p2pkv.types import GROUPS_ITEM, LAYOUT_TEXT_MAX, Layout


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
