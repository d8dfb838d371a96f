"""The changes that the deletion log makes to a node, and the caches that each concerns. This module performs no I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import Final

import msgspec

from p2pkv.index.hashing import unpack_keys
from p2pkv.types import Layout, namespace_of
from p2pkv.wire.deletions import (
    DeleteBlocks,
    Deletion,
    Entry,
    EvictCaches,
    ReleaseLease,
    RetireOrigins,
    Scope,
    Stream,
    UploadsSwept,
    name_digest,
)
from p2pkv.wire.eviction import Selection
from p2pkv.wire.limits import KEYS_MAX

_STREAMS: Final = tuple(Stream)
_bodies: Final[msgspec.msgpack.Decoder[Deletion | RetireOrigins]] = msgspec.msgpack.Decoder(Deletion | RetireOrigins)


class Gap(Scope, frozen=True):
    """Entries that are no longer known. They may have deleted any block, or released any lease, within a scope."""

    @classmethod
    def within(cls, scope: Scope) -> Gap:
        """Return the gap that is limited to a scope."""
        return cls(scope.stream, scope.tenant, scope.model, scope.namespace)


Change = Deletion | Gap | RetireOrigins
Eviction = EvictCaches | Gap
"""A change that selects caches instead of naming block hashes."""


def stream_of(origin: int) -> Stream:
    """Return the stream that an origin writes to."""
    return _STREAMS[origin & 1]


def decode(entry: Entry) -> Deletion | RetireOrigins | None:
    """Return an entry's content, or None if this version cannot read it."""
    try:
        return _bodies.decode(entry.body)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None


def scopes_of(deletion: Deletion, layout: Layout | None = None) -> set[Scope]:
    """Return the scopes of a deletion. ``layout`` is that of a client's deletion, if it is known."""
    if isinstance(deletion, UploadsSwept):
        return set()
    if isinstance(deletion, ReleaseLease):
        return {Scope(Stream.LEASES, name_digest(deletion.owner))}
    if isinstance(deletion, DeleteBlocks):
        if layout is None:
            return {Scope(Stream.BLOCKS, namespace=deletion.namespace)}
        return {_model_scope(layout)}  # a model has a namespace for each rank, adapter and salt
    selection = deletion.selection
    if selection.prompt is not None:
        return {_model_scope(cache) for cache, _ in selection.prompt}
    tenant = None if selection.tenant is None else name_digest(selection.tenant)
    model = None if selection.model is None else name_digest(selection.model)
    return {Scope(Stream.BLOCKS, tenant, model, selection.namespace)}


def _model_scope(layout: Layout) -> Scope:
    return Scope(Stream.BLOCKS, name_digest(layout.tenant), name_digest(layout.model))


def ends_leases(change: Change) -> bool:
    """Return whether a change concerns leases instead of blocks."""
    if isinstance(change, Gap):
        return change.stream is Stream.LEASES
    return isinstance(change, ReleaseLease)


def evictions_in(changes: Iterable[Change]) -> list[Eviction]:
    """Return the evictions, and the gaps that concern blocks."""
    return [change for change in changes if isinstance(change, Eviction) and not ends_leases(change)]


def covering(evictions: Iterable[Eviction], layout: Layout) -> list[Eviction]:
    """Return the evictions that concern a cache."""
    return [eviction for eviction in evictions if eviction.covers(layout)]


def evicted_index_keys(evictions: Iterable[Eviction], layout: Layout) -> set[int] | None:
    """Return the index keys that are evicted from a cache, or None if all are. Each eviction must cover the cache."""
    keys = set[int]()
    for eviction in evictions:
        if isinstance(eviction, Gap):
            return None
        parts = [packed for cache, packed in eviction.selection.prompt or () if cache == layout]
        if not parts:
            return None
        keys.update(*map(unpack_keys, parts))
    return keys


def limited_to(changes: Iterable[Change], caches: Collection[Layout]) -> Iterator[Change]:
    """Yield the parts of changes that concern these caches, or their tenants' leases."""
    namespaces = set(map(namespace_of, caches))
    tenants = {name_digest(cache.tenant) for cache in caches}
    for change in changes:
        match change:
            case DeleteBlocks() if change.namespace in namespaces:
                yield change
            case ReleaseLease() if name_digest(change.owner) in tenants:
                yield change
            case Gap(stream=Stream.LEASES):
                yield from (Gap(Stream.LEASES, tenant) for tenant in tenants if change.tenant in (None, tenant))
            case Gap():
                for cache in filter(change.covers, caches):
                    yield Gap(Stream.BLOCKS, namespace=namespace_of(cache))
            case EvictCaches() if change.selection.prompt is None:
                for cache in filter(change.covers, caches):
                    yield EvictCaches(change.job, Selection(namespace=namespace_of(cache)))
            case EvictCaches() if any(map(change.covers, caches)):
                yield change


def deleted_keys(changes: Iterable[Change]) -> Iterator[tuple[int, list[bytes]]]:
    """Yield the namespace and the hashes of the blocks that clients have deleted, in as few batches as possible."""
    merged: dict[int, list[bytes]] = {}
    for change in changes:
        if isinstance(change, DeleteBlocks):
            merged.setdefault(change.namespace, []).extend(change.keys)
    for namespace, keys in merged.items():
        for start in range(0, len(keys), KEYS_MAX):
            yield namespace, keys[start : start + KEYS_MAX]
