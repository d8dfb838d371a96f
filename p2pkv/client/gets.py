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
from p2pkv.client.connection import Connection
from p2pkv.client.tracing import current_trace, report_read
from p2pkv.errors import DeadlineExceeded, InvalidArgument, P2PKVError, RemoteProtocolError
from p2pkv.types import Status
from p2pkv.wire.engine import Get, Got, Keep, Pin, Pinned
from p2pkv.wire.fields import PACKED_READS, pack_hashes
from p2pkv.wire.legacy_reads import from_got
from p2pkv.wire.limits import KEYS_MAX

STATUS_MAX: Final = max(Status)
STATUSES: Final[dict[int, Status]] = {status: status for status in Status}
GET_KEYS: Final = 4_096
"""Maximum number of keys per request to an agent up to 1.1.0, whose event loop needs about 5 ms for them."""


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


def pin_blocks(
    connection: Connection,
    namespace: int,
    keys: Sequence[bytes],
    block_bytes: int,
    statuses: bytearray,
    deadline: float,
    *,
    hold: bool = False,
) -> Generator[PinnedPart]:
    """Yield blocks as the agent pins them, and fill ``statuses`` with a byte per key. The caller must release each
    lease, and close the generator.

    Raises:
        InvalidArgument: the agent rejected the request as invalid.
    """
    packed = PACKED_READS in connection.ready.features
    step = KEYS_MAX if packed else GET_KEYS
    statuses[:] = bytes([Status.LOST]) * len(keys)
    began = time.monotonic()
    try:
        for first in range(0, len(keys), step):
            batch, sent_at = list(keys[first : first + step]), time.monotonic()
            left_ms = max(0, int((deadline - sent_at) * 1000))
            legacy = Keep if hold else Get
            request = (
                Pin(namespace, pack_hashes(batch), left_ms, hold, current_trace())
                if packed
                else legacy(namespace, batch, left_ms)
            )
            with contextlib.closing(connection.responses(request, deadline=deadline)) as answers:
                for answer in answers:
                    pinned, hits = _validate(answer, len(connection.arena), len(batch), block_bytes), []
                    for start, stop, status in pinned.runs:
                        statuses[first + start : first + stop] = bytes([status]) * (stop - start)
                        if status == Status.OK:
                            hits.append(range(first + start, first + stop))
                    if pinned.lease:
                        offsets = memoryview(pinned.offsets).cast("Q")
                        yield PinnedPart(pinned.lease, sent_at + pinned.ttl_ms / 1000, hits, offsets)
                    if not pinned.more:
                        break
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


def get_through_agent(
    connection: Connection,
    namespace: int,
    keys: Sequence[bytes],
    block_bytes: int,
    copy: Callable[[PinnedPart], Sequence[int]],
    deadline: float,
) -> bytearray:
    """Request blocks from the agent, and return a status for each key. ``copy`` copies blocks out of the arena as they
    arrive, and returns the positions that it could not copy.

    Raises:
        InvalidArgument: the agent rejected the request as invalid.
    """
    statuses = bytearray()
    with contextlib.closing(pin_blocks(connection, namespace, keys, block_bytes, statuses, deadline)) as parts:
        for part in parts:
            try:
                failed = copy(part)
            finally:
                connection.release(part.lease)
            # If the lease has expired, for example because this process was stopped, the slots may have been reused.
            if time.monotonic() >= part.expires_at:
                for run in part.runs:
                    statuses[run.start : run.stop] = bytes([Status.TIMEOUT]) * len(run)
            for at in failed:
                statuses[at] = Status.LOST
    return statuses


def _validate(answer: object, arena_bytes: int, count: int, block_bytes: int) -> Pinned:
    """Return a response after checking that each hit has the expected size, lies within the arena and has a lease."""
    pinned = from_got(answer) if isinstance(answer, Got) else answer
    if not isinstance(pinned, Pinned):
        raise RemoteProtocolError("unexpected response to GET or PIN", got=type(answer).__name__)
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
