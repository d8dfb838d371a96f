"""Tracks which KV blocks have been announced to consumers of this node's KV events, and computes the events that
describe changes. This module performs no I/O; the caller sends the events.

Events are computed from each block's current storage tier in the block index. Several changes to a block between two
updates are therefore coalesced. Blocks that exist only in shared storage belong to no node and are not published.

One of the agent's blocks consists of several smaller engine blocks. If an engine's KV events have supplied the hashes
and token ids of those engine blocks, the engine blocks are published with their token ids. Otherwise, only the hash of
the agent's block is published.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from p2pkv.agent.kv_events.engine_blocks import Chunk
from p2pkv.agent.kv_events.format import MEDIA, BlockRemoved, BlockStored, Event, group_fields
from p2pkv.agent.kv_events.topics import Caches
from p2pkv.index.hashing import pack_keys
from p2pkv.types import Layout, Tier, namespace_salt

HASHES_MAX: Final = 512
"""Maximum number of block hashes in one published KV event."""
LOCAL_TIERS: Final = (Tier.DRAM, Tier.SSD)


class _Namespace:
    """A cache namespace whose blocks are published as KV events, with its layout and topic. Instances are compared by
    identity for speed.
    """

    __slots__ = ("layout", "salt", "topic")

    def __init__(self, layout: Layout, topic: str) -> None:
        self.layout = layout
        self.salt = namespace_salt(layout.namespace)
        self.topic = topic


class _Place(NamedTuple):
    space: _Namespace
    tier: int


Events = Mapping[str, Sequence[Event]]
"""KV events in publication order, by topic."""


Describe = Callable[[Layout, int], Chunk | None]
"""Callback that takes a KV-cache layout and the hash of an agent-sized KV block. It returns the block's token ids and
the hashes of the smaller engine blocks that make it up, or None if no engine holds the block.
"""


class PublishedState:
    """Tracks which KV blocks have been published as KV events, and computes the events that bring consumers up to date.

    Args:
        tiers: callback that takes concatenated 8-byte block index keys, and returns the storage tier in which this node
            currently holds each block.
    """

    def __init__(
        self, tiers: Callable[[bytes], Sequence[int]], describe: Describe = lambda layout, block: None
    ) -> None:
        self._tiers = tiers
        self._describe = describe
        self._chunks: dict[int, Chunk] = {}  # blocks published with their tokens, by index key
        self._siblings: dict[tuple[_Place, int], list[Chunk]] = {}  # chunks with the same first block
        self._spaces: dict[int, _Namespace] = {}
        self._namespaces: dict[int, int] = {}  # the namespace of every local block, by index key
        self._published: dict[int, _Place] = {}

    def __len__(self) -> int:
        return len(self._published)

    @property
    def keys(self) -> list[int]:
        """The index keys of all blocks that may be stored on this node."""
        return list(self._namespaces)

    def add_keys(self, keys: Sequence[int], namespaces: Sequence[int]) -> None:
        """Record the namespaces of newly stored index keys."""
        self._namespaces.update(zip(keys, namespaces, strict=True))

    def use(self, caches: Caches) -> list[int]:
        """Set which caches are published under which KV event topics. Return the index keys of the blocks whose
        published state may have changed as a result.
        """
        topics = {layout.namespace: (layout, topic) for topic, layouts in caches.items() for layout in layouts}
        changed = topics.keys() ^ self._spaces.keys()
        self._spaces = {
            namespace: self._spaces.get(namespace) or _Namespace(layout, topic)
            for namespace, (layout, topic) in topics.items()
        }
        return [key for key, namespace in self._namespaces.items() if namespace in changed] if changed else []

    def update(self, keys: Iterable[int]) -> Events:
        """Compare the current storage tier of each given KV block with the tier that was last published, and return the
        KV events that describe the differences. The new tiers are recorded as published.
        """
        removed: defaultdict[_Place, list[int]] = defaultdict(list)
        added: defaultdict[_Place, list[int]] = defaultdict(list)
        described: list[tuple[_Place, Chunk]] = []
        keys = list(dict.fromkeys(keys))
        for key, tier in zip(keys, self._tiers(pack_keys(keys)), strict=True):
            if tier not in LOCAL_TIERS:
                space = None
                self._namespaces.pop(key, None)
            else:
                space = self._spaces.get(self._namespaces.get(key, 0))
            published, chunk = self._published.get(key), self._chunks.get(key)
            if chunk is None and space is not None:
                chunk = self._describe(space.layout, key ^ space.salt)
            if published is not None and (
                published.space is not space or published.tier != tier or (chunk and key not in self._chunks)
            ):
                before = self._chunks.pop(key, None)
                removed[published] += (
                    [key ^ published.space.salt] if before is None else self._remove_chunk(published, before)
                )
                del self._published[key]
                published = None
            if published is None and space is not None:
                place = self._published[key] = _Place(space, tier)
                if chunk is None:
                    added[place].append(key ^ space.salt)
                else:
                    self._chunks[key] = chunk
                    described.append((place, chunk))
        events: defaultdict[str, list[Event]] = defaultdict(list)
        for place, hashes in _parts(removed):
            events[place.space.topic].append(_removed(place, hashes))
        for place, hashes in _parts(added):
            events[place.space.topic].append(_stored(place, hashes))
        for place, chunk in sorted(described, key=lambda each: each[1].start):  # parents before children
            events[place.space.topic].append(self._add_chunk(place, chunk))
        return events

    def everything(self) -> Events:
        """Return events for all currently published blocks, as a snapshot for a new consumer."""
        events: defaultdict[str, list[Event]] = defaultdict(list)
        hash_only: defaultdict[_Place, list[int]] = defaultdict(list)
        published: defaultdict[_Place, set[int]] = defaultdict(set)
        for key, place in self._published.items():
            if key not in self._chunks:
                hash_only[place].append(key ^ place.space.salt)
        for place, hashes in _parts(hash_only):
            events[place.space.topic].append(_stored(place, hashes))
        for key, chunk in sorted(self._chunks.items(), key=lambda each: each[1].start):
            place = self._published[key]
            first = len(published[place].intersection(chunk.hashes))  # leading blocks shared with earlier chunks
            published[place].update(chunk.hashes)
            events[place.space.topic].append(chunk.stored(first, MEDIA[Tier(place.tier)]))
        return events

    def _add_chunk(self, place: _Place, chunk: Chunk) -> BlockStored:
        """Record an agent-sized KV block as published, and return a BlockStored event for the engine blocks that it
        consists of. Leading engine blocks that are already published are omitted from the event.
        """
        siblings = self._siblings.setdefault((place, chunk.hashes[0]), [])
        first = _shared_blocks(chunk, siblings)
        siblings.append(chunk)
        return chunk.stored(first, MEDIA[Tier(place.tier)])

    def _remove_chunk(self, place: _Place, chunk: Chunk) -> Sequence[int]:
        """Record an agent-sized KV block as no longer published. Return the hashes of its engine blocks, except those
        that are also part of another published block.
        """
        siblings = self._siblings[place, chunk.hashes[0]]
        siblings.remove(chunk)
        if not siblings:
            del self._siblings[place, chunk.hashes[0]]
        return chunk.hashes[_shared_blocks(chunk, siblings) :]


def _shared_blocks(chunk: Chunk, siblings: Iterable[Chunk]) -> int:
    """Return the length of the longest prefix, in engine blocks, that ``chunk`` (an agent-sized KV block) shares with
    any block in ``siblings``.
    """
    hashes = set(chunk.hashes)
    return max((len(hashes.intersection(each.hashes)) for each in siblings), default=0)


def _parts(blocks: Mapping[_Place, list[int]]) -> Iterable[tuple[_Place, list[int]]]:
    return (
        (place, hashes[at : at + HASHES_MAX])
        for place, hashes in blocks.items()
        for at in range(0, len(hashes), HASHES_MAX)
    )


def _removed(place: _Place, hashes: list[int]) -> BlockRemoved:
    group = group_fields(place.space.layout).get("group_idx")
    return BlockRemoved(block_hashes=hashes, medium=MEDIA[Tier(place.tier)], group_idx=group)


def _stored(place: _Place, hashes: list[int]) -> BlockStored:
    """Build a BlockStored event without token ids, matching the events that vLLM emits for its own offloading tiers."""
    layout = place.space.layout
    return BlockStored(
        block_hashes=hashes,
        parent_block_hash=None,
        token_ids=[],
        block_size=layout.block_tokens,
        medium=MEDIA[Tier(place.tier)],
        **group_fields(layout),
    )
