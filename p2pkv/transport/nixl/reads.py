"""Read from peers through the NIXL worker process, and quarantine the destination memory of abandoned reads.

* A read is split into batches. A batch is reported after it has arrived completely, and its memory is not written to
  afterwards.
* A NIXL transfer cannot be cancelled. When the caller abandons a read (:meth:`NixlRead.leave`), the batches in flight
  are *quarantined*: their memory may still be written to until ``on_clear`` is called with the read's token.
* The quarantine has a size limit and a time limit. If either is exceeded, the NIXL worker process is killed, which is
  the only reliable way to stop a transfer.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from p2pkv.errors import DeadlineExceeded, P2PKVError
from p2pkv.ranges import Ranges
from p2pkv.transport.nixl import messages as wire
from p2pkv.transport.nixl.slices import DESCRIPTOR_BYTES_MAX
from p2pkv.transport.nixl.supervisor import NixlProcess, RequestCallbacks
from p2pkv.wire.peer import NixlEndpoint

BATCHES: Final = 16
"""Number of batches per NIXL read, unless that makes them shorter than ``BATCH_S``.

Batching lets checksum verification overlap with the transfer. Each batch costs the event loop about 0.2 ms.
"""
BATCH_S: Final = 0.01
BATCH_BYTES_MIN: Final = 1 << 20
BATCH_BYTES_MAX: Final = 256 << 20
BATCH_BLOCKS_MAX: Final = 4_096

WINDOW_BYTES_MIN: Final = 16 << 20
WINDOW_BYTES_MAX: Final = 2 << 30
"""Maximum size in bytes of a NIXL read's window, which limits the read's data in flight.

At least two batches are always allowed in flight. If the read is abandoned, the destination memory of the batches in
flight cannot be reused until they end.

Only the event loop starts new batches, so the window must be large enough to keep the links busy while the loop does
other work. Eight 400 Gb/s links transfer 2 GB in 5 ms.
"""
QUARANTINED_WINDOWS: Final = 4
"""A window grows only as far as this many fit in the quarantine."""
OFFSET_BYTES: Final = 8


class ReadBlocks(NamedTuple):
    """The blocks of a read: their offsets in the remote and the local arena, as packed uint64, and their length."""

    remote: bytes
    local: bytes
    block_bytes: int


class Batch(NamedTuple):
    """One NIXL transfer: the bytes ``part`` of each of a read's ``blocks``. Only huge blocks have several parts."""

    blocks: range
    part: range

    @property
    def size_bytes(self) -> int:
        """The number of bytes transferred."""
        return len(self.blocks) * len(self.part)


class NixlRead:
    """One NIXL read of blocks from a peer's arena into the local arena, with a few batches in flight at a time.

    Created by :meth:`NixlReads.begin`. The future ``over`` resolves to None on success, or to the error that ended the
    read. If the read is abandoned, its ID ``token`` is passed to the ``on_clear`` callback once the destination memory
    is safe to reuse.
    """

    _tokens: Final = itertools.count(1)

    def __init__(
        self,
        reads: NixlReads,
        owner: NixlEndpoint,
        blocks: ReadBlocks,
        on_received: Callable[[Batch], None],
        window_bytes: int,
    ) -> None:
        self.over: asyncio.Future[P2PKVError | None] = asyncio.get_running_loop().create_future()
        self.token = next(self._tokens)
        self._reads = reads
        self._owner = owner
        self._blocks = blocks
        self._on_landed = on_received
        self._waiting = deque(cut(len(blocks.local) // OFFSET_BYTES, blocks.block_bytes, window_bytes // 2))
        self._window_bytes = max(WINDOW_BYTES_MIN, window_bytes)
        self._in_flight: dict[Batch, int] = {}  # batch -> its size in bytes

    @property
    def in_flight_bytes(self) -> int:
        """The total size in bytes of this read's batches in flight."""
        return sum(self._in_flight.values())

    def end(self, error: P2PKVError | None) -> None:
        """Finish the NIXL read with the given error, or successfully if ``error`` is None, and start no more batches.
        Does nothing if the read has already finished.
        """
        if not self.over.done():
            self.over.set_result(error)

    def leave(self) -> Ranges:
        """Abandon the NIXL read, and return the indices of the blocks that in-flight transfers may still write to.

        If any indices are returned, the ``on_clear`` callback is called after those transfers have ended. The callback
        never runs before the caller yields to the event loop.
        """
        self.end(DeadlineExceeded("the NIXL read was abandoned"))
        if self._in_flight:
            self._reads.quarantine(self)
        return Ranges.join(batch.blocks for batch in self._in_flight)

    def advance(self) -> None:
        """Start more batches until the read's window of bytes in flight is full."""
        while self._waiting and (len(self._in_flight) < 2 or self.in_flight_bytes < self._window_bytes):
            batch = self._waiting.popleft()
            self._in_flight[batch] = batch.size_bytes
            callbacks = RequestCallbacks(self.end, partial(self._on_batch_ended, batch))
            self._reads.transfer(self._owner, self._blocks, batch, callbacks)

    def _on_batch_ended(self, batch: Batch) -> None:
        del self._in_flight[batch]
        if self.over.done():
            if not self._in_flight:
                self._reads.clear(self)
            return
        self._on_landed(batch)
        if self._waiting:
            self.advance()
        elif not self._in_flight:
            self.end(None)


class NixlReads:
    """Starts NIXL reads, and tracks quarantined memory: destination buffers that abandoned reads may still write to.

    Args:
        quarantine_bytes_max: maximum number of quarantined bytes. If it is exceeded, the NIXL worker process is killed
            to stop the transfers.
        quarantine_s: maximum time in seconds that a read's memory stays quarantined before the NIXL worker process is
            killed.
        on_clear: callback that receives an abandoned read's ID when the read's destination memory is safe to reuse.
    """

    def __init__(
        self,
        process: NixlProcess,
        *,
        quarantine_bytes_max: int = 1 << 30,
        quarantine_s: float = 30.0,
        on_clear: Callable[[int], None],
    ) -> None:
        self._process = process
        self._bytes_max = quarantine_bytes_max
        self._age_max_s = quarantine_s
        self._on_clear = on_clear
        self._quarantine: dict[NixlRead, asyncio.TimerHandle] = {}

    @property
    def quarantined_bytes(self) -> int:
        """The number of bytes that abandoned NIXL reads may still write to."""
        return sum(read.in_flight_bytes for read in self._quarantine)

    def begin(
        self, owner: NixlEndpoint, blocks: ReadBlocks, on_received: Callable[[Batch], None], bytes_per_s: float = 0.0
    ) -> NixlRead:
        """Start reading blocks from a connected peer's arena, whose expected throughput is ``bytes_per_s``.

        The callback ``on_received`` is called with each batch that has arrived completely. When the read has ended or
        timed out, the caller must call :meth:`NixlRead.leave` to learn which blocks may still be written to.
        """
        total_bytes = len(blocks.local) // OFFSET_BYTES * blocks.block_bytes
        wanted_bytes = 2 * max(total_bytes // BATCHES, int(bytes_per_s * BATCH_S))
        window_bytes = min(wanted_bytes, WINDOW_BYTES_MAX, self._bytes_max // QUARANTINED_WINDOWS)
        read = NixlRead(self, owner, blocks, on_received, window_bytes)
        read.advance()
        return read

    def transfer(self, owner: NixlEndpoint, blocks: ReadBlocks, batch: Batch, request: RequestCallbacks) -> None:
        """Send one batch of a read to the NIXL process. NIXL checks that all addresses are in registered memory."""
        base = self._process.ready.base if self._process.ready is not None else 0
        some, skip = slice(batch.blocks.start * OFFSET_BYTES, batch.blocks.stop * OFFSET_BYTES), batch.part.start
        remote_base = min(owner.base + skip, wire.ADDRESS_MAX)  # the peer chose its base
        local, remote = blocks.local[some], blocks.remote[some]
        self._process.ask(wire.Read(owner.name, len(batch.part), base + skip, local, remote_base, remote), request)

    def quarantine(self, read: NixlRead) -> None:
        """Track an abandoned NIXL read whose transfers may still write to memory.

        The NIXL worker process is killed to stop the transfers if abandoned reads have too many bytes in flight, or if
        this read does not end in time.
        """
        self._quarantine[read] = asyncio.get_running_loop().call_later(
            self._age_max_s, self._process.kill, f"an abandoned read was in quarantine for {self._age_max_s} s"
        )
        if self.quarantined_bytes > self._bytes_max:
            self._process.kill(f"{self.quarantined_bytes} bytes are in quarantine, which exceeds transport.quarantine")
        else:
            self._process.check_liveness()

    def clear(self, read: NixlRead) -> None:
        """Stop tracking an abandoned NIXL read whose last transfer has ended, and report that its memory is safe to
        reuse.
        """
        timer = self._quarantine.pop(read, None)
        if timer is not None:
            timer.cancel()
            self._on_clear(read.token)


def cut(count: int, block_bytes: int, batch_bytes: int) -> list[Batch]:
    """Divide ``count`` blocks into batches of about ``batch_bytes``, within the limits on a batch."""
    parts = [range(block_bytes)[at : at + DESCRIPTOR_BYTES_MAX] for at in range(0, block_bytes, DESCRIPTOR_BYTES_MAX)]
    batch_bytes = min(max(batch_bytes, BATCH_BYTES_MIN), BATCH_BYTES_MAX)
    step = min(max(1, batch_bytes // block_bytes), BATCH_BLOCKS_MAX)
    return [Batch(range(count)[first : first + step], part) for first in range(0, count, step) for part in parts]
