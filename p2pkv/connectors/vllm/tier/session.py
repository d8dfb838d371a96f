"""Opens the offloading tier's session with the p2pkv agent. Opening a session registers the engine's KV cache layouts
and shared memory region. If the agent is down, the attempt is retried in the background.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final

from p2pkv.errors import DeadlineExceeded, InvalidArgument, LayoutMismatch, P2PKVError, Unavailable
from p2pkv.types import Layout

if TYPE_CHECKING:
    from p2pkv.client import AgentClient, Cache, Region

logger = logging.getLogger("vllm.p2pkv")

SHARED_MESSAGE: Final = "p2pkv: agent found, the KV cache is shared"
PRIVATE_MESSAGE: Final = "p2pkv: agent found, but the KV cache is private to this engine because its weights changed"
RETRY_S_MIN: Final = 0.25
RETRY_S_MAX: Final = 5.0
"""Maximum delay in seconds between attempts to open a session with the agent. Retrying at this interval is cheap, and
detects a newly started agent within seconds.
"""
WATCH_S: Final = 0.5


def connect(socket: str | None, engine_id: str) -> AgentClient:
    """Create an engine's agent client, which connects on first use."""
    # Imported here, so that vLLM's front-end process, which needs only the metric definitions, does not load it.
    from p2pkv.client import AgentClient

    return AgentClient(socket, name=f"vllm {engine_id}")


class AgentWatch:
    """A background thread that reconnects the agent client after the agent restarts.

    Without this thread, the client reconnects only when it is next used, and the lookup that triggers the reconnection
    is a cache miss. Reconnecting in advance lets an idle engine's next request hit the cache.
    """

    def __init__(self, client: AgentClient) -> None:
        self._client = client
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="p2pkv-agent-watch", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop the background thread that reconnects to the agent."""
        self._closed.set()
        self._thread.join()

    def _run(self) -> None:
        was_connected, lost = self._client.connected, False
        while not self._closed.wait(WATCH_S):
            if self._client.connected:
                if lost:
                    logger.info("p2pkv: reconnected to the agent")
                was_connected, lost = True, False
            elif was_connected:
                if not lost:
                    logger.warning("p2pkv: lost the connection to the agent; prompts are recomputed until it is back")
                lost = True
                with contextlib.suppress(P2PKVError):  # it connects in the background
                    self._client.connection_now()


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

    ``current`` holds the session, or None until the session is open. It may be read from any thread. The retry thread
    exits once the session is open. After an agent restart, :class:`AgentWatch` reconnects the client, which restores
    the session.

    Args:
        client: the agent client. The caller retains ownership.
        files: the file descriptor and slot count of each file of the shared memory region. The descriptors are
            duplicated.
        slot_bytes: size in bytes of one slot of the shared memory region.
    """

    def __init__(self, client: AgentClient, *, files: Sequence[tuple[int, int]], slot_bytes: int) -> None:
        self._client = client
        self._files = [(os.dup(fd), slots) for fd, slots in files]
        self._slot_bytes = slot_bytes
        self._region: Region | None = None  # registered once; the client registers it again after an agent restart
        self._changed = threading.Condition()
        self._wanted: Mapping[int, Layout] | None = None  # the layouts to open; None if no thread is running
        self._success_message = SHARED_MESSAGE  # the message to log on success
        self._thread: threading.Thread | None = None
        self.current: TierSession | None = None

    def start(self, layouts: Mapping[int, Layout]) -> None:
        """Open the session with the agent, blocking for at most the client's timeout. If the agent is unavailable, keep
        retrying in a background thread.

        Raises:
            InvalidArgument: the agent rejected the engine's configuration, so retrying would not help.
        """
        try:
            self.current = self._open(layouts)
            logger.info(SHARED_MESSAGE)
        except (Unavailable, DeadlineExceeded) as error:
            logger.warning("p2pkv: no agent yet, starting without it: %s", error)
            self.restart(layouts)
        except LayoutMismatch:  # in a rolling update, the other engine exits only once this one is ready
            self.restart(layouts)

    def restart(self, layouts: Mapping[int, Layout], *, shared: bool = True) -> None:
        """Drop the current agent session, if any, and open a new session for ``layouts`` in the background. Does not
        block.

        ``shared`` indicates whether other engines may use these KV cache layouts too. It affects only the log message.
        """
        with self._changed:
            idle = self._wanted is None
            self.current, self._wanted = None, dict(layouts)
            self._success_message = SHARED_MESSAGE if shared else PRIVATE_MESSAGE
            self._changed.notify()
            if idle:
                self._thread = threading.Thread(target=self._retry, name="p2pkv-session", daemon=True)
                self._thread.start()

    def close(self) -> None:
        """Stop the retry thread and drop the agent session. The caller remains responsible for closing the agent
        client.
        """
        with self._changed:
            self.current = self._wanted = None
            self._changed.notify()
        if self._thread is not None:
            self._thread.join()  # it may be sending the descriptors
        while self._files:
            os.close(self._files.pop()[0])

    def _open(self, layouts: Mapping[int, Layout]) -> TierSession:
        caches = {group: self._client.open(layout) for group, layout in layouts.items()}
        if self._region is None:
            (fd, slots), *more = self._files
            first = next(iter(caches.values()))
            self._region = first.map_region(fd, slots=slots, slot_bytes=self._slot_bytes, more=more)
        return TierSession(caches, self._region)

    def _retry(self) -> None:
        delay, conflict = RETRY_S_MIN, ""
        while (wanted := self._wanted) is not None:
            session, rejected = None, False
            try:
                session = self._open(wanted)
            except (Unavailable, DeadlineExceeded):
                pass
            except LayoutMismatch as error:
                if conflict != str(error):
                    conflict = str(error)
                    logger.error("p2pkv: the KV cache is not shared while %s", conflict)
            except InvalidArgument as error:
                logger.error("p2pkv: the agent rejected this engine, so its KV cache is not shared: %s", error)
                rejected = True
            except (P2PKVError, OSError) as error:
                logger.warning("p2pkv: cannot open the cache at the agent, retrying: %s", error)
            with self._changed:
                if self._wanted is wanted and (session is not None or rejected):
                    self.current, self._wanted = session, None
                    if session is not None:
                        logger.info(self._success_message)
                    return
                self._changed.wait_for(lambda: self._wanted is not wanted, delay)
            delay = min(2 * delay, RETRY_S_MAX)
