"""Follows the cell's deletions on behalf of an engine, so that its connector can remove them from its own caches."""

from __future__ import annotations

import contextlib
import operator
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from p2pkv.client.connection import Connection
from p2pkv.clock import boot_s
from p2pkv.connectors.link.reconnect import POLL_INTERVAL_S, ReconnectThread
from p2pkv.errors import P2PKVError
from p2pkv.index.hashing import index_keys, unpack_keys
from p2pkv.paths import find_socket
from p2pkv.types import Layout
from p2pkv.wire.deletions import Position
from p2pkv.wire.engine_deletions import FEATURE, DeletionsDue, WatchDeletions
from p2pkv.wire.eviction import PROMPT_BLOCKS_MAX

CONNECT_S: Final = 10.0
CLOSE_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class DeletedBlocks:
    """Blocks that were deleted from the cell: all of an engine's, or those with some index keys, by namespace."""

    everything: bool = False
    keys: dict[int, frozenset[int]] = field(default_factory=dict)

    def __bool__(self) -> bool:
        return self.everything or bool(self.keys)

    def __or__(self, other: DeletedBlocks) -> DeletedBlocks:
        keys = dict(self.keys)
        for namespace, more in other.keys.items():
            keys[namespace] = more.union(keys.get(namespace, ()))
        if self.everything or other.everything or sum(map(len, keys.values())) > PROMPT_BLOCKS_MAX:
            return DeletedBlocks(everything=True)
        return DeletedBlocks(keys=keys)

    def among(self, hashes: Sequence[bytes]) -> list[bool]:
        """Return, for each block hash, whether it was deleted in any KV cache group or shard."""
        flags = [self.everything] * len(hashes)
        for namespace, deleted in self.keys.items() if hashes else ():
            own_keys = unpack_keys(index_keys(namespace, hashes))
            if not deleted.isdisjoint(own_keys):
                flags = list(map(operator.or_, flags, map(deleted.__contains__, own_keys)))
        return flags


class PendingDeletions:
    """The deletions that an engine's own thread has yet to apply. Thread-safe."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self.blocks = DeletedBlocks()

    def add(self, deleted: DeletedBlocks) -> None:
        """Add a deletion."""
        with self._changed:
            self.blocks |= deleted

    def take(self) -> DeletedBlocks:
        """Remove and return the deletions."""
        with self._changed:
            deleted = self.blocks
            self.blocks = DeletedBlocks()
            self._changed.notify_all()
        return deleted

    def wait_until_taken(self, timeout_s: float) -> bool:
        """Wait until there are none, and return whether that has happened."""
        with self._changed:
            return self._changed.wait_for(lambda: not self.blocks, timeout_s)


class DeletionWatch:
    """A thread that receives the deletions in an engine's caches, including those that it missed without an agent.

    Args:
        layouts: callback that returns the engine's current layouts.
        on_deleted: callback that receives each deletion at least once, on this thread or in :meth:`catch_up`.
            It returns False if it knows that the engine has none of the blocks.
        is_applied: callback that waits up to some seconds, and returns whether the engine can no longer pass on the
            deleted blocks. The agent then gets the confirmation for which a deletion waits.

    Attributes:
        is_behind: whether the thread has lost its agent, and has not yet received the deletions since.
    """

    def __init__(
        self,
        socket: str | None,
        name: str,
        layouts: Callable[[], Sequence[Layout]],
        on_deleted: Callable[[DeletedBlocks], bool | None],
        is_applied: Callable[[float], bool] = lambda timeout_s: True,
    ) -> None:
        self._socket = socket
        self._name = name
        self._layouts = layouts
        self._on_deleted = on_deleted
        self._is_applied = is_applied
        self.is_behind = False
        self._started_at = boot_s()
        self._position: Position | None = None
        self._had_blocks = False
        self._connection: Connection | None = None
        self._reconnect = ReconnectThread(f"{name} learns of deletions only when its agent is back", self._connect)

    def start(self) -> None:
        """Start the thread, without waiting for the agent."""
        self._reconnect.wake()

    def catch_up(self, connection: Connection, deadline: float) -> None:
        """Receive the missed deletions on another new connection, before it passes on any block. Raises P2PKVError."""
        if FEATURE in connection.ready.features:
            request = self._request(self._layouts(), wait=False)
            self._apply(connection.request(request, DeletionsDue, deadline=deadline))

    def close(self) -> None:
        """Stop the thread. Idempotent."""
        self._reconnect.closed.set()
        connection = self._connection
        if connection is not None:
            connection.mark_broken("closed")
        self._reconnect.close(CLOSE_S)

    def _connect(self) -> None:
        try:
            deadline = time.monotonic() + CONNECT_S
            connection = Connection(self._socket or find_socket(), name=self._name, deadline=deadline)
            with contextlib.closing(connection):
                self._connection = connection
                self._follow(connection)
        finally:
            self.is_behind = True
            self._connection = None
            if self._position is None:  # the engine may cache blocks before the next attempt
                self._position = {}

    def _follow(self, connection: Connection) -> None:
        """Receive deletions until the connection ends."""
        if FEATURE not in connection.ready.features:
            self.is_behind = False
            self._reconnect.ready()
            while self._is_open(connection):
                connection.wait_readable(POLL_INTERVAL_S)
        while self._is_open(connection):
            due = self._next_response(connection)
            self._had_blocks = False
            if due is not None:
                self._had_blocks = self._apply(due)
                self.is_behind = False
                self._reconnect.ready()
            while self._is_open(connection) and not self._is_applied(POLL_INTERVAL_S):
                pass

    def _next_response(self, connection: Connection) -> DeletionsDue | None:
        """Wait for the agent's next response. Return None if the connection ends, or the layouts change, before."""
        layouts = list(self._layouts())
        responses: list[object] = []
        connection.submit(self._request(layouts, wait=True), responses.append)
        while not responses:
            if not self._is_open(connection) or layouts != list(self._layouts()):
                return None
            connection.wait_readable(POLL_INTERVAL_S)
        if not isinstance(responses[0], DeletionsDue):
            raise P2PKVError("the agent does not report deletions", response=responses[0])
        return responses[0]

    def _is_open(self, connection: Connection) -> bool:
        return connection.broken is None and not self._reconnect.closed.is_set()

    def _request(self, layouts: Sequence[Layout], *, wait: bool) -> WatchDeletions:
        return WatchDeletions(list(layouts), self._position, boot_s() - self._started_at, wait, self._had_blocks)

    def _apply(self, due: DeletionsDue) -> bool:
        """Pass on a response's deletions, and return whether the engine may have had any of their blocks."""
        keys = {namespace: frozenset(unpack_keys(packed)) for namespace, packed in due.keys.items()}
        deleted = DeletedBlocks(due.everything, keys)
        had_blocks = bool(deleted) and self._on_deleted(deleted) is not False
        self._position = due.position  # only now, so that a concurrent catch-up cannot overtake the callback
        return had_blocks
