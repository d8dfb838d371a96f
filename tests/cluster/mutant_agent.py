"""``p2pkv agent`` with a guard taken out, to show that the tests that rely on the guard would notice.

    python mutant_agent.py no-hold,no-check --socket ...

``no-hold``: a lease does not keep its blocks in their slots. ``no-check``: blocks that fail their checksum are taken.

Owners that lie about leases over NIXL. ``boast``: every lease is said to last an hour, and to have held when it is
given back. ``wrong-places``: each block is said to lie where another one does. ``no-places``: beyond the arena.
"""

from __future__ import annotations

import ctypes
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any

import xxhash
from msgspec.structs import replace

from p2pkv import _native
from p2pkv.cli import main
from p2pkv.store.dram import DramStore
from p2pkv.transport.base import PullRequest, PullResult
from p2pkv.transport.io import IoWorkers
from p2pkv.transport.nixl import NixlTransport
from p2pkv.transport.tcp import TcpTransport
from p2pkv.types import Status
from p2pkv.wire.fields import Extent
from p2pkv.wire.peer import Pin, Pinned, Release, Released


def no_hold() -> None:
    """The one question that every eviction asks is always answered with no."""
    made = DramStore.__init__

    def make(store: DramStore, *args: Any, **options: Any) -> None:
        made(store, *args, **options)
        store.core.ignore_leases_for_tests(True)

    DramStore.__init__ = make  # type: ignore[method-assign]


def no_check() -> None:
    """What was rejected is stored as it is, and counts as good in what is told and in the result."""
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
                        store_as_it_is(self._io, request.slots[i])
                request.on_news(indices, statuses.replace(REJECTED, OK), placed, moved_bytes)

            result = await original(self, request._replace(on_news=on_news))
            assert isinstance(result, PullResult)
            return result._replace(
                statuses=[Status.OK if status is Status.REJECTED else status for status in result.statuses]
            )

        transport.pull = pull  # type: ignore[method-assign, assignment]


OK, REJECTED = bytes([Status.OK]), bytes([Status.REJECTED])


def store_as_it_is(io: IoWorkers, slot: Any) -> None:
    """What has landed in a slot that was given up, under the name that it came for."""
    content = ctypes.string_at(io._arena + slot.offset, slot.length)
    block = io._store.reserve(slot.namespace, slot.key, time.monotonic())
    assert isinstance(block, _native.Block)
    ctypes.memmove(io._arena + block.offset, content, len(content))
    io._store.commit(block, xxhash.xxh3_128_digest(content), time.monotonic())


def lie(change: Callable[[Pinned], Pinned]) -> None:
    """What an owner says about a lease is changed before it is sent."""
    pin, release = NixlTransport._on_pin, NixlTransport._on_release

    def on_pin(self: NixlTransport, asker: Any, asked: Pin) -> Pinned:
        return change(pin(self, asker, asked))

    def on_release(self: NixlTransport, asker: Any, asked: Release) -> Released:
        release(self, asker, asked)
        return Released(True)

    NixlTransport._on_pin = on_pin  # type: ignore[method-assign, assignment]
    NixlTransport._on_release = on_release  # type: ignore[method-assign, assignment]


def moved(pinned: Pinned, by: int) -> Pinned:
    """Each block where the next one is (``by`` 0), or so many bytes further on."""
    places = pinned.extents
    elsewhere = [Extent(e.offset + by, e.length) for e in places] if by else [*places[1:], *places[:1]]
    return replace(pinned, extents=elsewhere)


MUTATIONS: dict[str, Callable[[], None]] = {
    "no-hold": no_hold,
    "no-check": no_check,
    "boast": lambda: lie(lambda pinned: replace(pinned, ttl_ms=3_600_000)),
    "wrong-places": lambda: lie(lambda pinned: moved(pinned, 0)),
    "no-places": lambda: lie(lambda pinned: moved(pinned, 1 << 40)),
}

if __name__ == "__main__":
    for name in sys.argv[1].split(","):
        MUTATIONS[name]()
    main(["agent", *sys.argv[2:]])
