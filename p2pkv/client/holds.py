"""Zero-copy access to blocks that are pinned in the agent's arena."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Sequence
from typing import Self

from p2pkv.client.connection import Connection
from p2pkv.client.gets import GET_KEYS, validate_got
from p2pkv.errors import DeadlineExceeded, P2PKVError
from p2pkv.types import Status
from p2pkv.wire.engine import Keep


class Hold:
    """A context manager for KV blocks that are pinned in the agent's arena, returned by :meth:`Cache.hold`.

    ``statuses`` holds one status per key. ``blocks`` holds one read-only memory view per key, or None for a block that
    could not be pinned.

    The views stay valid until :meth:`release` is called, even if the connection is lost or the agent restarts. A pin
    that is not released expires after one day.
    """

    def __init__(self, count: int, status: Status = Status.LOST) -> None:
        self.statuses = [status] * count
        self.blocks: list[memoryview | None] = [None] * count
        self._leases: list[tuple[Connection, int]] = []

    @property
    def connection(self) -> Connection:
        """The connection on which the blocks are pinned. At least one block must be pinned."""
        return self._leases[0][0]

    def take(self, connection: Connection, namespace: int, keys: Sequence[bytes], size: int, deadline: float) -> None:
        """Ask the agent to fetch and pin KV blocks, and record each block's status and memory view."""
        try:
            for first in range(0, len(keys), GET_KEYS):
                batch, left_ms = list(keys[first : first + GET_KEYS]), max(0, int((deadline - time.monotonic()) * 1000))
                answers = connection.responses(Keep(namespace, batch, left_ms), deadline=deadline)
                with contextlib.closing(answers):
                    while self._add(connection, next(answers), first, len(batch), size):
                        pass
        except DeadlineExceeded:
            self.statuses = [Status.TIMEOUT if status is Status.LOST else status for status in self.statuses]
        except P2PKVError:
            pass

    def _add(self, connection: Connection, answer: object, first: int, count: int, size: int) -> bool:
        got = validate_got(answer, connection, count, size)
        if got.lease:
            self._leases.append((connection, got.lease))
        for index, status, extent in zip(got.indices, got.statuses, got.extents, strict=True):
            self.statuses[first + index] = Status(status)
            if status == Status.OK:
                self.blocks[first + index] = connection.arena[extent.offset : extent.offset + size]
        return got.more

    def release(self) -> None:
        """Unpin the blocks. Their views must not be used afterwards. Idempotent."""
        self.blocks = [None] * len(self.blocks)
        while self._leases:
            connection, lease = self._leases.pop()
            connection.release(lease)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()
