"""The I/O workers: native threads that receive, prove, copy and checksum blocks, with futures for the event loop.

One instance per agent. What is here runs on the event loop's thread; the bytes move on native threads without the GIL.
Sockets, slots and regions of a job are in use until its future is done.
"""

from __future__ import annotations

import asyncio
import enum
import itertools
import logging
import os
import socket
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple, TypeVar

import msgspec

from p2pkv import _native
from p2pkv.errors import Busy
from p2pkv.transport.base import CallOff, Slot
from p2pkv.types import CHECKSUM_BYTES

log = logging.getLogger(__name__)

TRANSFERS_MAX: Final = 4_096
"""At once, per thread; each is a socket and some hundred bytes."""
NEWS_BYTES: Final = 4 << 20
"""The loop hears of a transfer each time so many bytes have come, and ten times a second while any do."""
THREADS_MAX: Final = 16
"""A thread moves about 3 GB/s over TCP, so this many fill a link of 400 Gb/s."""


def threads_here() -> int:
    """How many threads are worth having for one kind of work: a quarter of the processors, two at least."""
    return max(2, min(THREADS_MAX, len(os.sched_getaffinity(0)) // 4))


class Code(enum.IntEnum):
    """How a transfer ended; mirrors ``p2pkv::Code`` in native/transfer.hpp."""

    OK = 0
    TIMEOUT = 1
    CLOSED = 2
    PROTOCOL = 3
    CANCELLED = 4
    REFUSED = 5


_CODES: Final = tuple(Code)


class Work(enum.IntEnum):
    """What a copy job does; mirrors ``p2pkv::Work`` in native/workers.hpp."""

    COPY = 0
    COPY_HASH = 1
    HASH = 2


class Moved(msgspec.Struct, frozen=True):
    """End of a transfer. ``detail`` is text, or the owner's ERROR body where ``code`` is REFUSED.

    ``waited_s``: until the first byte of the answer; 0 when there was none.
    """

    code: Code
    bytes_moved: int
    detail: bytes
    waited_s: float = 0.0


class Copied(NamedTuple):
    """End of a copy job: per item whether its memory was there, and its digest (zeros when only copied)."""

    ok: bytes
    digests: bytes

    def digest(self, index: int) -> bytes:
        """The 16-byte xxh3_128 of one item."""
        return self.digests[index * CHECKSUM_BYTES : (index + 1) * CHECKSUM_BYTES]


class Proven(NamedTuple):
    """What became of blocks whose bytes were in their slots: a Status each; 1 where they are in their place, too."""

    statuses: bytes
    placed: bytes


T = TypeVar("T")

OnReceived = Callable[[int, bytes, bytes, int], None]
"""(first block that is settled, a Status per block, 1 per block that is in its place, payload bytes so far)."""


class _Transfer(msgspec.Struct, frozen=True):
    future: asyncio.Future[Moved]
    on_received: OnReceived | None
    slots: Sequence[Slot]  # kept alive for the native thread
    receiver: _native.IoEngine


class IoWorkers:
    """See the module's docstring.

    Args:
        store: commits the blocks that are proven.
        arena: the address that the store's offsets count from.
        copy_threads, io_threads: 0: as many as this host is worth.
    """

    def __init__(self, store: _native.Store, arena: int, *, copy_threads: int = 0, io_threads: int = 0) -> None:
        self._store = store
        self._arena = arena
        self._copiers = _native.Workers(copy_threads or threads_here())
        self._receivers = {_native.IoEngine(TRANSFERS_MAX): 0 for _ in range(io_threads or threads_here())}
        """With the number of transfers that each has."""
        self._ids = itertools.count(1)
        self._transfers: dict[int, _Transfer] = {}
        self._jobs: dict[int, tuple[asyncio.Future[Copied | Proven], object]] = {}
        self._loop: asyncio.AbstractEventLoop | None = None

    def start(self) -> None:
        """Attach to the running loop."""
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._copiers.fd, self._on_done)
        for receiver in self._receivers:
            self._loop.add_reader(receiver.fd, self._on_received, receiver)

    def stop(self) -> None:
        """End all transfers as cancelled, finish running copies, join the threads (milliseconds)."""
        for receiver in self._receivers:
            receiver.stop()
            self._on_received(receiver)
        self._copiers.stop()
        self._on_done()
        for future, _ in self._jobs.values():
            future.cancel()
        self._jobs.clear()
        if self._loop is not None:
            for fd in (self._copiers.fd, *(receiver.fd for receiver in self._receivers)):
                self._loop.remove_reader(fd)
            self._loop = None

    async def receive(
        self,
        sock: socket.socket,
        request: bytes,
        slots: Sequence[Slot],
        places: Sequence[int],
        *,
        deadline_s: float,
        on_received: OnReceived,
        call_off: CallOff | None = None,
    ) -> Moved:
        """Send ``request``, receive what GOT brings into its slots, and prove it. Blocks that are not told of are not
        settled: their slots are still reserved.

        ``call_off``: ends it as cancelled, once the I/O thread has let go of memory and socket.
        Cancelling the caller cancels the transfer and still waits until the I/O thread has let go of memory and socket.

        Raises:
            Busy: too many transfers at once; nothing was sent.
        """
        job = next(self._ids)
        receiver = min(self._receivers, key=self._receivers.__getitem__)
        future: asyncio.Future[Moved] = asyncio.get_running_loop().create_future()
        fd = sock.fileno()
        if not receiver.receive(job, fd, request, self._store, self._arena, slots, places, deadline_s, NEWS_BYTES):
            raise Busy("too many transfers at once", limit=TRANSFERS_MAX)
        self._transfers[job] = _Transfer(future, on_received, slots, receiver)
        self._receivers[receiver] += 1
        if call_off is not None:
            call_off.on_call(partial(receiver.cancel, job))
        try:
            return await future
        except asyncio.CancelledError:
            if job in self._transfers:  # memory and socket are in use until its final event
                ended: asyncio.Future[Moved] = asyncio.get_running_loop().create_future()
                self._transfers[job] = _Transfer(ended, None, slots, receiver)
                receiver.cancel(job)
                await _uncancelled(ended)
            raise

    def cancel_receives(self) -> None:
        """End every receive under way as cancelled; their futures follow when the I/O thread has let go of them."""
        for job, transfer in self._transfers.items():
            transfer.receiver.cancel(job)

    async def prove(
        self, slots: Sequence[Slot], places: Sequence[int], checksums: bytes, *, deadline_s: float
    ) -> Proven:
        """The bytes of these blocks are in their slots: checksum them, commit or give up each, and copy them to their
        places. Cancelling the caller does not stop that, and the call still waits for it."""
        job = next(self._ids)
        self._copiers.prove(job, self._store, self._arena, slots, places, checksums, deadline_s)
        proven = await self._job(job, slots)
        assert isinstance(proven, Proven)
        return proven

    async def copy(self, work: Work, items: Sequence[tuple[int, int, int]], *, deadline_s: float = -1.0) -> Copied:
        """Run (destination, source, length) items on the copy threads.

        Nothing is written after ``deadline_s`` (negative: none). Cancelling the caller does not stop the copy, and the
        call still waits for it: the memory is in use until it is done.
        """
        job = next(self._ids)
        self._copiers.submit(job, work, items, deadline_s)
        copied = await self._job(job, None)
        assert isinstance(copied, Copied)
        return copied

    async def _job(self, job: int, kept: object) -> Copied | Proven:
        future: asyncio.Future[Copied | Proven] = asyncio.get_running_loop().create_future()
        self._jobs[job] = future, kept
        return await _uncancelled(future)

    def _on_done(self) -> None:
        for job, ok, digests, statuses in self._copiers.drain():
            future, _ = self._jobs.pop(job)
            if not future.done():
                future.set_result(Proven(statuses, ok) if statuses else Copied(ok, digests))

    def _on_received(self, receiver: _native.IoEngine) -> None:
        for job, final, code, first, statuses, placed, moved, waited, detail in receiver.drain():
            transfer = self._transfers[job]
            if transfer.on_received is not None:
                try:
                    transfer.on_received(first, statuses, placed, moved)
                except Exception:  # the other events are drained already: their transfers would never end
                    log.exception("news of a transfer could not be handled")
            if final:
                del self._transfers[job]
                self._receivers[receiver] -= 1
                if not transfer.future.done():
                    transfer.future.set_result(Moved(_CODES[code], moved, detail, waited))


async def _uncancelled(future: asyncio.Future[T]) -> T:
    """Wait for a future that something else still needs, even while the caller is being cancelled."""
    cancelled: asyncio.CancelledError | None = None
    while not future.done():
        try:
            await asyncio.wait([future])
        except asyncio.CancelledError as error:
            cancelled = error
    if cancelled is not None:
        raise cancelled
    return future.result()
