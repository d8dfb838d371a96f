"""The background thread that subscribes to the engines' KV events and publishes this node's KV events.

The thread exchanges only block index keys with the event loop.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

from p2pkv.agent.engine.server import group_id
from p2pkv.agent.kv_events.engine_registry import EngineEvents, EngineRegistry
from p2pkv.agent.kv_events.format import AllBlocksCleared, Event, encode, messages
from p2pkv.agent.kv_events.published_state import PublishedState
from p2pkv.agent.kv_events.publisher import Publisher, context
from p2pkv.agent.kv_events.topics import Caches, by_topic, current, live
from p2pkv.agent.tiers.layouts import Layouts
from p2pkv.config import Engine as EngineSettings
from p2pkv.config import Events as EventSettings

log = logging.getLogger(__name__)

LAYOUTS_MS: Final = 1_000
"""Maximum interval in milliseconds between checks for changes to the set of KV caches that the engines have open."""
GATHER_S: Final = 0.02
"""Seconds over which block changes are batched into one KV event message."""
WAITING_MAX: Final = 100_000
"""Maximum number of block change notifications queued for the KV events thread. A notification typically covers one or
a few blocks.
"""
KEYS_AT_ONCE: Final = 1_000
"""Number of index keys that the KV events thread processes before it yields the GIL to the event loop thread.
Processing this many takes a few milliseconds.
"""
STOP_S: Final = 2.0

Named = Sequence[tuple[Sequence[int], Sequence[int]]]
"""Batches of newly stored blocks. Each batch is a pair of parallel lists: the index keys and their namespaces."""


class KvEvents:
    """Runs the background thread that subscribes to and publishes KV events.

    The event loop reports block changes through :meth:`on_blocks_changed`, which only enqueues them.

    Args:
        tiers: callback that takes concatenated 8-byte block index keys, and returns the storage tier in which this node
            currently holds each block. It runs on the KV events thread.
        layouts: the registry of the KV-cache layouts on this node.
        on_hbm: callback that receives the index keys of the blocks removed from the engines' HBM, and the index keys of
            the blocks added to it. It runs on the KV events thread.
        engine: the settings of the Unix socket for engines. Its file group and mode also apply to ``ipc://`` event
            sockets.

    Raises:
        ConfigError: pyzmq is missing, or an address cannot be bound.
    """

    def __init__(
        self,
        settings: EventSettings,
        *,
        tiers: Callable[[bytes], Sequence[int]],
        layouts: Layouts,
        on_hbm: Callable[[Sequence[int], Sequence[int]], object],
        engine: EngineSettings,
    ) -> None:
        self._context = context()  # first, for a helpful error if pyzmq is missing
        import zmq

        self._zmq = zmq
        self.publisher: Publisher | None = None
        if settings.publish:
            self.publisher = Publisher(self._context, settings.publish, settings.replay, self._snapshot)
            if engine.socket_mode != "0600":
                self.publisher.share(group_id(engine.socket_group), int(engine.socket_mode, 8))
        self.engines = EngineRegistry(self._context, settings.subscribe, settings.subscribe_replay, self._republish)
        self.published_state = PublishedState(tiers, self.engines.describe)
        self.missed = 0
        """The number of stored blocks that were not published because the change queue was full."""
        self._on_hbm = on_hbm
        self._topic = settings.topic
        self._layouts = layouts
        self._live: Caches = {}
        self._caches: Caches = {}
        self._topics: Caches = {}
        self._pending: deque[tuple[Sequence[int], Named]] = deque()
        self._overflowed = False
        self._wakeup_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._stopping = False
        self._next_publish_at = 0.0
        self._thread = threading.Thread(target=self._run, name="p2pkv-kv-events", daemon=True)
        self._thread.start()

    # --- called on the event loop

    def on_blocks_changed(self, keys: Sequence[int], named: Named) -> None:
        """Queue the index keys of blocks whose storage tier has changed, for the KV events thread. ``named`` gives the
        namespaces of the newly stored blocks.
        """
        if self._stopping:
            return
        if len(self._pending) < WAITING_MAX:
            self._pending.append((keys, named))
        else:
            self._overflowed = True
            self.missed += sum(len(changed) for changed, _ in named)
        os.eventfd_write(self._wakeup_fd, 1)

    def stop(self) -> None:
        """Publish AllBlocksCleared on every topic and stop the thread."""
        self._stopping = True
        os.eventfd_write(self._wakeup_fd, 1)
        self._thread.join(STOP_S)
        if not self._thread.is_alive():
            os.close(self._wakeup_fd)

    # --- called on the KV events thread

    def _run(self) -> None:
        while not self._stopping:
            try:
                self._step()
            except Exception:  # a bug may lose some events, but must not stop all later ones
                log.exception("unexpected error in the KV events thread; continuing")
                time.sleep(LAYOUTS_MS / 1_000)
        for topic in self._topics:
            self._publish(topic, [AllBlocksCleared()])
        if self.publisher is not None:
            self.publisher.close()
        for engine in self.engines.all:
            engine.subscription.close()
        self._context.term()

    def _step(self) -> None:
        woken = self._wait()
        if self.publisher is not None:
            self.publisher.serve()
        for engine in self.engines.all:
            engine.subscription.serve()
        if woken:
            time.sleep(max(0.0, self._next_publish_at - time.monotonic()))
            self._next_publish_at = time.monotonic() + GATHER_S
            os.eventfd_read(self._wakeup_fd)
        self._publish_changes()

    def _wait(self) -> bool:
        """Wait for socket activity, a wake-up or the poll timeout. Return whether the event loop sent a wake-up."""
        poller = self._zmq.Poller()
        poller.register(self._wakeup_fd, self._zmq.POLLIN)
        if self.publisher is not None:
            poller.register(self.publisher.replay, self._zmq.POLLIN)
        for engine in self.engines.all:
            for socket in engine.subscription.sockets:
                poller.register(socket, self._zmq.POLLIN)
        return self._wakeup_fd in dict(poller.poll(LAYOUTS_MS))

    def _publish_changes(self) -> None:
        """Report HBM changes to the index, and publish the block changes queued since the previous call."""
        keys = self._refresh_caches()
        changes = self.engines.take_changes()
        if changes.removed or changes.added:
            self._on_hbm(changes.removed, changes.added)
        if self.publisher is None:
            return
        for _ in range(len(self._pending)):
            changed, named = self._pending.popleft()
            keys.extend(changed)
            for each in named:
                self.published_state.add_keys(*each)
        keys.extend(changes.touched)  # their tokens may be known now
        if self._overflowed:
            self._overflowed = False
            keys = self.published_state.keys
        for at in range(0, len(keys), KEYS_AT_ONCE):
            for topic, events in self.published_state.update(keys[at : at + KEYS_AT_ONCE]).items():
                self._publish(topic, events)
            time.sleep(0)

    def _refresh_caches(self) -> list[int]:
        """Update the mapping from the engines' open caches to KV event topics. Return the index keys of the blocks
        whose published state may have changed as a result.
        """
        now = live(list(self._layouts.in_use))  # copied atomically, because the event loop may modify it
        if now == self._live:
            return []
        self._live = now
        self._caches = current(now, self._layouts.advertised, self._caches)
        topics = by_topic(self._caches, self._topic)
        for topic, layouts in topics.items() if self.publisher is not None else ():
            if not layouts and self._topics.get(topic, True):
                log.warning(
                    "not publishing KV events on topic %r: several caches on this node map to that topic", topic
                )
        self._topics = topics
        if now:  # keep the assignments while an engine is briefly disconnected from the agent
            self.engines.use(now, topics)
        return self.published_state.use(topics)

    def _republish(self, batch: EngineEvents) -> None:
        self._publish(batch.topic, batch.events, batch.rank)

    def _snapshot(self) -> Iterator[tuple[str, bytes]]:
        """Yield the topics and payloads of a snapshot of all published blocks, for a new consumer's replay."""
        for engine in self.engines.all:
            if engine.topic is not None:
                for part in messages(engine.everything()):
                    yield engine.topic, encode(time.time(), part, engine.rank)
        for topic, events in self.published_state.everything().items():
            for part in messages(events):
                yield topic, encode(time.time(), part)

    def _publish(self, topic: str, events: Iterable[Event], rank: int = 0) -> None:
        if self.publisher is not None:
            for part in messages(events):
                self.publisher.publish(topic, encode(time.time(), part, rank))
