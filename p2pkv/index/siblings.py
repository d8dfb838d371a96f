"""Finds the namespaces that hold parts of the same prompts: one engine's ranks and KV groups. Performs no I/O.

Engines name a block after the prefix that ends with it. Siblings therefore use the same hash wherever their blocks end
at the same token, whatever their block sizes.
"""

from __future__ import annotations

import functools
import operator
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from p2pkv.index.adapter_keys import is_adapter_version
from p2pkv.index.key_recipe import is_recipe
from p2pkv.types import Layout, namespace_of


class Lane(NamedTuple):
    """The siblings with the same number of tokens per block, which share all hashes.

    Attributes:
        block_bytes: the total size of one block of each.
        salt: stands for all of them where an index key needs a namespace.
    """

    namespaces: tuple[int, ...]
    block_tokens: int
    block_bytes: int
    salt: int


class Siblings(NamedTuple):
    """The namespaces of one engine.

    Attributes:
        leads: those in which lookups name whole prompts, each with its lane. Windowed groups name only some blocks.
    """

    lanes: tuple[Lane, ...]
    leads: Mapping[int, Lane]

    def lane_of(self, namespace: int) -> Lane:
        """Return the lane of one of the siblings."""
        return next(lane for lane in self.lanes if namespace in lane.namespaces)


def siblings_of(namespace: int, layouts: Iterable[Layout]) -> Siblings:
    """Return a namespace and its siblings among ``layouts``. A namespace without a layout has none."""
    siblings = _by_namespace(tuple(layouts)).get(namespace)
    if siblings is not None:
        return siblings
    lane = Lane((namespace,), block_tokens=1, block_bytes=1, salt=namespace)
    return Siblings((lane,), {namespace: lane})


@functools.lru_cache(maxsize=16)
def _by_namespace(layouts: tuple[Layout, ...]) -> dict[int, Siblings]:
    engines = defaultdict[tuple[str, ...], list[Layout]](list)
    for layout in sorted(layouts, key=lambda layout: (layout.rank, layout.group)):
        if not is_recipe(layout) and not is_adapter_version(layout):
            engines[_engine_of(layout)].append(layout)
    found: dict[int, Siblings] = {}
    for members in engines.values():
        has_parts = len({(layout.rank, layout.group) for layout in members}) > 1
        for engine in [members] if has_parts else [[layout] for layout in members]:
            found |= dict.fromkeys(map(namespace_of, engine), _assemble(engine))
    return found


def _engine_of(layout: Layout) -> tuple[str, ...]:
    """Return the fields that every connector keeps equal across its ranks and groups.

    SGLang's pools differ in ``world``, ``kv_dtype`` and all but the last item of ``engine_format``. If two engines
    agree in these fields, a prompt that both have stored merely moves for both.
    """
    owner = (layout.tenant, layout.model, layout.revision, layout.lora, layout.cache_salt)
    return (*owner, layout.engine, layout.engine_format.rpartition("/")[2], layout.hash_algo, layout.hash_seed)


def _assemble(layouts: Sequence[Layout]) -> Siblings:
    lanes: dict[int, Lane] = {}
    for block_tokens in dict.fromkeys(layout.block_tokens for layout in layouts):
        members = [layout for layout in layouts if layout.block_tokens == block_tokens]
        namespaces = tuple(map(namespace_of, members))
        block_bytes = sum(layout.block_bytes for layout in members)
        lanes[block_tokens] = Lane(namespaces, block_tokens, block_bytes, functools.reduce(operator.xor, namespaces))
    leads = [layout for layout in layouts if not layout.window_tokens] or layouts
    return Siblings(tuple(lanes.values()), {namespace_of(layout): lanes[layout.block_tokens] for layout in leads})
