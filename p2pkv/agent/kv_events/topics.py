"""Determines which KV cache each KV event topic and each subscribed engine refers to. This module performs no I/O.

KV events identify a block only by its hash, which covers neither the model weights nor the tenant. A topic must
therefore describe a single cache: the cache that this node's engines have open, or most recently had open.

If several open caches map to one topic, nothing is published on that topic. Otherwise, a router could send requests to
a node whose blocks were computed with different weights.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from p2pkv.query.kv_groups import common_fields, is_one_engine
from p2pkv.types import DIGEST_NAMESPACE_BIT, Layout

MODEL: Final = "{model}"
"""The placeholder in ``events.topic`` that is replaced by the model's name."""

Caches = Mapping[str, frozenset[Layout]]
"""Maps a model name or a KV event topic to the KV-cache layouts of the corresponding cache. An empty set means that the
name is ambiguous because several caches match it.
"""


def live(in_use: Iterable[Layout]) -> Caches:
    """Return the cache that engines currently have open for each model."""
    found: defaultdict[str, defaultdict[tuple[object, ...], set[Layout]]] = defaultdict(lambda: defaultdict(set))
    for layout in in_use:
        if layout.namespace & DIGEST_NAMESPACE_BIT and not layout.rank:
            found[layout.model][common_fields(layout)].add(layout)
    return {
        model: frozenset(first if not others and is_one_engine(first) else ())
        for model, caches in found.items()
        for first, *others in [caches.values()]
    }


def current(now: Caches, kept: Collection[Layout], before: Caches) -> Caches:
    """Select, for each model, the KV cache whose blocks are published as KV events.

    The cache that an engine currently has open is preferred. If no engine has one open, the previously selected cache
    is kept as long as this node holds its blocks. This avoids removing and republishing the blocks when an engine
    restarts.
    """
    return {model: layouts for model, layouts in before.items() if layouts.intersection(kept)} | dict(now)


def by_topic(caches: Caches, topic: str) -> Caches:
    """Map each KV event topic to the KV-cache layouts published under it. A topic that several models share is
    ambiguous, and maps to an empty set.
    """
    found: dict[str, frozenset[Layout]] = {}
    for model, layouts in caches.items():
        name = topic.replace(MODEL, model)
        found[name] = layouts if name not in found else frozenset()
    return found


def cache_of(caches: Caches, model: str) -> frozenset[Layout] | str:
    """Return the layouts of an engine's cache, or a string that explains why the cache cannot be determined.

    Args:
        model: the engine's model, or "" to match any model.
    """
    found = [layouts for name, layouts in caches.items() if model in ("", name)]
    if not found:
        return f"no engine on this node has a cache open for {model or 'any model'}"
    if len(found) > 1:
        return "this node serves several models, and events.subscribe does not name this engine's model"
    return found[0] or "engines on this node have several caches open for its model"


def indexed_layout(cache: frozenset[Layout]) -> Layout | None:
    """Return the KV-cache layout under which an engine's HBM blocks are indexed.

    Return None for a model with several KV cache groups or a sliding window, because its KV events do not show which
    blocks are usable.
    """
    layout, *others = cache
    return None if others or layout.window_tokens or layout.group else layout
