"""Detects engines that cache the same model with different KV cache layouts. This module performs no I/O.

Two engines share KV blocks only if their layouts are equal. If any layout field differs, both engines work normally,
but neither gets cache hits on the other's blocks. A mismatch causes no error, so it can be found only by comparing the
layouts.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from p2pkv.index.adapter_keys import is_adapter_version
from p2pkv.index.key_recipe import decode_recipe, is_recipe
from p2pkv.types import GROUPS_ITEM, PRIVATE_PREFIX, UPDATED_PREFIX, Layout

INTENTIONAL_FIELDS: Final = ("model", "tenant", "lora", "cache_salt", "rank", "group")
"""KV cache layout fields that are meant to keep caches separate, such as the model and the tenant. A difference in
these fields is not reported as a layout mismatch.
"""
ADVICE: Final = {
    "hash_seed": "Start every engine with the same PYTHONHASHSEED (for example, 0).",
    "hash_algo": "Start every engine with the same --prefix-caching-hash-algo.",
    "engine": "Use the same engine and connector for all replicas.",
    "revision": "The model weights differ. Serve the same files, or set the same revision in the connector's options.",
    "kv_dtype": "Start every engine with the same --dtype and --kv-cache-dtype.",
    "block_tokens": "Start every engine with the same --block-size and the same chunk size.",
    "hash_block_tokens": "Start every engine with the same --block-size.",
    "world": "Start every engine with the same tensor and pipeline parallel sizes.",
    "engine_format": "Start every engine with the same version, settings and model files.",
}
"""Maps a KV cache layout field to advice for the operator on fixing a mismatch in that field. If several fields differ,
the advice that is listed first is used.
"""
DEFAULT_ADVICE: Final = "Start both engines with the same settings (docs/sharing.md)."
TEXT_MAX: Final = 160
NOTHING: Final = "nothing"
ITEM_LISTS: Final = ("engine_format", "order")
"""The layout fields that are lists of items, separated by slashes. Most items have the form ``name=value``."""
GPU_ITEM: Final = "engine_format.gpu"
GROUPS_DIGEST: Final = f"engine_format.{GROUPS_ITEM}"
_DERIVED: Final = ("block_bytes", "order")  # mostly consequences of another difference
_SUMMARIES: Final = (GROUPS_DIGEST, "engine_format.all")  # digests that change with every other item


class Mismatch(NamedTuple):
    """Two groups of nodes whose engines cache the same model with different KV cache layouts. They may overlap.

    Each item of ``fields`` is a tuple of a name, its value on ``nodes``, and its value on ``others``. The name is that
    of a layout field, or ``field.item`` for an item of a list.
    """

    model: str
    fields: tuple[tuple[str, str, str], ...]
    nodes: tuple[str, ...]
    others: tuple[str, ...]

    @property
    def field_names(self) -> set[str]:
        """The names of the layout fields that differ."""
        return {name.partition(".")[0] for name, _, _ in self.fields}

    @property
    def isolates(self) -> bool:
        """Whether one of ``others`` has no engine with the layout of ``nodes``."""
        return not set(self.others).issubset(self.nodes)

    @property
    def gpus_differ(self) -> bool:
        """Whether the engines run on different GPU architectures, which no setting changes."""
        return any(name == GPU_ITEM and NOTHING not in values for name, *values in self.fields)

    @property
    def is_weight_update(self) -> bool:
        """Whether the engines differ only in weights that were updated in place, as during each training step."""
        return self.field_names == {"revision"} and self._has_updated_weights

    @property
    def _has_updated_weights(self) -> bool:
        revisions = [value for name, *both in self.fields if name == "revision" for value in both]
        return any(revision.startswith(UPDATED_PREFIX) for revision in revisions)

    @property
    def advice(self) -> str:
        """Advice for the operator on fixing this KV cache layout mismatch, so that the two groups of nodes can share KV
        blocks.
        """
        if self.gpus_differ:
            return "Engines share only with those on the same GPU architecture (docs/sharing.md)."
        if self._has_updated_weights:
            return "Engines that were updated in place share only with others that got the same update."
        return next((advice for name, advice in ADVICE.items() if name in self.field_names), DEFAULT_ADVICE)


def mismatches(layouts: Mapping[str, Sequence[Layout]]) -> list[Mismatch]:
    """Compare each layout of a model with the layout that the most nodes have, for each rank and KV cache group.

    Args:
        layouts: each node's layouts, by node name.
    """
    nodes_by_layouts: dict[tuple[Layout, ...], list[str]] = {}  # in a large cell, most nodes have identical layouts
    for node, node_layouts in layouts.items():
        nodes_by_layouts.setdefault(tuple(node_layouts), []).append(node)
    caches: dict[tuple[object, ...], dict[Layout, set[str]]] = {}
    for each, names in nodes_by_layouts.items():
        for layout in each:
            if is_adapter_version(layout):
                continue  # versions differ during every update of an adapter, and all other blocks are still shared
            if layout.revision.startswith(PRIVATE_PREFIX):
                continue  # the engine itself reports why it does not share
            if is_recipe(layout) and decode_recipe(layout)[1].problem:
                continue  # the key recipe is incomplete, so the keys may still be equal
            cache = tuple(getattr(layout, name) for name in INTENTIONAL_FIELDS)
            caches.setdefault(cache, {}).setdefault(layout, set()).update(names)
    found: dict[Mismatch, None] = {}  # ranks and groups of one engine mostly differ in the same fields
    for nodes_of in caches.values():
        if len(nodes_of) < 2:
            continue
        names_of = {layout: _sorted_names(nodes) for layout, nodes in nodes_of.items()}
        # Ties are broken alike for all groups of an engine, and on all nodes.
        common, *others = sorted(
            names_of, key=lambda each: (-len(names_of[each]), names_of[each], each.engine_format, repr(each))
        )
        for other in others:
            mismatch = Mismatch(common.model, _differing(common, other), names_of[common], names_of[other])
            if mismatch.isolates or not _may_be_one_engine(common, other, mismatch.field_names):
                found[mismatch] = None
    return list(found)


def _may_be_one_engine(one: Layout, other: Layout, fields: set[str]) -> bool:
    """Return whether two layouts may be KV cache groups of LMCache's server, which does not number them."""
    lmcache = one.engine.startswith("lmcache/") and other.engine.startswith("lmcache/")
    return lmcache and fields <= {"engine", "kv_dtype", "block_bytes"}


def _differing(one: Layout, other: Layout) -> tuple[tuple[str, str, str], ...]:
    """Return (name, first value, second value) for each field or item in which two KV cache layouts differ."""
    found: list[tuple[str, str, str]] = []
    for name in one.__struct_fields__:
        ours, theirs = str(getattr(one, name)), str(getattr(other, name))
        if ours != theirs:
            items = list(_differing_items(name, ours, theirs)) if name in ITEM_LISTS else []
            found += items or [(name, ours, theirs)]
    found = [each for each in found if each[0] not in _SUMMARIES] or found
    found.sort(key=lambda each: each[0].partition(".")[0] in _DERIVED)  # reports show only the first few
    return tuple((name, ours[:TEXT_MAX] or NOTHING, theirs[:TEXT_MAX] or NOTHING) for name, ours, theirs in found)


def _differing_items(field: str, ours: str, theirs: str) -> Iterator[tuple[str, str, str]]:
    """Yield the items that differ between two lists. Those without a name are combined under the field's name."""
    our_items, their_items = ours.split("/"), theirs.split("/")
    values: dict[str, tuple[list[str], list[str]]] = {}
    for side, (items, others) in enumerate([(our_items, their_items), (their_items, our_items)]):
        for item in (each for each in items if each not in others):
            name, equals, value = item.partition("=")
            values.setdefault(f"{field}.{name}" if equals else field, ([], []))[side].append(value if equals else item)
    for name, (first, second) in values.items():
        yield name, "/".join(first), "/".join(second)


def _sorted_names(nodes: set[str]) -> tuple[str, ...]:
    return tuple(sorted(nodes))
