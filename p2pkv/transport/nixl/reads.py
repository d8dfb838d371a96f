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
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

from p2pkv.errors import DeadlineExceeded, P2PKVError
from p2pkv.transport.nixl import messages as wire
from p2pkv.transport.nixl.supervisor import NixlProcess, RequestCallbacks
from p2pkv.wire.peer import NixlEndpoint

BATCHES: Final = 16
"""Target number of batches per NIXL read.

Batching lets checksum verification overlap with the transfer. Each batch adds about 100 us of overhead in the agent and
the NIXL worker process together.
"""
BATCH_BYTES_MIN: Final = 1 << 20
BATCH_BYTES_MAX: Final = 64 << 20
BATCH_RUNS_MAX: Final = 512

WINDOW_BYTES_MIN: Final = 16 << 20
WINDOW_BYTES_MAX: Final = 256 << 20
"""Maximum size in bytes of a NIXL read's window, which limits the read's data in flight.

The window is one eighth of the read's size, clamped between ``WINDOW_BYTES_MIN`` and this value. At least two batches
are always allowed in flight. If the read is abandoned, the destination memory of the batches in flight cannot be reused
until they end.

Only the event loop starts new batches, so the window must be large enough to keep the link busy while the loop does
other work. A 400 Gb/s link transfers 250 MB in 5 ms.
"""


class ReadRange(NamedTuple):
    """A block, or part of one, to read over NIXL. Offsets are bytes from the start of the remote and local arenas."""

    remote_offset: int
    local_offset: int
    length: int


class NixlRead:
    """One NIXL read of byte ranges from a peer's arena into the local arena, with a few batches in flight at a time.

    Created by :meth:`NixlReads.begin`. The future ``over`` resolves to None on success, or to the error that ended the
    read. If the read is abandoned, its ID ``token`` is passed to the ``on_clear`` callback once the destination memory
    is safe to reuse.
    """

    _tokens: Final = itertools.count(1)

    def __init__(
        self, reads: NixlReads, owner: NixlEndpoint, runs: Sequence[ReadRange], on_received: Callable[[range], None]
    ) -> None:
        self.over: asyncio.Future[P2PKVError | None] = asyncio.get_running_loop().create_future()
        self.token = next(self._tokens)
        self._reads = reads
        self._owner = owner
        self._runs = runs
        self._on_landed = on_received
        self._waiting = deque(cut([run.length for run in runs]))
        total = sum(run.length for run in runs)
        self._window_bytes = min(max(WINDOW_BYTES_MIN, 2 * total // BATCHES), WINDOW_BYTES_MAX)
        self._in_flight: dict[range, int] = {}  # batch -> its size in bytes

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

    def leave(self) -> frozenset[int]:
        """Abandon the NIXL read, and return the indices of the byte ranges that in-flight transfers may still write to.

        If any indices are returned, the ``on_clear`` callback is called after those transfers have ended. The callback
        never runs before the caller yields to the event loop.
        """
        self.end(DeadlineExceeded("the NIXL read was abandoned"))
        if self._in_flight:
            self._reads.quarantine(self)
        return frozenset(i for batch in self._in_flight for i in batch)

    def advance(self) -> None:
        """Start more batches until the read's window of bytes in flight is full."""
        while self._waiting and (len(self._in_flight) < 2 or self.in_flight_bytes < self._window_bytes):
            batch = self._waiting.popleft()
            runs = self._runs[batch.start : batch.stop]
            self._in_flight[batch] = sum(run.length for run in runs)
            self._reads.transfer(self._owner, runs, RequestCallbacks(self.end, partial(self._on_batch_ended, batch)))

    def _on_batch_ended(self, batch: range) -> None:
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

    def begin(self, owner: NixlEndpoint, runs: Sequence[ReadRange], on_received: Callable[[range], None]) -> NixlRead:
        """Start reading byte ranges from a connected peer's arena into the local arena.

        The callback ``on_received`` is called with the indices of the ranges that have arrived completely. When the
        read has ended or timed out, the caller must call :meth:`NixlRead.leave` to learn which ranges may still be
        written to.
        """
        read = NixlRead(self, owner, runs, on_received)
        read.advance()
        return read

    def transfer(self, owner: NixlEndpoint, runs: Sequence[ReadRange], request: RequestCallbacks) -> None:
        """Send one batch of a read to the NIXL process. NIXL checks that all addresses are in registered memory."""
        base = self._process.ready.base if self._process.ready is not None else 0
        local = [(base + run.local_offset, run.length, 0) for run in runs]
        remote = [(owner.base + run.remote_offset, run.length, 0) for run in runs]
        self._process.ask(wire.Read(owner.name, local, remote), request)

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


def cut(lengths: Sequence[int]) -> list[range]:
    """Group adjacent byte ranges, given by their lengths, into batches of bounded size."""
    bytes_max = min(max(sum(lengths) // BATCHES, BATCH_BYTES_MIN), BATCH_BYTES_MAX)
    batches, first, size = [], 0, 0
    for i, length in enumerate(lengths):
        if i > first and (size + length > bytes_max or i - first == BATCH_RUNS_MAX):
            batches.append(range(first, i))
            first, size = i, 0
        size += length
    return [*batches, range(first, len(lengths))]
