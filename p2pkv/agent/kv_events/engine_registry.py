"""Tracks the local engines whose KV events the agent subscribes to, and their combined HBM contents.

A router chooses a node, and the request may then reach any engine on that node. A block therefore counts as being in
this node's HBM only if every local engine that serves the model holds it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from p2pkv.agent.kv_events.engine_blocks import Chunk, EngineBlocks
from p2pkv.agent.kv_events.format import AllBlocksCleared, Event, decode
from p2pkv.agent.kv_events.subscription import Subscription
from p2pkv.agent.kv_events.topics import Caches, cache_of, indexed_layout
from p2pkv.errors import RemoteProtocolError
from p2pkv.types import Layout, namespace_salt

if TYPE_CHECKING:
    import zmq

GROUPS_MAX: Final = 64


class EngineEvents(NamedTuple):
    """One engine's KV events, to be republished under a topic."""

    topic: str
    rank: int
    events: Sequence[Event]


class HbmChanges(NamedTuple):
    """Changes to the set of KV blocks in this node's HBM. Each field is a list of block index keys.

    A block counts as being in the node's HBM only if every local engine of its model holds it. ``added`` and
    ``removed`` list the blocks that started and stopped meeting this condition. ``touched`` lists the blocks that at
    least one engine added or removed.
    """

    removed: list[int]
    added: list[int]
    touched: list[int]


class SubscribedEngine:
    """One engine that publishes KV events. ``rank`` is its position in ``events.subscribe``."""

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        endpoint: str,
        replay: str,
        rank: int,
        publish: Callable[[EngineEvents], None],
    ) -> None:
        address, _, self.model = endpoint.partition("=")
        self.rank = rank
        self.groups: defaultdict[int, EngineBlocks] = defaultdict(EngineBlocks)
        """The engine's HBM blocks, by KV cache group."""
        self.cache: frozenset[Layout] | None = None
        """The KV-cache layouts that this engine was last known to use, or None if they are not known yet."""
        self.layout: Layout | None = None
        """The KV-cache layout under which the engine's HBM blocks are indexed for routers, or None if the blocks are
        not indexed.
        """
        self.unindexed_reason = ""
        """The reason why the engine's HBM blocks are not indexed, for use in diagnostic messages. Empty if they are
        indexed.
        """
        self.topic: str | None = None
        self.malformed = 0
        self._publish = publish
        self.subscription = Subscription(context, address, replay, self._apply, self.forget)

    @property
    def blocks(self) -> EngineBlocks:
        """The engine's blocks in KV cache group 0, the only group that can be indexed."""
        return self.groups[0]

    def _apply(self, payload: bytes) -> None:
        try:
            ts, events = decode(payload)
        except RemoteProtocolError:  # the message may have contained removals
            self.malformed += 1
            self.forget()
            return
        by_group: defaultdict[int, list[Event]] = defaultdict(list)
        for event in events:
            if isinstance(event, AllBlocksCleared):
                for group in self.groups:
                    by_group[group].append(event)
            elif event.medium in (None, "GPU"):  # skip the engine's own offloading tiers
                by_group[event.group_idx or 0].append(event)
        for group, group_events in by_group.items():
            if 0 <= group < GROUPS_MAX:
                self.republish(self.groups[group].apply(group_events, ts))

    def forget(self) -> None:
        """Drop all of the engine's tracked blocks and publish their removal."""
        for blocks in self.groups.values():
            self.republish(blocks.clear())

    def set_topic(self, topic: str | None) -> None:
        """Switch the engine to a new KV event topic. Its blocks are published as removed on the old topic, and as
        stored on the new topic.
        """
        if topic != self.topic:
            for blocks in self.groups.values():
                self.republish(blocks.all_removed())
            self.topic = topic
            self.republish(self.everything())

    def everything(self) -> list[Event]:
        """Return events for all of the engine's blocks, as a snapshot for a new consumer."""
        return [event for blocks in self.groups.values() for event in blocks.all_stored()]

    def republish(self, events: Sequence[Event]) -> None:
        """Republish an engine's KV events under the topic assigned to that engine. Do nothing if no topic is
        assigned."""
        if events and self.topic is not None:
            self._publish(EngineEvents(self.topic, self.rank, events))


class EngineRegistry:
    """Tracks the local engines that publish KV events, and the KV blocks that all engines of a model hold in HBM.

    Args:
        endpoints: the addresses from the ``events.subscribe`` setting, each optionally followed by ``=model``.
        replays: the address of each endpoint's replay socket, or an empty sequence if replay is not configured.
        publish: callback invoked with each batch of engine events to republish.
    """

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        endpoints: Sequence[str],
        replays: Sequence[str],
        publish: Callable[[EngineEvents], None],
    ) -> None:
        pairs = zip(endpoints, replays or [""] * len(endpoints), strict=True)
        self.all = [
            SubscribedEngine(context, endpoint, replay, rank, publish) for rank, (endpoint, replay) in enumerate(pairs)
        ]
        self._counts: dict[int, int] = {}  # number of engines that hold a block, by index key
        self._held: set[int] = set()  # index keys of the blocks that all engines of their model hold
        self._touched: defaultdict[Layout, set[int]] = defaultdict(set)  # hashes to reevaluate

    def __len__(self) -> int:
        return len(self._held)

    def use(self, caches: Caches, topics: Caches) -> None:
        """Assign each engine its KV-cache layout and its KV event topic.

        ``caches`` maps each model to the layouts that engines have open. ``topics`` maps each topic to the layouts
        published under it.
        """
        for engine in self.all:
            cache = cache_of(caches, engine.model)
            if isinstance(cache, str):
                layout, topic, engine.unindexed_reason = None, None, cache
            else:
                layout = indexed_layout(cache)
                topic = next((name for name, layouts in topics.items() if layouts == cache), None)
                engine.unindexed_reason = "" if layout else "its model has several KV-cache groups, or a sliding window"
                if engine.cache not in (None, cache):
                    engine.forget()  # new weights invalidate the blocks, but the engine reports that only later
                engine.cache = cache
            engine.set_topic(topic)
            if layout != engine.layout:
                self._set_layout(engine, layout)

    def _set_layout(self, engine: SubscribedEngine, layout: Layout | None) -> None:
        """Index an engine's HBM blocks under a new KV-cache layout, or stop indexing them if ``layout`` is None."""
        engine.blocks.regroup(0)
        self._count(engine)
        before, engine.layout = engine.layout, layout
        engine.blocks.regroup(layout.block_tokens if layout else 0)
        for each in self.all:  # the number of engines that must hold a block has changed
            if each.layout is not None and each.layout in (before, layout):
                self._touched[each.layout].update(each.blocks.chunks)

    def describe(self, layout: Layout, block: int) -> Chunk | None:
        """Return a block's tokens and engine block hashes from any engine that holds it, or None."""
        found = (engine.blocks.chunk(block) for engine in self.all if engine.layout == layout)
        return next((chunk for chunk in found if chunk is not None), None)

    def take_changes(self) -> HbmChanges:
        """Return the changes to this node's HBM contents since the previous call."""
        for engine in self.all:
            self._count(engine)
        removed, added, touched = list[int](), list[int](), list[int]()
        for layout, hashes in self._touched.items():
            salt, needed = namespace_salt(layout.namespace), sum(engine.layout == layout for engine in self.all)
            for key in (block ^ salt for block in hashes):
                touched.append(key)
                if 0 < needed == self._counts.get(key, 0):
                    if key not in self._held:
                        self._held.add(key)
                        added.append(key)
                elif key in self._held:
                    self._held.remove(key)
                    removed.append(key)
        self._touched.clear()
        return HbmChanges(removed, added, touched)

    def _count(self, engine: SubscribedEngine) -> None:
        """Update the number of engines that hold each KV block, using the blocks that one engine has added and removed
        since the previous call.
        """
        blocks, layout = engine.blocks, engine.layout
        if layout is not None:
            salt = namespace_salt(layout.namespace)
            for block in blocks.added:
                self._counts[block ^ salt] = self._counts.get(block ^ salt, 0) + 1
            for block in blocks.removed:
                if not (left := self._counts.pop(block ^ salt) - 1):
                    continue
                self._counts[block ^ salt] = left
            self._touched[layout].update(blocks.added, blocks.removed)
        blocks.added.clear()
        blocks.removed.clear()
