"""An asyncio interface to the native threads that receive, verify, copy and checksum blocks.

This module runs on the event loop thread, while native threads move the data without the GIL. The sockets, arena slots
and shared memory passed to a job remain in use until the job's future is done.
"""

from __future__ import annotations

import asyncio
import enum
import itertools
import logging
import os
import socket
from array import array
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple, TypeAlias, TypeVar

import msgspec

from p2pkv import _native
from p2pkv._native import BlockRange
from p2pkv.errors import Busy
from p2pkv.transport.base import CancelToken
from p2pkv.types import CHECKSUM_BYTES

log = logging.getLogger(__name__)

TRANSFERS_MAX: Final = 4_096
"""Maximum number of concurrent transfers per I/O thread. Each needs a socket and a few hundred bytes."""
PROGRESS_BYTES: Final = 4 << 20
"""Minimum number of bytes between progress reports of a fast TCP transfer, which soon reports only every 20 ms.

Progress is also reported when the data pauses, and ten times per second as long as any data arrives.
"""
THREADS_MAX: Final = 16
"""Maximum default number of threads in a native thread pool.

One thread moves about 3 GB/s over TCP, so this many threads saturate a 400 Gb/s link.
"""
COPY_THREADS_MAX: Final = 32
"""Maximum default number of copy threads. One checksums about 14 GB/s, so these keep up with eight 400 Gb/s links."""
LINK_COPY_THREADS: Final = 6
"""The copy threads that keep up with one GPU's saves. Four checksum 48 GB/s, less than PCIe 5 carries."""
OTHER_CPUS: Final = 2
"""CPUs that the copy threads leave to the event loop and the NIXL process."""


def copy_thread_count(host_cpus: int, usable_cpus: float) -> int:
    """Return the default number of threads that copy and checksum blocks: a quarter of the host's CPUs, or as
    many as one GPU needs.

    They stay within the agent's ``usable_cpus``, because exceeding a CPU quota also suspends the event loop.
    """
    wanted = max(LINK_COPY_THREADS, host_cpus // 4)
    return max(2, min(COPY_THREADS_MAX, wanted, int(usable_cpus) - OTHER_CPUS))


def default_thread_count() -> int:
    """Return the default size of a native thread pool: a quarter of the available CPUs, between 2 and 16."""
    return max(2, min(THREADS_MAX, len(os.sched_getaffinity(0)) // 4))


class TransferCode(enum.IntEnum):
    """The result code of a native TCP transfer. Mirrors ``p2pkv::Code`` in native/transfer.hpp."""

    OK = 0
    TIMEOUT = 1
    CLOSED = 2
    PROTOCOL = 3
    CANCELLED = 4
    REFUSED = 5


_CODES: Final = tuple(TransferCode)


class CopyOperation(enum.IntEnum):
    """The operation that a copy job performs. Mirrors ``p2pkv::Work`` in native/workers.hpp."""

    COPY = 0
    COPY_HASH = 1
    HASH = 2


class TransferResult(msgspec.Struct, frozen=True):
    """The result of a native TCP transfer.

    ``detail`` is an error text, or the body of the owner's ERROR message if ``code`` is REFUSED. ``waited_s`` is the
    time to the first byte of the response, or 0 if there was no response.
    """

    code: TransferCode
    bytes_moved: int
    detail: bytes
    waited_s: float = 0.0


class CopyResult(NamedTuple):
    """The result of a memory copy job: a success flag and a checksum for each memory range. The checksums are zero if
    the job only copied the data.
    """

    ok: bytes
    digests: bytes

    def digest(self, index: int) -> bytes:
        """Return the 16-byte xxh3_128 checksum of the copy job's memory range at ``index``."""
        return self.digests[index * CHECKSUM_BYTES : (index + 1) * CHECKSUM_BYTES]


class VerifyResult(NamedTuple):
    """The result of verifying received blocks.

    ``statuses`` has one status byte per block. ``placed`` has one byte per block, 1 if the block was also copied into
    the engine's shared memory.
    """

    statuses: bytes
    placed: bytes


T = TypeVar("T")

Words: TypeAlias = "bytes | bytearray | memoryview | array[int]"
"""Packed 64-bit numbers."""

OnReceived = Callable[[int, bytes, bytes, int], None]
"""Progress callback of a TCP transfer, which reports consecutive blocks that were just committed or aborted.

The arguments are:

* the index of the first reported block;
* one status byte per block;
* one flag byte per block, 1 if the block was also copied into the engine's shared memory;
* the number of payload bytes received so far.
"""


class _Transfer(msgspec.Struct, frozen=True):
    future: asyncio.Future[TransferResult]
    on_received: OnReceived | None
    slots: BlockRange  # kept alive for the native thread
    receiver: _native.IoEngine


class IoWorkers:
    """An agent's native thread pools for receiving, verifying and copying blocks.

    Args:
        store: the store to which verified blocks are committed.
        arena: base address of the arena, to which the store's offsets are relative.
        copy_threads, io_threads: pool sizes; 0 chooses a size from the number of CPUs.
    """

    def __init__(self, store: _native.Store, arena: int, *, copy_threads: int = 0, io_threads: int = 0) -> None:
        self._store = store
        self._arena = arena
        self._copiers = _native.Workers(copy_threads or default_thread_count())
        self._receivers = {_native.IoEngine(TRANSFERS_MAX): 0 for _ in range(io_threads or default_thread_count())}
        """The native receive threads, each mapped to its number of running transfers."""
        self._ids = itertools.count(1)
        self._transfers: dict[int, _Transfer] = {}
        self._jobs: dict[int, tuple[asyncio.Future[CopyResult | VerifyResult], object]] = {}
        self._loop: asyncio.AbstractEventLoop | None = None

    def start(self) -> None:
        """Register the native threads' completion file descriptors with the running event loop."""
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._copiers.fd, self._on_done)
        for receiver in self._receivers:
            self._loop.add_reader(receiver.fd, self._on_received, receiver)

    def stop(self) -> None:
        """Cancel all transfers, finish running copies and join the threads. This takes milliseconds."""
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
        slots: BlockRange,
        places: array[int],
        *,
        deadline_s: float,
        on_received: OnReceived,
        cancel: CancelToken | None = None,
    ) -> TransferResult:
        """Send a GET request to a peer, receive the KV blocks into their arena slots, and verify their checksums.

        The callback ``on_received`` reports blocks as they are committed or aborted. The slots of unreported blocks
        remain reserved.

        Triggering the ``cancel`` token or cancelling the calling task cancels the transfer. In both cases, this call
        waits until the I/O thread has stopped using the slots and the socket.

        Raises:
            Busy: too many transfers are in flight. The request was not sent.
        """
        job = next(self._ids)
        receiver = min(self._receivers, key=self._receivers.__getitem__)
        future: asyncio.Future[TransferResult] = asyncio.get_running_loop().create_future()
        fd = sock.fileno()
        if not receiver.receive(job, fd, request, self._store, self._arena, slots, places, deadline_s, PROGRESS_BYTES):
            raise Busy("cannot start the TCP transfer: too many transfers are in flight", limit=TRANSFERS_MAX)
        self._transfers[job] = _Transfer(future, on_received, slots, receiver)
        self._receivers[receiver] += 1
        if cancel is not None:
            cancel.on_cancel(partial(receiver.cancel, job))
        try:
            return await future
        except asyncio.CancelledError:
            if job in self._transfers:  # memory and socket are in use until its final event
                ended: asyncio.Future[TransferResult] = asyncio.get_running_loop().create_future()
                self._transfers[job] = _Transfer(ended, None, slots, receiver)
                receiver.cancel(job)
                await _uncancelled(ended)
            raise

    def cancel_receives(self) -> None:
        """Cancel all running transfers. Each future completes once its I/O thread has stopped the transfer."""
        for job, transfer in self._transfers.items():
            transfer.receiver.cancel(job)

    async def verify(
        self, slots: BlockRange, places: array[int], checksums: bytes, *, deadline_s: float
    ) -> VerifyResult:
        """Verify the checksums of received blocks, then commit the valid blocks and abort the invalid ones.

        Valid blocks are also copied to their addresses in ``places``, which point into an engine's shared memory. If
        the calling task is cancelled, verification continues, and this call still waits for it to finish.
        """
        job = next(self._ids)
        self._copiers.verify(job, self._store, self._arena, slots, places, checksums, deadline_s)
        verified = await self._job(job, slots)
        assert isinstance(verified, VerifyResult)
        return verified

    async def copy_blocks(
        self,
        work: CopyOperation,
        to: Words,
        source: Words,
        length: int,
        *,
        to_base: int = 0,
        source_base: int = 0,
        deadline_s: float = -1.0,
    ) -> CopyResult:
        """Copy or checksum blocks of one length, given by their offsets from two base addresses, on the copy threads.

        ``to`` is empty if the blocks are only hashed. Nothing is written after ``deadline_s`` seconds, unless that is
        negative. If the calling task is cancelled, this call still waits for the copy, because the memory is in use.
        """
        job = next(self._ids)
        self._copiers.submit_blocks(job, work, to, source, length, to_base, source_base, deadline_s)
        copied = await self._job(job, None)
        assert isinstance(copied, CopyResult)
        return copied

    async def _job(self, job: int, keep_alive: object) -> CopyResult | VerifyResult:
        future: asyncio.Future[CopyResult | VerifyResult] = asyncio.get_running_loop().create_future()
        self._jobs[job] = future, keep_alive
        try:
            return await future
        except asyncio.CancelledError:
            if job in self._jobs:  # the memory is in use until the job ends
                self._jobs[job] = (future := future.get_loop().create_future()), keep_alive
                await _uncancelled(future)
            raise

    def _on_done(self) -> None:
        for job, ok, digests, statuses in self._copiers.drain():
            future, _ = self._jobs.pop(job)
            if not future.done():
                future.set_result(VerifyResult(statuses, ok) if statuses else CopyResult(ok, digests))

    def _on_received(self, receiver: _native.IoEngine) -> None:
        for job, final, code, first, statuses, placed, moved, waited, detail in receiver.drain():
            transfer = self._transfers[job]
            if transfer.on_received is not None:
                try:
                    transfer.on_received(first, statuses, placed, moved)
                except Exception:  # the other events are drained already: their transfers would never end
                    log.exception("the progress callback of a TCP transfer raised an exception")
            if final:
                del self._transfers[job]
                self._receivers[receiver] -= 1
                if not transfer.future.done():
                    transfer.future.set_result(TransferResult(_CODES[code], moved, detail, waited))


async def _uncancelled(future: asyncio.Future[T]) -> T:
    """Await a future, shielding it from cancellation.

    If the calling task is cancelled, keep waiting, and raise the CancelledError after the future is done.
    """
    cancelled: asyncio.CancelledError | None = None
    while not future.done():
        try:
            await asyncio.wait([future])
        except asyncio.CancelledError as error:
            cancelled = error
    if cancelled is not None:
        raise cancelled
    return future.result()
