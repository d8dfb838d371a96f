"""Zero-copy access to blocks that are pinned in the agent's arena."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Self

from p2pkv.client.connection import Connection
from p2pkv.client.gets import STATUSES, pin_blocks
from p2pkv.errors import InvalidArgument
from p2pkv.types import Status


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
        statuses = bytearray()
        parts = pin_blocks(connection, namespace, keys, size, statuses, deadline, hold=True)
        with contextlib.closing(parts), contextlib.suppress(InvalidArgument):  # the blocks' status is LOST
            for part in parts:
                self._leases.append((connection, part.lease))
                for at, offset in part.blocks():
                    self.blocks[at] = connection.arena[offset : offset + size]
        self.statuses = list(map(STATUSES.__getitem__, statuses))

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
