"""The interfaces through which the fetcher accesses the local block store, the block index and the transports."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol, TypeVar

import msgspec

from p2pkv.fetch.plan import Source
from p2pkv.transport.base import Slot, Transport
from p2pkv.types import Status


class Fetched(msgspec.Struct, frozen=True):
    """The result of a fetch for a group of KV blocks, which are identified by their positions in the request.

    Status OK means that the blocks are now in the local block store. ``placed`` is True if the blocks were also copied
    to the destination addresses that the caller supplied.
    """

    positions: Sequence[int]
    status: Status
    placed: bool
    own: bool = False  # read from one of this node's own tiers


P = TypeVar("P", bound=Slot)


class Destination(Protocol[P]):
    """The interface to the local block store, into which the fetcher receives KV blocks. All methods are
    non-blocking."""

    def block_bytes(self, namespace: int) -> int:
        """Return the block size of a namespace in bytes, or 0 if the namespace is unknown on this node."""
        ...

    def reserve_all(self, namespace: int, keys: Sequence[bytes]) -> tuple[list[P], bytes]:
        """Reserve a slot in the local block store for each KV block key. Return the reserved slots and one status per
        key.

        The status is OK (reserved), EXISTS (already stored), BUSY (being written) or NO_SPACE.
        """
        ...

    def publish(self) -> None:
        """Announce the block store's pending changes, such as committed and evicted blocks, to the other nodes."""
        ...

    def abort(self, slot: P) -> None: ...
    def quarantine(self, slot: P, token: tuple[str, int]) -> None: ...


HoldersOf = Callable[[int, Sequence[bytes]], Sequence[Sequence[Source]]]
"""Callback that takes a namespace and block hashes, and returns the sources of each block according to the block index.
This node's own DRAM cache is not included.
"""

PickTransport = Callable[[Source], Transport]
"""Callback that returns the transport to use for the next block request to a source."""

OnFetched = Callable[[Fetched], None]
"""Callback that receives the results of a KV block fetch as they become known. Each requested block is reported exactly
once.
"""
