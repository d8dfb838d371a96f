"""Shared memory through which an engine exchanges KV blocks with its agent: regions that the engine owns, and staging
buffers for put requests.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Callable, Sequence
from typing import Final, cast

from p2pkv import memfd
from p2pkv.client.arguments import milliseconds
from p2pkv.client.connection import Connection
from p2pkv.client.descriptors import opening_descriptors
from p2pkv.client.link import DEADLINE_MS, Link
from p2pkv.errors import AgentUnavailable, Busy, P2PKVError
from p2pkv.types import Status
from p2pkv.wire.engine import Done, MapRegion, Ok, Store, UnmapRegion
from p2pkv.wire.limits import KEYS_MAX

STAGING_BYTES: Final = 32 << 20
"""Size of the shared-memory staging buffer for put requests, which is allocated on first use. It is large enough to
amortize the round trip to the agent.
"""


class Region:
    """A region of engine memory that is shared with the agent, returned by :meth:`Cache.map_region`."""

    def __init__(self, client: Link, files: Sequence[tuple[int, int]], offset: int, slot_bytes: int) -> None:
        """Create a shared-memory region from a list of files, and take ownership of their descriptors. Each file is
        given as a pair of its descriptor and the number of KV blocks that it holds.
        """
        self.client = client
        self._files = list(files)
        self.offset = offset
        self.slot_bytes = slot_bytes
        self.slots = sum(slots for _, slots in files)
        self.number = client.add_region(self)

    def announce(self, connection: Connection, deadline: float) -> None:
        """Register the region with the agent, initially or after a reconnect."""
        fds, slots = zip(*self._files, strict=True)
        request = MapRegion(self.number, self.offset, self.slot_bytes, slots[0], list(slots[1:]))
        connection.request(request, Ok, deadline=deadline, fds=fds)

    def unmap(self, *, deadline_ms: int = DEADLINE_MS) -> None:
        """Unmap the region, and wait until the agent no longer accesses its memory.

        Raises:
            DeadlineExceeded: the agent did not confirm in time; the memory may still be in use.
        """
        deadline = time.monotonic() + milliseconds(deadline_ms) / 1000
        try:
            self.client.connection(deadline).request(UnmapRegion(self.number), Ok, deadline=deadline)
        except AgentUnavailable:
            pass  # a disconnected agent does not access the memory
        self._drop()

    def forget(self) -> None:
        """Unmap the region without waiting. The agent releases the memory once no job uses it."""
        if (connection := self.client.live) is not None:
            with contextlib.suppress(P2PKVError):  # on failure, the agent unmaps it when the connection closes
                connection.submit(UnmapRegion(self.number), lambda answer: None)
        self._drop()

    def _drop(self) -> None:
        self.client.drop_region(self.number)
        while self._files:
            os.close(self._files.pop()[0])


class Staging:
    """A shared-memory buffer through which put requests pass KV blocks to the agent.

    A client has one such buffer for each block size, rounded up to whole memory pages. Callers must hold :attr:`lock`
    while they use the buffer.
    """

    def __init__(self, client: Link, slot_bytes: int) -> None:
        self.lock = threading.Lock()
        self.slots = max(1, min(KEYS_MAX, STAGING_BYTES // slot_bytes))
        self._slot_bytes = slot_bytes
        self._client = client
        self._region: Region | None = None
        self._memory = memoryview(b"")

    @classmethod
    def of(cls, client: Link, slot_bytes: int) -> Staging:
        """Return the client's staging buffer for KV blocks of the page-aligned size ``slot_bytes``, creating the buffer
        if necessary.
        """
        found = client.staging.get(slot_bytes) or client.staging.setdefault(slot_bytes, cls(client, slot_bytes))
        return cast(Staging, found)

    def put(
        self,
        namespace: int,
        keys: Sequence[bytes],
        write: Callable[[list[memoryview]], object],
        deadline: float,
        before: list[bytes],
    ) -> list[Status]:
        """Write KV blocks to the staging buffer and ask the agent to store them. Return one status per key.

        The callback ``write(buffers)`` fills in one buffer per key. The number of keys must not exceed
        :attr:`slots`, the staging buffer's capacity in blocks. ``before`` has keys that precede ``keys``.
        """
        connection = self._client.connection(deadline)
        region = self._region or self._map(connection, deadline)
        starts = range(0, len(keys) * self._slot_bytes, self._slot_bytes)
        write([self._memory[start : start + self._slot_bytes] for start in starts])
        left_ms = int(max(0.0, deadline - time.monotonic()) * 1000)
        request = Store(namespace, list(keys), region.number, list(range(len(keys))), left_ms, before)
        try:
            answer = connection.request(request, Done, deadline=deadline + 0.05)
        except Busy:
            raise  # the agent has not read the memory
        except BaseException:  # includes exceptions from signal handlers
            self.forget()  # the agent may still be reading, so never write to this buffer again
            raise
        return [Status(status) for status in answer.statuses]

    def forget(self) -> None:
        """Discard the staging buffer, so that the next put request allocates a new one.

        The old buffer stays mapped until any in-flight put request completes.
        """
        region, self._region = self._region, None
        if region is not None:
            region.forget()

    @opening_descriptors()
    def _map(self, connection: Connection, deadline: float) -> Region:
        length = self.slots * self._slot_bytes
        fd = memfd.create("p2pkv-staging")
        try:
            os.ftruncate(fd, length)
            self._memory = memoryview(memfd.map_blocks(fd, length))
        except BaseException:
            os.close(fd)
            raise
        region = Region(self._client, [(fd, self.slots)], 0, self._slot_bytes)
        try:
            region.announce(connection, deadline)
        except BaseException:
            region.forget()
            raise
        self._region = region
        return region
