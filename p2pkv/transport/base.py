"""The transport interface, and the store operations that a transport may use.

A *pull* transfers KV blocks from a peer (the owner) into reserved slots of the local arena. A block is *settled* once
the transport has committed or aborted its slot and reported the outcome. Every implementation must follow these rules:

1. The reading node initiates each transfer. A node never writes into a peer's memory.
2. A block is committed with ``Status.OK`` only if its xxh3_128 matches the checksum that the owner computed when
   storing
   the block. All other settled blocks are aborted. The caller aborts the slots that are unsettled when the pull ends.
3. :meth:`Transport.pull` returns by its deadline, whatever the peer does, and reports peer failures as statuses, never
   as exceptions. It waits for an unresponsive peer until the deadline, unless the caller cancels the pull.
4. After a failed pull, only the slots that the result lists in ``unsafe`` may still be written to. The caller must not
   reuse these slots until the transport calls ``on_clear`` with the result's token.
5. A lease keeps the owner's blocks pinned while they are read. The lease is released afterwards, or expires.
6. A pull's asyncio task is never cancelled. The pull ends at its deadline, when the transport stops, or soon after its
   cancel token is triggered. By then its writes have stopped, except to the slots in ``unsafe``.
7. All methods run on the event loop thread and never block it for longer than a system call.
"""

from __future__ import annotations

from array import array
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple, Protocol

from p2pkv._native import BlockRange
from p2pkv.errors import DeadlineExceeded
from p2pkv.ranges import EMPTY, Ranges
from p2pkv.types import Status

STATUSES: Final = {int(status): status for status in Status}
"""Maps the status byte in a peer's response to its :class:`Status`."""


class PinnedBlocks(Protocol):
    """The result of pinning KV blocks for a peer. See :class:`p2pkv.store.base.PinnedRange`."""

    @property
    def lease_id(self) -> int: ...
    @property
    def ttl_s(self) -> float: ...
    @property
    def blocks(self) -> BlockRange: ...
    @property
    def considered(self) -> int: ...


class BlockSource(Protocol):
    """The store operations that a transport needs to serve blocks to peers."""

    def pin_range(self, namespace: int, hashes: Sequence[bytes], ttl_s: float, holder: int) -> PinnedBlocks:
        """Pin locally stored KV blocks for at most ``ttl_s`` seconds. The blocks count against the lease quota of
        ``holder``, the ID of the requesting node.

        Raises:
            Busy: the requesting node's lease quota is used up, or the lease table is full.
            LayoutMismatch, InvalidArgument: this node cannot serve blocks of the namespace.
        """
        ...

    def release(self, lease: int, holder: int) -> bool:
        """Release a node's lease. Return True if the lease had not expired."""
        ...


NO_PLACES: Final = array("Q")
"""The ``places`` of a request whose blocks go only to the arena. Never modified."""

OnProgress = Callable[[Ranges, bytes, bytes, int], None]
"""Progress callback of a block transfer from a peer, called on the event loop thread.

The arguments are:

* the indices of the blocks that were just committed or aborted;
* one status byte per block;
* one flag byte per block, 1 if the block was also copied into the engine's shared memory;
* the number of payload bytes received so far.

Each block is reported once. Reports may come in any order; within one, the bytes follow the ascending indices.
Shared storage cannot count partial blocks, and sends empty reports while they arrive.
"""


class CancelToken:
    """A token that cancels a pull early, for example because its blocks are not needed or another source is faster."""

    __slots__ = ("_ends", "cancelled")

    def __init__(self) -> None:
        self.cancelled = False
        self._ends: list[Callable[[], object]] = []

    def on_cancel(self, callback: Callable[[], object]) -> None:
        """Register a callback to run on cancellation. If the token is already cancelled, run the callback immediately.

        The callback may be called after the transfer has already finished.
        """
        if self.cancelled:
            callback()
        else:
            self._ends.append(callback)

    def __call__(self) -> None:
        """Cancel the pull by running the registered callbacks. Repeated calls have no effect."""
        callbacks, self._ends, self.cancelled = self._ends, [], True
        for callback in callbacks:
            callback()


class PullRequest(NamedTuple):
    """A request to read blocks from one peer. Block ``hashes[i]`` is received into the arena slot ``slots[i]``.

    If ``places[i]`` is present and not 0, the block is also copied to that address in an engine's shared memory.
    Nothing is written to the address after the deadline.
    """

    node: int
    namespace: int
    hashes: Sequence[bytes]
    slots: BlockRange  # without holes
    deadline_s: float  # from now
    on_progress: OnProgress
    cancel: CancelToken
    places: array[int] = NO_PLACES
    release_now: bool = False  # the peer is waiting to reuse the slots, as for staged or forwarded blocks

    def select(self, indices: Ranges) -> tuple[BlockRange, array[int]]:
        """Return the arena slots and the engine-side destination addresses of the blocks at the given indices."""
        start, stop = indices.start, indices.stop
        slots = self.slots[start:stop]
        if len(indices) < len(slots):
            slots = slots.select(indices.shift(-start).flags(stop - start))
        return slots, indices.pick_words(self.places)


class PullResult(NamedTuple):
    """The result of reading KV blocks from a peer, with one status byte per requested block.

    Attributes:
        reason: human-readable cause of a failure.
        unsafe: indices of the destination arena slots that an unfinished transfer may still write to. The slots can be
            reused after the transport calls its ``on_clear`` callback with ``token``.
        waited_s: seconds from sending the request to the first byte of any response; 0 if there was no response.
        setup_s: seconds spent connecting before the request was sent.
    """

    statuses: bytes
    bytes_moved: int
    reason: str = ""
    unsafe: Ranges = EMPTY
    token: int = 0
    waited_s: float = 0.0
    setup_s: float = 0.0


def is_timeout(error: BaseException) -> bool:
    """Return whether the error means that the peer did not respond, as opposed to a refused or broken connection."""
    return isinstance(error, DeadlineExceeded | TimeoutError) or isinstance(error.__cause__, TimeoutError)


class Transport(Protocol):
    """Interface for transferring blocks from a peer, for example over TCP or NIXL.

    Implementations must follow the rules in :mod:`p2pkv.transport.base`.
    """

    @property
    def name(self) -> str: ...

    async def start(self) -> None:
        """Start the transport, so that it can read KV blocks from peers and serve blocks to peers.

        Raises:
            TransportUnavailable: the transport cannot run on this host. The exception's hint names the missing
                requirement.
        """
        ...

    async def stop(self) -> None:
        """End all transfers and release all resources, in bounded time."""
        ...

    async def pull(self, request: PullRequest) -> PullResult: ...

    def setup_s(self, node: int) -> float:
        """Return the expected seconds needed to connect to the node, or 0 if already connected."""
        ...

    async def prepare(self, node: int) -> None:
        """Connect to a peer ahead of a block transfer. The attempt has a timeout. Failures are ignored, because the
        next transfer retries the connection.
        """
        ...

    def peer_gone(self, node: int) -> None:
        """Drop the connections and cached state of a node that is unreachable or has left."""
        ...


RunPull = Callable[[Transport, PullRequest], Awaitable[PullResult]]
"""A function that runs a pull on a transport, under the same rules as :meth:`Transport.pull`."""
