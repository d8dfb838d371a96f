"""Detects nodes that cache the same model with different KV cache layouts. This module performs no I/O.

Two engines share KV blocks only if their layouts are equal. If any layout field differs, both engines work normally,
but neither gets cache hits on the other's blocks. A mismatch causes no error, so it can be found only by comparing the
layouts.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from p2pkv.index.adapter_keys import is_adapter_version
from p2pkv.index.key_recipe import decode_recipe, is_recipe
from p2pkv.types import Layout

INTENTIONAL_FIELDS: Final = ("model", "tenant", "lora", "cache_salt", "rank", "group")
"""KV cache layout fields that are meant to keep caches separate, such as the model and the tenant. A difference in
these fields is not reported as a layout mismatch.
"""
ADVICE: Final = {
    "hash_seed": "Start every engine with the same PYTHONHASHSEED (for example, 0).",
    "hash_algo": "Start every engine with the same --prefix-caching-hash-algo.",
    "revision": "The model weights differ. Serve the same files, or set the same revision in the connector's options.",
    "kv_dtype": "Start every engine with the same --kv-cache-dtype.",
    "block_tokens": "Start every engine with the same --block-size and the same chunk size.",
    "hash_block_tokens": "Start every engine with the same --block-size.",
    "world": "Start every engine with the same tensor and pipeline parallel sizes.",
    "engine_format": "Start every engine with the same vLLM version and settings.",
}
"""Maps a KV cache layout field to advice for the operator on fixing a mismatch in that field. If several fields differ,
the advice that is listed first is used.
"""
DEFAULT_ADVICE: Final = "Start both engines with the same settings (docs/sharing.md)."
TEXT_MAX: Final = 160


class Mismatch(NamedTuple):
    """Two groups of nodes that cache the same model with different KV cache layouts.

    Each item of ``fields`` is a tuple of a layout field's name, its value on ``nodes``, and its value on ``others``.
    """

    model: str
    fields: tuple[tuple[str, str, str], ...]
    nodes: tuple[str, ...]
    others: tuple[str, ...]

    @property
    def advice(self) -> str:
        """Advice for the operator on fixing this KV cache layout mismatch, so that the two groups of nodes can share KV
        blocks.
        """
        differing = {name for name, _, _ in self.fields}
        return next((advice for name, advice in ADVICE.items() if name in differing), DEFAULT_ADVICE)


def mismatches(layouts: Mapping[str, Sequence[Layout]]) -> list[Mismatch]:
    """Find the nodes whose KV cache layout for a model differs from the model's most common layout.

    A node that also has the most common layout is not reported.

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
            if is_recipe(layout) and decode_recipe(layout)[1].problem:
                continue  # the key recipe is incomplete, so the keys may still be equal
            cache = tuple(getattr(layout, name) for name in INTENTIONAL_FIELDS)
            caches.setdefault(cache, {}).setdefault(layout, set()).update(names)
    found: dict[Mismatch, None] = {}  # ranks and groups of one engine mostly differ in the same fields
    for nodes_of in caches.values():
        common = min(nodes_of, key=lambda layout: (-len(nodes_of[layout]), _sorted_names(nodes_of[layout])))
        for other, nodes in nodes_of.items():
            if isolated := nodes - nodes_of[common]:  # a node with both layouts shares with both groups
                fields = tuple(differing(common, other))
                found[Mismatch(common.model, fields, _sorted_names(nodes_of[common]), _sorted_names(isolated))] = None
    return list(found)


def differing(one: Layout, other: Layout) -> Iterable[tuple[str, str, str]]:
    """Yield (field name, first value, second value) for each field in which two KV cache layouts differ. Long string
    values are shortened to the parts that differ.
    """
    for name in one.__struct_fields__:
        ours, theirs = getattr(one, name), getattr(other, name)
        if ours == theirs or name in INTENTIONAL_FIELDS:
            continue
        if isinstance(ours, str) and len(ours) + len(theirs) > TEXT_MAX:
            our_parts, their_parts = (re.split(r"[/,;]\s*", text) for text in (ours, theirs))
            ours = "/".join(part for part in our_parts if part not in their_parts)
            theirs = "/".join(part for part in their_parts if part not in our_parts)
        yield name, str(ours)[:TEXT_MAX] or "nothing", str(theirs)[:TEXT_MAX] or "nothing"


def _sorted_names(nodes: set[str]) -> tuple[str, ...]:
    return tuple(sorted(nodes))
