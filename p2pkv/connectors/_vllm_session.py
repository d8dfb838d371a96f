"""The tier's session with its agent: caches opened, the region handed over; retried off the scheduler's thread."""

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

SHARED: Final = "p2pkv: agent found, the KV cache is shared"
ALONE: Final = "p2pkv: agent found, it keeps the KV cache for this engine alone"
RETRY_S_MIN: Final = 0.25
RETRY_S_MAX: Final = 5.0
"""An agent that restarts is found again within seconds; one that never comes costs one connect() per five seconds."""
WATCH_S: Final = 0.5


def connect(socket: str | None, engine_id: str) -> AgentClient:
    """The client of an engine, which connects when it is first used."""
    # Imported here, so that vLLM's front-end process, which needs only the metrics' definitions, has no client.
    from p2pkv.client import AgentClient

    return AgentClient(socket, name=f"vllm {engine_id}")


class AgentWatch:
    """Reconnects a client whose agent has restarted, so that an idle engine's next request finds the cache.

    The client by itself reconnects only when it is used, and the lookup that triggers that is a miss.
    """

    def __init__(self, client: AgentClient) -> None:
        self._client = client
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="p2pkv-agent-watch", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """End the thread."""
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
                    logger.warning("p2pkv: lost the connection to the agent; prompts are computed until it is back")
                lost = True
                with contextlib.suppress(P2PKVError):  # it connects in the background
                    self._client.connection_now()


class Session:
    """What is open at the agent at one time: a cache per KV-cache group, and the engine's region."""

    __slots__ = ("caches", "region")

    def __init__(self, caches: Mapping[int, Cache], region: Region) -> None:
        self.caches = caches
        self.region = region


class SessionKeeper:
    """Opens the session, at once if the agent is there, else from a thread that sleeps between attempts.

    ``current`` may be read from any thread and is None until the session is open. Once it is open, the keeper's thread
    ends and :class:`AgentWatch` reconnects. There is one such thread at most.

    Args:
        client: owned by the caller.
        files: of the engine's shared memory, in order: a descriptor, which stays the caller's, and the slots in each.
        slot_bytes: bytes of one slot.
    """

    def __init__(self, client: AgentClient, *, files: Sequence[tuple[int, int]], slot_bytes: int) -> None:
        self._client = client
        self._files = [(os.dup(fd), slots) for fd, slots in files]
        self._slot_bytes = slot_bytes
        self._region: Region | None = None  # handed over once; the client repeats it to an agent that restarted
        self._changed = threading.Condition()
        self._wanted: Mapping[int, Layout] | None = None  # what the thread is to open; None: there is no thread
        self._found = SHARED  # to be logged then
        self._thread: threading.Thread | None = None
        self.current: Session | None = None

    def start(self, layouts: Mapping[int, Layout]) -> None:
        """First attempt, in the caller's thread (blocks for at most the client's own deadline).

        Raises:
            LayoutMismatch, InvalidArgument: the agent can never serve this engine as it is configured.
        """
        try:
            self.current = self._open(layouts)
            logger.info(SHARED)
        except (Unavailable, DeadlineExceeded) as error:
            logger.warning("p2pkv: no agent yet, starting without it: %s", error)
            self.restart(layouts)

    def restart(self, layouts: Mapping[int, Layout], *, shared: bool = True) -> None:
        """Give up the current session, if any, and open ``layouts`` from a thread. Never waits for the agent.

        ``shared``: whether other engines may have the same ones.
        """
        with self._changed:
            idle = self._wanted is None
            self.current, self._wanted = None, dict(layouts)
            self._found = SHARED if shared else ALONE
            self._changed.notify()
            if idle:
                self._thread = threading.Thread(target=self._keep_trying, name="p2pkv-session", daemon=True)
                self._thread.start()

    def close(self) -> None:
        """End the thread and forget the session. The client is closed by its owner."""
        with self._changed:
            self.current = self._wanted = None
            self._changed.notify()
        if self._thread is not None:
            self._thread.join()  # it may be passing the files on
        while self._files:
            os.close(self._files.pop()[0])

    def _open(self, layouts: Mapping[int, Layout]) -> Session:
        caches = {group: self._client.open(layout) for group, layout in layouts.items()}
        if self._region is None:
            (fd, slots), *more = self._files
            first = next(iter(caches.values()))
            self._region = first.map_region(fd, slots=slots, slot_bytes=self._slot_bytes, more=more)
        return Session(caches, self._region)

    def _keep_trying(self) -> None:
        delay = RETRY_S_MIN
        while (wanted := self._wanted) is not None:
            session, refused = None, False
            try:
                session = self._open(wanted)
            except (Unavailable, DeadlineExceeded):
                pass
            except (LayoutMismatch, InvalidArgument) as error:
                logger.error("p2pkv: the agent refuses this engine, its KV cache is not shared: %s", error)
                refused = True
            except (P2PKVError, OSError) as error:
                logger.warning("p2pkv: opening the cache failed, trying again: %s", error)
            with self._changed:
                if self._wanted is wanted and (session is not None or refused):
                    self.current, self._wanted = session, None
                    if session is not None:
                        logger.info(self._found)
                    return
                self._changed.wait_for(lambda: self._wanted is not wanted, delay)
            delay = min(2 * delay, RETRY_S_MAX)
