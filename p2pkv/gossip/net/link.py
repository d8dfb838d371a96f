"""One authenticated control connection to a peer, carrying gossip messages, requests and replies.

The node that opened the connection sends requests, and the node that accepted the connection sends replies. Both nodes
send gossip messages. Replies are matched to requests by request id. Ids are never reused on a connection, so a late
reply cannot be matched to the wrong request.

Use this module only on the event loop's thread.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from time import monotonic
from typing import Final, Protocol, cast

import msgspec

from p2pkv.errors import (
    Busy,
    DeadlineExceeded,
    LayoutMismatch,
    LocalProtocolError,
    P2PKVError,
    PeerUnavailable,
    RemoteProtocolError,
    Unavailable,
)
from p2pkv.gossip.auth.sealed import Incarnation
from p2pkv.types import NodeId
from p2pkv.wire import checkpoints, curve, deletions, eviction, hand_over, pages, pool, prefetch, protect, retention
from p2pkv.wire.fields import Delete, Deleted
from p2pkv.wire.frame import Frame, FrameDecoder
from p2pkv.wire.peer import (
    CODEC,
    Bye,
    Examine,
    Examined,
    HotKeys,
    HotKeysRequest,
    NixlConnect,
    NixlEndpointReply,
    NodeStats,
    NodeStatsRequest,
    PeerError,
    PeerType,
    Pin,
    Pinned,
    Prepare,
    Prepared,
    Recheck,
    Rechecked,
    Release,
    Released,
    Replicate,
    Replicated,
    Suspect,
    Suspected,
)

IN_FLIGHT_MAX: Final = 256
"""Maximum number of requests in flight per control connection. Peers normally reply within a deadline, so reaching this
limit means that the peer is stuck.
"""
CLOSE_TIMEOUT_S: Final = 1.0
"""Seconds to let a closing connection flush before aborting it, in case the peer has stopped reading."""

ANSWERS: Final[dict[type[msgspec.Struct], type[msgspec.Struct]]] = {  # the reply type for every request type
    Pin: Pinned,
    Release: Released,
    NixlConnect: NixlEndpointReply,
    Suspect: Suspected,
    HotKeysRequest: HotKeys,
    Replicate: Replicated,
    Prepare: Prepared,
    Recheck: Rechecked,
    hand_over.HandOver: hand_over.HandedOver,
    checkpoints.Attach: checkpoints.Attached,
    pool.Keep: pool.Kept,
    pool.AskPrice: pool.Price,
    pool.Offer: pool.Offered,
    pool.Collect: pool.Collected,
    pool.Claim: pool.Claimed,
    pool.Withdraw: pool.Withdrawn,
    retention.Grant: retention.Granted,
    retention.Revoke: retention.Revoked,
    retention.PlaceLease: retention.Retained,
    retention.EndLease: retention.RetentionEnded,
    prefetch.PrefetchBlocks: prefetch.BlocksPrefetched,
    protect.Protect: protect.Protected,
    Delete: Deleted,
    deletions.Append: deletions.Appended,
    deletions.SyncLog: deletions.LogSynced,
    deletions.HeldKeys: Deleted,
    NodeStatsRequest: NodeStats,
    curve.Simulate: curve.Simulated,
    pages.LeaseRuns: pages.RunsLeased,
    pages.DescribePool: pages.PoolDescribed,
    pages.ReleasePages: pages.PagesReleased,
    Examine: Examined,
    eviction.Evict: eviction.EvictProgress,
}


class LinkOwner(Protocol):
    """The callbacks through which a :class:`PeerLink` reports its events."""

    @property
    def on_request(self) -> Callable[[PeerLink, int, msgspec.Struct], None]: ...
    def on_made(self, link: PeerLink) -> None: ...
    def on_message(self, link: PeerLink, payload: bytes) -> None: ...
    def on_malformed(self, link: PeerLink, error: RemoteProtocolError) -> None: ...
    def on_end(self, link: PeerLink, reason: str, *, broken: bool) -> None: ...


class PeerLink(asyncio.Protocol):
    """A control connection to one peer.

    Args:
        address: the peer's listening address.
        owner: the object whose callbacks are notified of the connection's events.
        dialed: True if this node opened the connection and sends requests. False if this node accepted the connection
            and sends replies.
        queue_bytes_max: maximum number of bytes queued for sending. The connection is closed if this limit is exceeded.
    """

    def __init__(
        self, incarnation: Incarnation, address: str, owner: LinkOwner, *, dialed: bool, queue_bytes_max: int,
        counters: Counter[str],
    ) -> None:  # fmt: skip
        self.incarnation = incarnation
        self.address = address
        self.dialed = dialed
        self.answering = 0
        """The number of the peer's requests that this node is currently handling."""
        self.used_at = monotonic()
        """The monotonic time at which data was last sent or received."""
        self.gone = asyncio.Event()
        """An event that is set when the connection's socket has closed."""
        self._owner = owner
        self._queue_bytes_max = queue_bytes_max
        self._counters = counters
        self._decoder = FrameDecoder()
        self._transport: asyncio.Transport
        self._next_id = 0
        self._waiting: dict[int, tuple[asyncio.Future[msgspec.Struct], type[msgspec.Struct]]] = {}
        self._bye_received = False
        self._closed = ""  # why

    @property
    def node_id(self) -> NodeId:
        """The node id of the peer."""
        return NodeId(self.incarnation.node)

    @property
    def closed(self) -> bool:
        """Whether the control connection is closed for both sending and receiving."""
        return bool(self._closed)

    @property
    def in_flight(self) -> int:
        """The number of sent requests that are awaiting a reply."""
        return len(self._waiting)

    @property
    def queued_bytes(self) -> int:
        """The number of bytes in the control connection's write buffer."""
        return self._transport.get_write_buffer_size()

    async def request(self, message: msgspec.Struct, deadline_s: float) -> msgspec.Struct:
        """Send a request to the peer and return its reply.

        Raises:
            PeerUnavailable: the connection is closed or closes while waiting, or the peer is shutting down.
            DeadlineExceeded: no reply arrived within ``deadline_s``.
            Busy: too many requests are in flight, or the peer reports that it is busy.
            LayoutMismatch, RemoteProtocolError: the peer rejected the request, or sent the wrong reply type.
        """
        answer_type = ANSWERS.get(type(message))
        if answer_type is None or not self.dialed:
            raise LocalProtocolError("cannot send this request type on this peer link", request=type(message).__name__)
        if len(self._waiting) >= IN_FLIGHT_MAX:
            raise Busy("too many requests in flight to one peer", node=self.node_id, limit=IN_FLIGHT_MAX)
        self._next_id = request_id = self._next_id + 1
        if not self.send(CODEC.encode(message, request_id)):
            raise self._unavailable()
        future: asyncio.Future[msgspec.Struct] = asyncio.get_running_loop().create_future()
        self._waiting[request_id] = (future, answer_type)
        try:
            async with asyncio.timeout(deadline_s):
                return await future
        except TimeoutError as error:
            what = type(message).__name__
            raise DeadlineExceeded(
                "peer did not answer in time", node=self.node_id, request=what, seconds=deadline_s
            ) from error
        finally:
            del self._waiting[request_id]

    def reply(self, request_id: int, answer: msgspec.Struct) -> None:
        """Send the reply to a peer's request, or drop it if the connection is closed."""
        self.send(CODEC.encode(answer, request_id))

    def send(self, frame: bytes) -> bool:
        """Queue a frame for sending. Return False if the connection is closed."""
        if self.closed:
            return False
        self.used_at = monotonic()
        self._counters["bytes_sent"] += len(frame)
        self._counters["frames_sent"] += 1
        self._transport.write(frame)
        if self.queued_bytes > self._queue_bytes_max:
            self._counters["slow_readers"] += 1
            self._end("send queue overflow: the peer reads too slowly", broken=True)
            self._transport.abort()
        return not self.closed

    def close(self, reason: str) -> None:
        """Flush the queued frames and close the connection. Requests in flight fail immediately."""
        if not self.closed:
            self._end(reason, broken=False)
            self._transport.close()
            asyncio.get_running_loop().call_later(CLOSE_TIMEOUT_S, self._transport.abort)

    def abort(self) -> None:
        """Close the socket immediately, discarding queued frames."""
        self._transport.abort()

    # --- asyncio.Protocol callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the asyncio transport, and notify the connection's owner that the connection is ready."""
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transports do not inherit from it
        self._owner.on_made(self)

    def data_received(self, data: bytes) -> None:
        """Decode received bytes and dispatch each complete frame."""
        self.used_at = monotonic()
        self._counters["bytes_received"] += len(data)
        try:
            for frame in self._decoder.feed(data):
                if self.closed:  # an earlier frame may have closed the link
                    return
                self._counters["frames_received"] += 1
                self._dispatch(frame)
        except RemoteProtocolError as error:
            self._owner.on_malformed(self, error)

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail the requests in flight and notify the owner that the socket has closed."""
        self._end(str(exc) if exc is not None else "closed by the peer", broken=not self._bye_received)
        self.gone.set()

    def _dispatch(self, frame: Frame) -> None:
        if frame.type == PeerType.LETTER:
            self._owner.on_message(self, frame.body)
            return
        message = CODEC.decode(frame)
        if isinstance(message, Bye):
            self._bye_received = True
        elif isinstance(message, PeerError) and frame.request_id == 0:
            self._counters["refused_by_peer"] += 1
            self.close(f"the peer reported an error: {message.code}: {message.message}")
        elif self.dialed and (type(message) in ANSWERS.values() or isinstance(message, PeerError)):
            self._on_reply(frame.request_id, message)
        elif not self.dialed and type(message) in ANSWERS:
            self._owner.on_request(self, frame.request_id, message)
        else:
            raise RemoteProtocolError("unexpected frame type on a peer connection", type=frame.type)

    def _on_reply(self, request_id: int, message: msgspec.Struct) -> None:
        if not 0 < request_id <= self._next_id:
            raise RemoteProtocolError("received a reply to a request that was never sent", request_id=request_id)
        future, answer_type = self._waiting.get(request_id, (None, None))
        if future is None or answer_type is None or future.done():
            return  # the request has timed out
        if isinstance(message, PeerError):
            future.set_exception(error_from_peer(message, self.node_id))
        elif isinstance(message, answer_type):
            future.set_result(message)
        else:
            wanted, got = answer_type.__name__, type(message).__name__
            error = RemoteProtocolError("the peer sent the wrong reply type", expected=wanted, got=got)
            future.set_exception(error)
            raise error

    def _end(self, reason: str, *, broken: bool) -> None:
        if self.closed:
            return
        self._closed = reason
        for future, _ in self._waiting.values():
            if not future.done():
                future.set_exception(self._unavailable())
        self._owner.on_end(self, reason, broken=broken)

    def _unavailable(self) -> PeerUnavailable:
        return PeerUnavailable("the connection to the peer is closed", node=self.node_id, reason=self._closed)


def error_from_peer(error: PeerError, node: NodeId) -> P2PKVError:
    """Convert a peer's ERROR message to the corresponding local exception."""
    text = f"peer rejected the request: {error.message}"
    match error.code:
        case "busy":
            return Busy(text, node=node)
        case "layout":
            return LayoutMismatch(text, fields=tuple(error.fields), node=node)
        case "draining":
            return PeerUnavailable(text, node=node)
        case _:
            return RemoteProtocolError(text, node=node, code=error.code)


def peer_error(error: P2PKVError) -> PeerError:
    """Convert a local exception to an ERROR message for the peer, omitting the exception's private context."""
    match error:
        case LayoutMismatch():
            return PeerError("layout", error.message[:1024], list(error.fields)[:32])
        case Unavailable():
            return PeerError("busy", error.message[:1024])
        case RemoteProtocolError():
            return PeerError("protocol", error.message[:1024])
        case _:
            return PeerError("internal", error.message[:1024])
