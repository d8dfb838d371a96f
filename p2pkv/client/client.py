"""The client for the local agent. It connects lazily, reconnects automatically, and honors every deadline.

The client has two thread-safe kinds of methods. *Blocking calls* (``open``, ``put``, ``get_into``, ``match``) each have
a deadline. *Jobs* (``submit_match``, ``store``, ``load``) never block, so an engine can start them within a scheduler
step. :meth:`AgentClient.poll` collects the results of jobs.

If the agent exits, reads return misses, other blocking calls raise :class:`AgentUnavailable`, and in-flight jobs
complete with ``lost=True``. The next call reconnects with backoff, then reopens the caches and registers the
shared-memory regions again.

A forked child process opens its own connection on its first call. The child inherits the parent's shared-memory
regions, but not the parent's jobs.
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
    """A thread-safe client for the agent on this host, which connects lazily and reconnects automatically.

    Args:
        socket_path: path of the agent's Unix socket. Defaults to ``$P2PKV_SOCKET``, then to the standard locations.
        name: the label that the agent shows for this connection. Processes with the same name count as one engine if
            they differ in their layouts' ``rank``, or in a suffix such as " rank 1".
    """

    def __init__(self, socket_path: str | os.PathLike[str] | None = None, *, name: str = "") -> None:
        super().__init__(socket_path, name)

    def open(self, layout: Layout, *, deadline_ms: int = CONNECT_MS) -> Cache:
        """Open the cache namespace for KV blocks of the model and block format that ``layout`` describes.

        Raises:
            LayoutMismatch: this or another client uses the same cache with a different KV cache layout, unless they
                are two of p2pkv's connectors. The error's ``fields`` attribute lists the differences.
            InvalidArgument: the layout is invalid.
            AgentUnavailable, DeadlineExceeded: the agent is unreachable, or did not respond in time.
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
        """Warm up the local cache by prefetching up to ``top_bytes`` of the blocks that peers used most recently.

        The warm-up uses only free memory and runs in the background at low priority, so this call returns immediately.
        If ``top_bytes`` is 0, no warm-up is started and the current progress is returned.

        Raises:
            InvalidArgument: a numeric argument is invalid.
            Busy: a warm-up is already running.
            AgentUnavailable, DeadlineExceeded: the agent is unreachable, or did not respond in time.
        """
        request = Warm(whole(top_bytes, "top_bytes", MASK64), milliseconds(within_ms, "within_ms"), bool(stop))
        deadline = time.monotonic() + CONNECT_MS / 1000
        return self.connection(deadline).request(request, Warming, deadline=deadline)
