"""Reads from peers through the NIXL process, and the quarantine of those that were given up.

* A read's pieces are told when they have landed whole; no byte of them changes after that.
* Nobody can call a transfer off. What is in flight of a read that its caller leaves (:meth:`Read.leave`) is in
  *quarantine*: it may still be written to, until ``on_clear`` names the read.
* Quarantine is bounded in bytes and time. Beyond either the process is killed: the one sure way to stop a transfer.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

from p2pkv.errors import DeadlineExceeded, P2PKVError
from p2pkv.transport import nixl_wire as wire
from p2pkv.transport.nixl_process import NixlProcess, Request
from p2pkv.wire.peer import NixlEndpoint

PIECES: Final = 16
"""A read is cut into about so many, of whole runs: the first are proven while the rest is on its way, and little is
left to prove after the last. Each costs some 100 us of two processes' time."""
PIECE_BYTES_MIN: Final = 1 << 20
PIECE_BYTES_MAX: Final = 64 << 20
PIECE_RUNS_MAX: Final = 512

WINDOW_BYTES_MIN: Final = 16 << 20
WINDOW_BYTES_MAX: Final = 256 << 20
"""A read has an eighth of its bytes in flight, within these limits, and at least two pieces. That is also what an
abandoned read keeps in quarantine. The event loop refills the window, and a link of 400 Gb/s moves 250 MB while the
loop is busy for 5 ms."""


class Run(NamedTuple):
    """A block of a read, or part of one. Offsets are bytes from the start of the owner's and of the own arena."""

    remote_offset: int
    local_offset: int
    length: int


class Read:
    """Runs of a peer's arena on their way into ours, a few pieces at a time. Made by :meth:`Reads.begin`.

    ``over`` is done when all runs have landed, or with the error that ended the read. ``token`` names it.
    """

    _tokens: Final = itertools.count(1)

    def __init__(
        self, reads: Reads, owner: NixlEndpoint, runs: Sequence[Run], on_landed: Callable[[range], None]
    ) -> None:
        self.over: asyncio.Future[P2PKVError | None] = asyncio.get_running_loop().create_future()
        self.token = next(self._tokens)
        self._reads = reads
        self._owner = owner
        self._runs = runs
        self._on_landed = on_landed
        self._waiting = deque(cut([run.length for run in runs]))
        total = sum(run.length for run in runs)
        self._window_bytes = min(max(WINDOW_BYTES_MIN, 2 * total // PIECES), WINDOW_BYTES_MAX)
        self._flying: dict[range, int] = {}  # pieces, and how long they are

    @property
    def flying_bytes(self) -> int:
        """So many may land."""
        return sum(self._flying.values())

    def end(self, error: P2PKVError | None) -> None:
        """Ask for no more."""
        if not self.over.done():
            self.over.set_result(error)

    def leave(self) -> frozenset[int]:
        """The caller is about to free the memory: the runs that may still be written to. If there are any,
        ``on_clear`` is called when there are none: not before the caller awaits something."""
        self.end(DeadlineExceeded("the read was given up"))
        if self._flying:
            self._reads.quarantine(self)
        return frozenset(i for piece in self._flying for i in piece)

    def advance(self) -> None:
        """Have more pieces in flight, if there is room."""
        while self._waiting and (len(self._flying) < 2 or self.flying_bytes < self._window_bytes):
            piece = self._waiting.popleft()
            runs = self._runs[piece.start : piece.stop]
            self._flying[piece] = sum(run.length for run in runs)
            self._reads.transfer(self._owner, runs, Request(self.end, partial(self._ended, piece)))

    def _ended(self, piece: range) -> None:
        del self._flying[piece]
        if self.over.done():
            if not self._flying:
                self._reads.clear(self)
            return
        self._on_landed(piece)
        if self._waiting:
            self.advance()
        elif not self._flying:
            self.end(None)


class Reads:
    """See the module's docstring.

    Args:
        quarantine_bytes_max, quarantine_s: more in quarantine than this, or for longer, and the process is killed.
        on_clear: called with a read's token when nothing of it is in quarantine any more.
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
        self._quarantine: dict[Read, asyncio.TimerHandle] = {}

    @property
    def quarantined_bytes(self) -> int:
        """What may still be written by reads that were left."""
        return sum(read.flying_bytes for read in self._quarantine)

    def begin(self, owner: NixlEndpoint, runs: Sequence[Run], on_landed: Callable[[range], None]) -> Read:
        """Read runs of a connected peer's arena into the own one.

        ``on_landed(some)``: these runs have landed whole. The caller leaves the read when it is over or late.
        """
        read = Read(self, owner, runs, on_landed)
        read.advance()
        return read

    def transfer(self, owner: NixlEndpoint, runs: Sequence[Run], request: Request) -> None:
        """Have one piece of a read transferred. NIXL checks that all of it is registered memory."""
        base = self._process.ready.base if self._process.ready is not None else 0
        local = [(base + run.local_offset, run.length, 0) for run in runs]
        remote = [(owner.base + run.remote_offset, run.length, 0) for run in runs]
        self._process.ask(wire.Read(owner.name, local, remote), request)

    def quarantine(self, read: Read) -> None:
        """A read was left with something in flight."""
        self._quarantine[read] = asyncio.get_running_loop().call_later(
            self._age_max_s, self._process.kill, f"a read was in quarantine for {self._age_max_s} s"
        )
        if self.quarantined_bytes > self._bytes_max:
            self._process.kill(f"{self.quarantined_bytes} bytes are in quarantine")
        else:
            self._process.check_life()

    def clear(self, read: Read) -> None:
        """Nothing of the read is in flight any more."""
        timer = self._quarantine.pop(read, None)
        if timer is not None:
            timer.cancel()
            self._on_clear(read.token)


def cut(lengths: Sequence[int]) -> list[range]:
    """Pieces of adjacent runs."""
    most = min(max(sum(lengths) // PIECES, PIECE_BYTES_MIN), PIECE_BYTES_MAX)
    pieces, first, size = [], 0, 0
    for i, length in enumerate(lengths):
        if i > first and (size + length > most or i - first == PIECE_RUNS_MAX):
            pieces.append(range(first, i))
            first, size = i, 0
        size += length
    return [*pieces, range(first, len(lengths))]
