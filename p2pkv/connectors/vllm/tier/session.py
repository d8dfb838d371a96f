"""Opens the offloading tier's session with the p2pkv agent. Opening a session registers the engine's KV cache layouts
and shared memory region. If the agent is down, the attempt is retried in the background.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Final

from p2pkv.client import AgentClient, Cache, Region
from p2pkv.client.link import CONNECT_MS
from p2pkv.connectors.link.reconnect import POLL_INTERVAL_S, ReconnectThread
from p2pkv.errors import AgentUnavailable
from p2pkv.types import PRIVATE_PREFIX, Layout

logger = logging.getLogger("vllm.p2pkv")

SHARED_MESSAGE: Final = "p2pkv: agent found, the KV cache is shared"
PRIVATE_MESSAGE: Final = "p2pkv: agent found, but the KV cache is private"


class TierSession:
    """The offloading tier's session with the agent. Holds one cache handle per KV-cache group, and the handle of the
    engine's shared memory region.
    """

    __slots__ = ("caches", "region")

    def __init__(self, caches: Mapping[int, Cache], region: Region) -> None:
        self.caches = caches
        self.region = region


class SessionOpener:
    """Opens the offloading tier's session with the agent, retrying in a background thread if the agent is not running.

    ``current`` holds the session, or None until the session is open. It may be read from any thread. After an agent
    restart, the background thread reconnects the client, which restores the session. Otherwise an idle engine's next
    lookup would trigger the reconnection, and miss.

    Args:
        client: the agent client. The caller retains ownership.
        files: the file descriptor and slot count of each file of the shared memory region. The descriptors are
            duplicated.
        slot_bytes: size in bytes of one slot of the shared memory region.
    """

    def __init__(self, client: AgentClient, *, files: Sequence[tuple[int, int]], slot_bytes: int) -> None:
        self._client = client
        self._files = [(os.dup(fd), slots) for fd, slots in files]
        self._files_lock = threading.Lock()  # held while the descriptors are sent
        self._slot_bytes = slot_bytes
        self._region: Region | None = None  # registered once; the client registers it again after an agent restart
        self._lock = threading.Lock()
        self._wanted: Mapping[int, Layout] = {}  # the layouts to open
        self._success_message = SHARED_MESSAGE  # the message to log on success
        self._reconnect = ReconnectThread("the engine continues without an agent", self._serve)
        self.current: TierSession | None = None

    @property
    def wanted_layouts(self) -> list[Layout]:
        """The layouts of the session, even while it is not open."""
        return list(self._wanted.values())

    def start(self, layouts: Mapping[int, Layout]) -> None:
        """Open the session with the agent, blocking for at most the client's timeout. If the agent is unavailable, keep
        retrying in a background thread.

        Raises:
            InvalidArgument: the agent rejected the engine's configuration, so retrying would not help.
        """
        self._wanted = layouts
        if any(layout.revision.startswith(PRIVATE_PREFIX) for layout in layouts.values()):
            self._success_message = PRIVATE_MESSAGE
        self._reconnect.start()

    def restart(self, layouts: Mapping[int, Layout], *, shared: bool = True) -> None:
        """Drop the current agent session, if any, and open a new session for ``layouts`` in the background. Does not
        block.

        ``shared`` indicates whether other engines may use these KV cache layouts too. It affects only the log message.
        """
        with self._lock:
            self.current, self._wanted = None, dict(layouts)
            self._success_message = SHARED_MESSAGE if shared else PRIVATE_MESSAGE
            self._reconnect.wake()

    def close(self) -> None:
        """Stop the retry thread and drop the agent session. The caller remains responsible for closing the agent
        client.
        """
        self._reconnect.close()
        with self._lock:
            self.current, self._wanted = None, {}
        with self._files_lock:
            while self._files:
                os.close(self._files.pop()[0])

    def _open(self, layouts: Mapping[int, Layout]) -> TierSession:
        caches = {group: self._client.open(layout) for group, layout in layouts.items()}
        if self._region is None:
            with self._files_lock:
                (fd, slots), *more = self._files
                first = next(iter(caches.values()))
                self._region = first.map_region(fd, slots=slots, slot_bytes=self._slot_bytes, more=more)
        return TierSession(caches, self._region)

    def _serve(self) -> None:
        with self._lock:
            self._reconnect.changed.clear()
            wanted, session = self._wanted, self.current
        if session is None:
            session = self._open(wanted)
        else:
            self._client.connection(time.monotonic() + CONNECT_MS / 1000)
        with self._lock:
            if wanted is not self._wanted:  # the weights changed meanwhile
                return
            logger.info(self._success_message)
            self.current = session
        self._reconnect.ready()
        while not (self._reconnect.closed.is_set() or self._reconnect.changed.wait(POLL_INTERVAL_S)):
            if not self._client.connected:
                raise AgentUnavailable("the connection to the agent was lost")
