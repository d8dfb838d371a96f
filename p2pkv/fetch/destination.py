"""The interfaces through which the fetcher accesses the local block store, the block index and the transports."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

import msgspec

from p2pkv._native import BlockRange
from p2pkv.fetch.plan import Source, SourceRuns
from p2pkv.index.chain import Chain
from p2pkv.ranges import Ranges
from p2pkv.transport.base import Transport
from p2pkv.types import Status


class Fetched(msgspec.Struct, frozen=True):
    """The result of a fetch for a group of KV blocks, which are identified by their positions in the request.

    Status OK means that the blocks are now in the local block store. ``placed`` is True if the blocks were also copied
    to the destination addresses that the caller supplied.
    """

    positions: Ranges
    status: Status
    placed: bool
    own: bool = False  # read from one of this node's own tiers


class Destination(Protocol):
    """The interface to the local block store, into which the fetcher receives KV blocks. All methods are
    non-blocking."""

    def block_bytes(self, namespace: int) -> int:
        """Return the block size of a namespace in bytes, or 0 if the namespace is unknown on this node."""
        ...

    def reserve_range(self, namespace: int, hashes: Sequence[bytes]) -> tuple[BlockRange, bytes]:
        """Reserve slots in the local block store. Return a slot or a hole, and a status, for each hash.

        The status is OK (reserved), EXISTS (already stored), BUSY (being written) or NO_SPACE.
        """
        ...

    def publish(self) -> None:
        """Announce the block store's pending changes, such as committed and evicted blocks, to the other nodes."""
        ...

    def abort_range(self, slots: BlockRange) -> object:
        """Free those of the slots that are still reserved."""
        ...

    def quarantine_range(self, slots: BlockRange, token: tuple[str, int]) -> object:
        """Withhold those of the slots that are still reserved from reuse, until the transport clears ``token``."""
        ...


HoldersOf = Callable[[Chain], SourceRuns]
"""Callback that returns the sources of blocks according to the block index, without this node's own DRAM cache."""

PickTransport = Callable[[Source], Transport]
"""Callback that returns the transport to use for the next block request to a source."""

OnFetched = Callable[[Fetched], None]
"""Callback that receives the results of a KV block fetch as they become known. Each requested block is reported exactly
once.
"""
