"""Read KV blocks by sending PIN requests to the agent, for keys that are not in the shared-memory block index.

The agent pins the blocks in its arena while the client copies them.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Generator, Sequence
from itertools import chain
from typing import Final, NamedTuple

from p2pkv import _native
from p2pkv.client.channel import Inbox
from p2pkv.client.connection import Connection
from p2pkv.client.tracing import current_trace, report_read
from p2pkv.errors import DeadlineExceeded, InvalidArgument, P2PKVError, RemoteProtocolError
from p2pkv.types import Status
from p2pkv.wire.engine import Pin, Pinned
from p2pkv.wire.fields import pack_hashes
from p2pkv.wire.limits import KEYS_MAX

STATUS_MAX: Final = max(Status)
STATUSES: Final[dict[int, Status]] = {status: status for status in Status}
REQUESTS_MAX: Final = 4
"""Maximum number of one read's requests in flight. A request stays in flight until its slowest block has arrived."""


class PinnedPart(NamedTuple):
    """Blocks that the agent has pinned under one lease.

    Attributes:
        expires_at: the ``time.monotonic()`` time until which the lease is certainly valid.
        runs: the blocks' positions among the requested keys.
        offsets: each block's offset in the arena.
    """

    lease: int
    expires_at: float
    runs: list[range]
    offsets: memoryview[int]

    def blocks(self) -> zip[tuple[int, int]]:
        """Iterate over each block's position and offset."""
        return zip(chain.from_iterable(self.runs), self.offsets, strict=True)


class _Sent(NamedTuple):
    """A request in flight: the positions of its keys in the read, and the time before it was sent."""

    positions: range
    at: float


class _PinRequests:
    """The requests of one read. The next is sent once the unanswered keys would fill only half a request."""

    def __init__(
        self,
        connection: Connection,
        namespace: int,
        keys: Sequence[bytes],
        block_bytes: int,
        deadline: float,
        *,
        request_keys: int,
        hold: bool,
    ) -> None:
        self._connection = connection
        self._namespace = namespace
        self._keys = keys
        self._block_bytes = block_bytes
        self._deadline = deadline
        self._hold = hold
        self._request_keys = min(request_keys, KEYS_MAX)
        self._inbox = Inbox()
        self._in_flight: dict[int, _Sent] = {}  # by request ID
        self._unsent = range(len(keys))
        self._unanswered = 0

    def fill_window(self) -> bool:
        """Send the next request if it is due. Return whether any request is in flight."""
        is_due = not self._in_flight or self._unanswered <= self._request_keys // 2
        if self._unsent and is_due and len(self._in_flight) < REQUESTS_MAX:
            sent = _Sent(self._unsent[: self._request_keys], time.monotonic())
            request_id = self._connection.send(self._message(sent), self._inbox, deadline=self._deadline)
            self._in_flight[request_id] = sent
            self._unsent = self._unsent[self._request_keys :]
            self._unanswered += len(sent.positions)
        return bool(self._in_flight)

    def receive(self) -> tuple[_Sent, Pinned]:
        """Wait for the next response to any request, so that no lease ages behind another request's slow block."""
        request_id, answer = self._connection.receive(self._inbox, deadline=self._deadline)
        sent = self._in_flight.get(request_id)
        if sent is None:
            raise RemoteProtocolError("the agent responded to a request that had ended")
        pinned = _validate(answer, len(self._connection.arena), len(sent.positions), self._block_bytes)
        self._unanswered -= sum(stop - start for start, stop, _ in pinned.runs)
        if not pinned.more:
            del self._in_flight[request_id]
            self._connection.end_request(self._inbox, request_id)
        return sent, pinned

    def skip_unsent(self) -> None:
        """Send no further request."""
        self._unsent = range(0)

    def close(self) -> None:
        """Abandon the requests in flight."""
        self._connection.close_inbox(self._inbox)

    def _message(self, sent: _Sent) -> Pin:
        keys = list(self._keys[sent.positions.start : sent.positions.stop])
        left_ms = max(0, int((self._deadline - sent.at) * 1000))
        return Pin(self._namespace, pack_hashes(keys), left_ms, self._hold, current_trace())


def pin_blocks(
    connection: Connection,
    namespace: int,
    keys: Sequence[bytes],
    block_bytes: int,
    statuses: bytearray,
    deadline: float,
    *,
    hold: bool = False,
    request_keys: int = KEYS_MAX,
    needs_all: bool = False,
) -> Generator[PinnedPart]:
    """Yield blocks as the agent pins them, and fill ``statuses`` with a byte per key. The caller must release each
    lease, and close the generator.

    Args:
        request_keys: the maximum number of keys per request. Up to 2.5 times as many blocks are pinned at a time.
        needs_all: whether to send no further request once a block has failed.

    Raises:
        InvalidArgument: the agent rejected the request as invalid.
    """
    statuses[:] = bytes([Status.LOST]) * len(keys)
    began = time.monotonic()
    requests = _PinRequests(connection, namespace, keys, block_bytes, deadline, request_keys=request_keys, hold=hold)
    try:
        while requests.fill_window():
            sent, pinned = requests.receive()
            hits = []
            for start, stop, status in pinned.runs:
                run = sent.positions[start:stop]
                statuses[run.start : run.stop] = bytes([status]) * len(run)
                if status == Status.OK:
                    hits.append(run)
                elif needs_all:
                    requests.skip_unsent()
            if pinned.lease:
                # The agent fetches the next blocks while the caller copies these. After an error, the caller must
                # still get this lease, and the next iteration tries again.
                with contextlib.suppress(P2PKVError):
                    requests.fill_window()
                offsets = memoryview(pinned.offsets).cast("Q")
                yield PinnedPart(pinned.lease, sent.at + pinned.ttl_ms / 1000, hits, offsets)
    except InvalidArgument:
        raise
    except DeadlineExceeded:
        if unanswered := statuses.count(Status.LOST):
            report_read(connection, namespace, began, 0, timed_out=unanswered)
        statuses[:] = statuses.replace(bytes([Status.LOST]), bytes([Status.TIMEOUT]))
    except RemoteProtocolError as error:
        connection.mark_broken(str(error))
    except P2PKVError:
        pass  # a disconnected, busy or failing agent means a cache miss
    finally:
        requests.close()


def get_through_agent(
    connection: Connection,
    namespace: int,
    keys: Sequence[bytes],
    block_bytes: int,
    copy: Callable[[PinnedPart], Sequence[int]],
    deadline: float,
    *,
    request_keys: int = KEYS_MAX,
    needs_all: bool = False,
) -> bytearray:
    """Request blocks from the agent, and return a status for each key. ``copy`` copies blocks out of the arena as they
    arrive, and returns the positions that it could not copy. :func:`pin_blocks` describes the options.

    Raises:
        InvalidArgument: the agent rejected the request as invalid.
    """
    statuses = bytearray()
    parts = pin_blocks(
        connection, namespace, keys, block_bytes, statuses, deadline, request_keys=request_keys, needs_all=needs_all
    )
    with contextlib.closing(parts):
        for part in parts:
            try:
                failed = copy(part)
            finally:
                connection.release(part.lease)
            # If the lease has expired, for example because this process was stopped, the slots may have been reused.
            _native.finish_loads()
            if time.monotonic() >= part.expires_at:
                for run in part.runs:
                    statuses[run.start : run.stop] = bytes([Status.TIMEOUT]) * len(run)
            for at in failed:
                statuses[at] = Status.LOST
    return statuses


def _validate(pinned: object, arena_bytes: int, count: int, block_bytes: int) -> Pinned:
    """Return a response after checking that each hit has the expected size, lies within the arena and has a lease."""
    if not isinstance(pinned, Pinned):
        raise RemoteProtocolError("unexpected response to PIN", got=type(pinned).__name__)
    if not all(start < stop <= count and status <= STATUS_MAX for start, stop, status in pinned.runs):
        raise RemoteProtocolError("the agent's response has an invalid block index or status")
    hits = sum(stop - start for start, stop, status in pinned.runs if status == Status.OK)
    if len(pinned.offsets) != 8 * hits:
        raise RemoteProtocolError("the hits and the offsets in the agent's response differ in length")
    if hits:
        if pinned.block_bytes != block_bytes or max(memoryview(pinned.offsets).cast("Q")) + block_bytes > arena_bytes:
            raise RemoteProtocolError("the agent returned a block with the wrong size or outside the arena")
        if not pinned.lease:
            raise RemoteProtocolError("the agent returned a block without a lease")
    return pinned


def into_buffers(arena: memoryview, buffers: Sequence[memoryview], part: PinnedPart) -> list[int]:
    """Copy pinned blocks into the buffers at their positions. Return the positions of inaccessible buffers."""
    return [
        at for at, offset in part.blocks() if not _native.copy(buffers[at], arena[offset : offset + buffers[at].nbytes])
    ]
