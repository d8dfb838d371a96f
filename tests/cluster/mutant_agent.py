"""Run ``p2pkv agent`` with a safeguard removed, to prove that the tests detect its absence.

Usage: ``python mutant_agent.py no-hold,no-check --socket ...``

``no-hold`` lets leased blocks be evicted. ``no-check`` accepts blocks that fail their checksum.

With kept memory, ``no-fence`` reuses slots that an earlier run may still access, and ``stale-directory`` leaves that
run's block directory valid. ``hasty`` removes the delays that could hide either fault. ``lazy`` verifies
adopted blocks only on request. ``patient`` allows for NIXL's slow handshake over emulated devices.

The other mutations make an owner misreport NIXL leases. ``boast`` claims that every lease lasts an hour and was still
valid on release. ``wrong-places`` reports each block at another block's offset. ``no-places`` reports offsets beyond
the arena.
"""

from __future__ import annotations

import ctypes
import sys
import time
from array import array
from collections.abc import Callable, Sequence
from typing import Any

import xxhash
from msgspec.structs import replace

from p2pkv import _native, fence
from p2pkv.agent import daemon
from p2pkv.cli import main
from p2pkv.store import slot_table
from p2pkv.store.dram import DramStore
from p2pkv.store.verifier import Verifier
from p2pkv.transport.base import PullRequest, PullResult
from p2pkv.transport.io_workers import IoWorkers
from p2pkv.transport.nixl import transport as nixl_transport
from p2pkv.transport.nixl.transport import NixlTransport
from p2pkv.transport.tcp.transport import TcpTransport
from p2pkv.types import Status
from p2pkv.wire.peer import Pin, Pinned, Release, Released


def no_hold() -> None:
    """Make eviction ignore leases."""
    made = DramStore.__init__

    def make(store: DramStore, *args: Any, **options: Any) -> None:
        made(store, *args, **options)
        store.core.ignore_leases_for_tests(True)

    DramStore.__init__ = make  # type: ignore[method-assign]


def no_check() -> None:
    """Store blocks that fail their checksum, and report them as OK in progress updates and in the result."""
    for transport in (TcpTransport, NixlTransport):
        original = transport.pull

        async def pull(
            self: TcpTransport | NixlTransport,
            request: PullRequest,
            original: Callable[..., object] = original,
        ) -> PullResult:
            def on_news(indices: Sequence[int], statuses: bytes, placed: bytes, moved_bytes: int) -> None:
                for i, status in zip(indices, statuses, strict=True):
                    if status == Status.REJECTED:
                        store_unverified(self._io, request.slots[i])
                request.on_progress(indices, statuses.replace(REJECTED, OK), placed, moved_bytes)

            result = await original(self, request._replace(on_progress=on_news))
            assert isinstance(result, PullResult)
            return result._replace(statuses=result.statuses.replace(REJECTED, OK))

        transport.pull = pull  # type: ignore[method-assign, assignment]


OK, REJECTED = bytes([Status.OK]), bytes([Status.REJECTED])


def store_unverified(io: IoWorkers, slot: Any) -> None:
    """Store the unverified contents of an aborted slot under the key that was requested."""
    content = ctypes.string_at(io._arena + slot.offset, slot.length)
    slots, _ = io._store.reserve_range(slot.namespace, [slot.key], time.monotonic())
    block = slots[0]
    assert isinstance(block, _native.Block)
    ctypes.memmove(io._arena + block.offset, content, len(content))
    io._store.commit_range(slots, xxhash.xxh3_128_digest(content), time.monotonic())


def misreport_leases(change: Callable[[Pinned], Pinned]) -> None:
    """Apply ``change`` to every lease response before it is sent, and report every released lease as valid."""
    pin, release = NixlTransport._on_pin, NixlTransport._on_release

    def on_pin(self: NixlTransport, requester: Any, request: Pin) -> Pinned:
        return change(pin(self, requester, request))

    def on_release(self: NixlTransport, requester: Any, request: Release) -> Released:
        release(self, requester, request)
        return Released(True)

    NixlTransport._on_pin = on_pin  # type: ignore[method-assign, assignment]
    NixlTransport._on_release = on_release  # type: ignore[method-assign, assignment]


def moved(pinned: Pinned, by: int) -> Pinned:
    """Shift each block's extent by ``by`` bytes, or use the next block's extent if ``by`` is 0."""
    places = array("Q", pinned.offsets)
    elsewhere = array("Q", [(offset + by) % (1 << 64) for offset in places]) if by else places[1:] + places[:1]
    return replace(pinned, offsets=elsewhere.tobytes())


def hasty() -> None:
    daemon.TICK_S, daemon.DRAIN_S, slot_table.SETTLE_S = 0.05, 0.0, 0.0


def stale_directory() -> None:
    """Give each run new directory files, instead of the kept ones."""
    files = slot_table.DirectoryFiles
    slot_table.DirectoryFiles = lambda store, size, kept: files(store, size)


def run_forked(names: Sequence[str], *arguments: Any) -> None:
    """Apply mutations in a process of :mod:`tests.cluster.forked`, and run its command."""
    from tests.cluster import forked

    for name in names:
        MUTATIONS[name]()
    forked._run(*arguments)


MUTATIONS: dict[str, Callable[[], None]] = {
    "no-hold": no_hold,
    "no-check": no_check,
    "no-fence": lambda: setattr(fence, "is_active", lambda *_: False),
    "stale-directory": stale_directory,
    "hasty": hasty,
    "lazy": lambda: setattr(Verifier, "start", lambda _: None),
    "patient": lambda: setattr(nixl_transport, "CONNECT_S", 45.0),
    "boast": lambda: misreport_leases(lambda pinned: replace(pinned, ttl_ms=3_600_000)),
    "wrong-places": lambda: misreport_leases(lambda pinned: moved(pinned, 0)),
    "no-places": lambda: misreport_leases(lambda pinned: moved(pinned, 1 << 40)),
}

if __name__ == "__main__":
    for name in sys.argv[1].split(","):
        MUTATIONS[name]()
    main(["agent", *sys.argv[2:]])
