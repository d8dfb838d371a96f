"""Read KV blocks by sending GET requests to the agent, for keys that are not in the shared-memory block index.

The agent pins the blocks in its arena while the client copies them.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Sequence
from typing import Final

from p2pkv import _native
from p2pkv.client.connection import Connection
from p2pkv.errors import DeadlineExceeded, InvalidArgument, P2PKVError, RemoteProtocolError
from p2pkv.types import Status
from p2pkv.wire.engine import Get, Got

STATUS_MAX: Final = max(Status)
GET_KEYS: Final = 4_096
"""Maximum number of keys per GET request. A request of this size blocks the agent's event loop for about 5 ms."""

CopyOut = Callable[[Got], list[int]]
"""Callback that copies the blocks found by a GET request out of the arena, and returns each block's final status."""


def get_through_agent(
    connection: Connection,
    namespace: int,
    keys: Sequence[bytes],
    block_bytes: int,
    copy: CopyOut,
    deadline: float,
) -> list[int]:
    """Request blocks from the agent and copy them out as they arrive. Return a status for each key.

    Raises:
        InvalidArgument: the agent rejected the request as invalid.
    """
    known: dict[int, int] = {}
    sent_at = time.monotonic()
    request = Get(namespace, list(keys), max(0, int((deadline - sent_at) * 1000)))
    missing = Status.LOST
    try:
        with contextlib.closing(connection.responses(request, deadline=deadline)) as answers:
            for answer in answers:
                got = validate_got(answer, connection, len(keys), block_bytes)
                try:
                    statuses = copy(got)
                finally:
                    if got.lease:
                        connection.release(got.lease)
                # The lease started after ``asked_at``. If ttl_ms has elapsed since then (for example, this process was
                # stopped), the slots may have been reused during the copy.
                if time.monotonic() - sent_at >= got.ttl_ms / 1000:
                    statuses = [Status.TIMEOUT if status == Status.OK else status for status in statuses]
                known.update(zip(got.indices, statuses, strict=True))
                if not got.more:
                    break
    except InvalidArgument:
        raise
    except DeadlineExceeded:
        missing = Status.TIMEOUT
    except RemoteProtocolError as error:
        connection.mark_broken(str(error))
    except P2PKVError:
        pass  # a disconnected, busy or failing agent means a cache miss
    return [known.get(i, missing) for i in range(len(keys))]


def validate_got(answer: object, connection: Connection, count: int, block_bytes: int) -> Got:
    """Validate the agent's response to a GET request, and return the response.

    Every block reported as found must have the expected size, lie within the arena and be covered by a read lease.
    """
    if not isinstance(answer, Got):
        raise RemoteProtocolError("unexpected response to GET", got=type(answer).__name__)
    if not len(answer.indices) == len(answer.statuses) == len(answer.extents):
        raise RemoteProtocolError("the lists in the agent's GET response differ in length")
    for index, status, extent in zip(answer.indices, answer.statuses, answer.extents, strict=True):
        if index >= count or status > STATUS_MAX:
            raise RemoteProtocolError("the agent's GET response has an invalid block index or status")
        if status != Status.OK:
            continue
        if extent.length != block_bytes or extent.offset + extent.length > len(connection.arena):
            raise RemoteProtocolError("the agent returned a block with the wrong size or outside the arena")
        if not answer.lease:
            raise RemoteProtocolError("the agent returned a block without a lease")
    return answer


def into_buffers(connection: Connection, buffers: Sequence[memoryview], got: Got) -> list[int]:
    """Copy the blocks found by a GET request from the arena into ``buffers``, and return each block's final status."""
    statuses: list[int] = list(got.statuses)
    for at, (index, extent) in enumerate(zip(got.indices, got.extents, strict=True)):
        if statuses[at] == Status.OK:
            block = connection.arena[extent.offset : extent.offset + extent.length]
            if not _native.copy(buffers[index], block):
                statuses[at] = Status.LOST
    return statuses
