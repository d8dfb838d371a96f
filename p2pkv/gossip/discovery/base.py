"""The interface for discovering seed nodes. A seed is only an address through which this node tries to join the
cluster. Discovery never decides which nodes are alive.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

from p2pkv.wire.peer import Address

SEEDS_MAX: Final = 1_024
"""Maximum number of seed addresses accepted from one discovery source."""

Found = Callable[[list[Address]], None]
"""Callback that receives a discovery source's complete current seed list, replacing the previous list."""


class Discovery(Protocol):
    """A source of seed addresses. Used only on the event loop's thread.

    :meth:`start` must return quickly and continue in the background. A failed lookup is logged and retried, and earlier
    results stay valid. :meth:`stop` must end every task and close every socket. A source never publishes secrets.
    """

    async def start(self, found: Found) -> None:
        """Start discovery, and call ``found`` whenever the list of seeds changes."""

    async def stop(self) -> None:
        """Stop discovery and release its tasks and sockets."""
