"""Memory that an engine shares with its agent, by descriptor: slots of its own, and what puts are copied through."""

from __future__ import annotations

import contextlib
import mmap
import os
import threading
import time
from collections.abc import Callable, Sequence
from typing import Final, cast

from p2pkv.client.arguments import milliseconds
from p2pkv.client.connection import Connection
from p2pkv.client.link import DEADLINE_MS, Link
from p2pkv.errors import AgentUnavailable, Busy, P2PKVError, Unavailable
from p2pkv.types import Status
from p2pkv.wire.engine import Done, MapRegion, Ok, Store, UnmapRegion
from p2pkv.wire.engine_types import ENGINE_PROTOCOL_MAX
from p2pkv.wire.limits import KEYS_MAX

STAGING_BYTES: Final = 32 << 20
"""Allocated at the first put: enough that one copy hides behind the other."""


class Region:
    """Memory of this engine that its agent maps. Made by :meth:`Cache.map_region`."""

    def __init__(self, client: Link, files: Sequence[tuple[int, int]], offset: int, slot_bytes: int) -> None:
        """``files``: descriptors, which are this object's from now on, and the slots in each."""
        self.client = client
        self._files = list(files)
        self.offset = offset
        self.slot_bytes = slot_bytes
        self.slots = sum(slots for _, slots in files)
        self.number = client.add_region(self)

    def announce(self, connection: Connection, deadline: float) -> None:
        """Tell an agent of this region (again)."""
        fds, slots = zip(*self._files, strict=True)
        if len(fds) > 1 and connection.ready.protocol < ENGINE_PROTOCOL_MAX:
            raise Unavailable("the agent is too old for a region of several files", hint="Upgrade it, too.")
        request = MapRegion(self.number, self.offset, self.slot_bytes, slots[0], list(slots[1:]))
        connection.request(request, Ok, deadline=deadline, fds=fds)

    def unmap(self, *, deadline_ms: int = DEADLINE_MS) -> None:
        """Take the memory back: returns once the agent neither reads nor writes it any more.

        Raises:
            DeadlineExceeded: the agent has not said so in time; the memory may still be in use.
        """
        deadline = time.monotonic() + milliseconds(deadline_ms) / 1000
        try:
            self.client.connection(deadline).request(UnmapRegion(self.number), Ok, deadline=deadline)
        except AgentUnavailable:
            pass  # no agent, no use
        self._drop()

    def forget(self) -> None:
        """Drop our side without waiting for the agent, which lets go of the memory once no job of its uses it."""
        if (connection := self.client.live) is not None:
            with contextlib.suppress(P2PKVError):  # else it does so when the connection ends
                connection.submit(UnmapRegion(self.number), lambda answer: None)
        self._drop()

    def _drop(self) -> None:
        self.client.drop_region(self.number)
        while self._files:
            os.close(self._files.pop()[0])


class Staging:
    """Shared memory that blocks are put through, one per client and size of slots. For whoever holds :attr:`lock`."""

    def __init__(self, client: Link, slot_bytes: int) -> None:
        self.lock = threading.Lock()
        self.slots = max(1, min(KEYS_MAX, STAGING_BYTES // slot_bytes))
        self._slot_bytes = slot_bytes
        self._client = client
        self._region: Region | None = None
        self._memory = memoryview(b"")

    @classmethod
    def of(cls, client: Link, slot_bytes: int) -> Staging:
        """The client's own for blocks of this size."""
        found = client.staging.get(slot_bytes) or client.staging.setdefault(slot_bytes, cls(client, slot_bytes))
        return cast(Staging, found)

    def put(
        self, namespace: int, keys: Sequence[bytes], write: Callable[[int, memoryview], object], deadline: float
    ) -> list[Status]:
        """Have the agent store at most :attr:`slots` blocks; ``write`` fills the slot of each."""
        connection = self._client.connection(deadline)
        region = self._region or self._map(connection, deadline)
        for slot in range(len(keys)):
            start = slot * self._slot_bytes
            write(slot, self._memory[start : start + self._slot_bytes])
        left_ms = int(max(0.0, deadline - time.monotonic()) * 1000)
        request = Store(namespace, list(keys), region.number, list(range(len(keys))), left_ms)
        try:
            answer = connection.request(request, Done, deadline=deadline + 0.05)
        except Busy:
            raise  # the agent has not looked at the memory
        except BaseException:  # a signal's handler may raise, too
            self.forget()  # the agent may still be reading: this memory is never written to again
            raise
        return [Status(status) for status in answer.statuses]

    def forget(self) -> None:
        """Let go of the memory; the next put gets another. A put under way keeps it until it is done."""
        region, self._region = self._region, None
        if region is not None:
            region.forget()

    def _map(self, connection: Connection, deadline: float) -> Region:
        length = self.slots * self._slot_bytes
        fd = os.memfd_create("p2pkv-staging", os.MFD_CLOEXEC)
        try:
            os.ftruncate(fd, length)
            self._memory = memoryview(mmap.mmap(fd, length))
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
