"""The engine's handle on its agent: connects lazily, reconnects by itself, never waits longer than it was allowed.

Two ways to work, both thread-safe. *Blocking calls* (open, put, get_into, match) have a deadline each. *Jobs*
(submit_match, store, load) wait for nobody and are collected by :meth:`AgentClient.poll`: for a scheduler's step.

When the agent goes away, blocking calls raise :class:`AgentUnavailable` (or count as misses, where that is the answer a
cache gives), running jobs come back with ``lost=True``, and the next use reconnects, with backoff, and tells the new
agent again which layouts and regions are in use.

A child that the process forks has a connection of its own from its first call on. Regions are its own, too, but their
memory is the parent's; jobs that the parent has submitted are the parent's alone.
"""

from __future__ import annotations

import os
import time

from p2pkv.client.arguments import layout_of, milliseconds, whole
from p2pkv.client.cache import Cache
from p2pkv.client.link import CONNECT_MS, Link
from p2pkv.types import MASK64, Layout
from p2pkv.wire.engine import Open, Opened, Warm, Warming


class AgentClient(Link):
    """See the module's docstring.

    Args:
        socket_path: the agent's Unix socket; ``None`` = ``$P2PKV_SOCKET``, else wherever one listens.
        name: shown by the agent beside this connection.
    """

    def __init__(self, socket_path: str | os.PathLike[str] | None = None, *, name: str = "") -> None:
        super().__init__(socket_path, name)

    def open(self, layout: Layout, *, deadline_ms: int = CONNECT_MS) -> Cache:
        """Use a layout's namespace.

        Raises:
            LayoutMismatch: another engine of this cell keeps the same cache with another layout; ``fields`` says where.
            InvalidArgument: the layout itself is impossible.
            AgentUnavailable, DeadlineExceeded: no agent, or no answer in time.
        """
        request = Open(layout_of(layout))
        deadline = time.monotonic() + milliseconds(deadline_ms) / 1000
        answer = self.connection(deadline).request(request, Opened, deadline=deadline)
        with self._lock:
            cache = self._caches.get(answer.namespace)
            if not isinstance(cache, Cache):
                cache = self._caches[answer.namespace] = Cache(self, layout, answer.namespace)
            return cache

    def warm(self, top_bytes: int = 0, *, within_ms: int = 600_000, stop: bool = False) -> Warming:
        """Have the agent pull what its peers used last, ``top_bytes`` of it, into what memory it has free: in the
        background, behind all that anybody waits for. Returns at once; call it with 0 bytes to hear how it goes.

        Raises:
            InvalidArgument: a number that cannot be. Busy: it is warming up already.
            AgentUnavailable, DeadlineExceeded: no agent, or no answer in time.
        """
        request = Warm(whole(top_bytes, "top_bytes", MASK64), milliseconds(within_ms, "within_ms"), bool(stop))
        deadline = time.monotonic() + CONNECT_MS / 1000
        return self.connection(deadline).request(request, Warming, deadline=deadline)
