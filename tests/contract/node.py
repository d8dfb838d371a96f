"""A minimal node for the transport contract tests: an arena, a store, a peer network and one transport.

Several nodes share one event loop. :class:`Source` lets a test observe how an owner serves NIXL reads. TCP reads are
served by the native server, which has no such hook.
"""

from __future__ import annotations

import asyncio
import os
import random
import time
from array import array
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import NamedTuple

import xxhash

from p2pkv import _native
from p2pkv.config import Peer
from p2pkv.errors import Busy
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.index.ownership import OwnershipLog
from p2pkv.index.prefix import PrefixIndex
from p2pkv.store.arena import Arena
from p2pkv.store.base import LeaseLimits, Reservation
from p2pkv.transport.base import (
    CancelToken,
    PinnedBlocks,
    PullRequest,
    PullResult,
    Transport,
)
from p2pkv.transport.io_workers import IoWorkers
from p2pkv.transport.nixl.environment import for_agent
from p2pkv.transport.nixl.supervisor import NixlOptions
from p2pkv.transport.nixl.transport import NixlTransport
from p2pkv.transport.tcp.transport import TcpTransport
from p2pkv.types import Layout, Status
from p2pkv.wire.peer import Address, NodeMetadata
from tests.cluster.agents import FOREVER_MS, make_layout, until
from tests.unit.store.single_blocks import SingleBlockStore

ARENA_BYTES = 96 << 20
LEASE_TTL_S = FOREVER_MS / 1000
LEASES_PER_HOLDER_MAX = 64
"""The lease quota: enough for any test's concurrent pulls, but small enough to exhaust quickly."""
UCX_OVER_TCP = {"UCX_TLS": "tcp", "UCX_NET_DEVICES": "lo"}
"""UCX settings that disable direct memory copies, so that the owner's process takes part in every read."""


class NullTransport:
    """A transport that reports every block as a miss."""

    name = "null"

    async def start(self) -> None:
        """Do nothing, since there is nothing to start."""

    async def stop(self) -> None:
        """Do nothing, since there is nothing to stop."""

    async def pull(self, request: PullRequest) -> PullResult:
        return PullResult(bytes([Status.MISS]) * len(request.hashes), 0, "the null transport has nothing")

    def setup_s(self, node: int) -> float:
        return 0.0

    async def prepare(self, node: int) -> None:
        """Do nothing, since there are no connections."""

    def peer_gone(self, node: int) -> None:
        """Do nothing, since there is no per-peer state."""


class Source:
    """The block source of the NIXL transport. ``on_pin`` gets each lease's blocks before the reader does."""

    def __init__(self, store: SingleBlockStore) -> None:
        self.store = store
        self.on_pin: Callable[[_native.BlockRange], None] = lambda _: None
        self.ttl_max_s = LEASE_TTL_S

    def pin_range(self, namespace: int, hashes: Sequence[bytes], ttl_s: float, holder: int) -> PinnedBlocks:
        pinned = self.store.pin_range(namespace, hashes, min(ttl_s, self.ttl_max_s), time.monotonic(), holder)
        if pinned.considered < len(hashes) and not pinned.lease_id:
            raise Busy("this peer holds as much as it may")
        self.on_pin(pinned.blocks)
        return pinned

    def release(self, lease: int, holder: int) -> bool:
        return self.store.release(lease, time.monotonic(), holder)

    @property
    def leases(self) -> int:
        self.store.expire(time.monotonic())
        return self.store.stats().leases


class Pulled(NamedTuple):
    """A finished pull and its duration. ``settled`` has the statuses from progress reports, by position. ``placed``
    has the positions that were also copied to their places."""

    result: PullResult
    settled: dict[int, Status]
    placed: set[int]
    slots: list[Reservation]
    seconds: float

    @property
    def statuses(self) -> list[Status]:
        return list(map(Status, self.result.statuses))

    @property
    def unsafe(self) -> set[int]:
        return set(self.result.unsafe)

    @property
    def came(self) -> list[int]:
        """Return the positions of the committed blocks."""
        return sorted(i for i, status in self.settled.items() if status is Status.OK)

    @property
    def given_up(self) -> set[int]:
        """Return the positions whose slots the transport has aborted, which may be reused."""
        return set(self.settled).difference(self.came)


class Node:
    """A node with one transport and no agent.

    Args:
        kind: tcp, nixl, nixl-tcp (NIXL over its own TCP) or null.
        advertise: the address that peers use to reach it.
    """

    def __init__(self, kind: str, *, advertise: str = "") -> None:
        self.kind = kind
        self.id = random.SystemRandom().getrandbits(63) | 1
        self.arena = Arena.create(ARENA_BYTES)
        self.store = SingleBlockStore(
            ARENA_BYTES,
            leases=LeaseLimits(bytes_per_holder_max=ARENA_BYTES // 2, leases_per_holder_max=LEASES_PER_HOLDER_MAX),
        )
        self.server: _native.Server | None = None
        """The native server for TCP reads."""
        self.source = Source(self.store)
        self.io = IoWorkers(self.store.core, self.arena.base_address, copy_threads=1, io_threads=1)
        self.cleared: list[int] = []
        name = kind.partition("-")[0]
        self.network = PeerNetwork(
            settings=Peer(port=0, advertise=advertise),
            cell="default",
            card=NodeMetadata(self.id, 1, Address("", 0), "", "test", [], ["tcp", name]),
            log=OwnershipLog(1, hold_ms=0),
            index=PrefixIndex(),
            on_data_connection=lambda sock, hello: (
                self.transport.accept(sock, hello.card.node) if name == "tcp" else sock.close()
            ),
        )
        self.transport: Transport = self._make_transport(name)

    def _make_transport(self, name: str) -> Transport:
        if name == "null":
            return NullTransport()
        if name == "tcp":
            self.server = _native.Server(self.store.core, self.arena.fd, self.arena.base_address, LEASE_TTL_S, 256)
            return TcpTransport(
                io=self.io, server=self.server, open_data=self.network.open_data, stream_bytes=4 << 20,
                lease_ttl_s=LEASE_TTL_S,
            )  # fmt: skip
        return NixlTransport(
            arena=self.arena, io=self.io, source=self.source, network=self.network, node=self.id, epoch=1,
            options=NixlOptions(ucx=for_agent(UCX_OVER_TCP, {}) if self.kind == "nixl-tcp" else {}),
            lease_ttl_s=LEASE_TTL_S, on_clear=self.cleared.append, on_endpoint=lambda: None,
        )  # fmt: skip

    async def start(self) -> Node:
        self.io.start()
        await self.transport.start()
        await self.network.start()
        return self

    async def stop(self) -> None:
        await self.network.stop()
        await self.transport.stop()
        self.io.stop()
        self.arena.close()

    async def meet(self, node: int, address: tuple[str, int], deadline_s: float = 10.0) -> None:
        """Connect to an owner, and wait until its index is in sync."""
        self.network._on_seeds(0, [Address(*address)])
        await until(lambda: (peer := self.network.peer(node)) is not None and peer.alive, deadline_s)

    # --- blocks

    def namespace(self, layout: Layout) -> int:
        """Register the layout, and return its namespace."""
        return self.store.register(layout)

    def put(self, layout: Layout, key: bytes, content: bytes) -> Reservation:
        """Store a block."""
        place = self.reserve(layout, key)
        self.arena.view(place.offset, place.length)[:] = content
        self.store.commit(place, xxhash.xxh3_128_digest(content), time.monotonic())
        return place

    def reserve(self, layout: Layout, key: bytes) -> Reservation:
        """Reserve a slot to pull into."""
        place = self.store.reserve(self.namespace(layout), key, time.monotonic())
        assert isinstance(place, Reservation), place
        return place

    @contextmanager
    def spent(self, holder: int, layout: Layout, key: bytes) -> Iterator[None]:
        """Exhaust the lease quota of ``holder`` for the duration of the context."""
        leases: list[int] = []
        while (pinned := self.store.pin(layout.namespace, [key], 10.0, time.monotonic(), holder)).lease_id:
            leases.append(pinned.lease_id)
        assert leases
        try:
            yield
        finally:
            for lease in leases:
                assert self.store.release(lease, time.monotonic(), holder)

    @contextmanager
    def overwritten(self, places: Sequence[Reservation]) -> Iterator[None]:
        """Corrupt these slots, so that the bytes sent differ from those that were stored.

        Over NIXL this happens between the response to PIN and the read. TCP has no hook at that point.
        """

        def overwrite(_: object = None) -> None:
            for place in places:
                self.arena.view(place.offset, place.length)[:] = b"\x5a" * place.length

        if self.server is not None:
            overwrite()
            yield
            return
        self.source.on_pin = overwrite
        try:
            yield
        finally:
            self.source.on_pin = lambda _: None

    def bytes_at(self, place: Reservation) -> bytes:
        return bytes(self.arena.view(place.offset, place.length))

    async def pull(
        self,
        owner: int,
        layout: Layout,
        keys: Sequence[bytes],
        *,
        deadline_s: float = 20.0,
        length: int | None = None,
        places: Sequence[int] = (),
        call_off: CancelToken | None = None,
    ) -> Pulled:
        """Pull into new slots that are filled with 0xEE.

        ``length`` overrides the layout's block size, and ``places`` are addresses to which blocks are also copied. The
        slots have their own keys, so a block can be pulled repeatedly. They are kept until :meth:`forget`.
        """
        slot_layout = layout if length is None else make_layout(length, model=f"another-{length}")
        slots, _ = self.store.reserve_range(
            self.namespace(slot_layout), [os.urandom(16) for _ in keys], time.monotonic()
        )
        for slot in slots:
            self.arena.view(slot.offset, slot.length)[:] = b"\xee" * slot.length
        settled: dict[int, Status] = {}
        placed: set[int] = set()

        def on_news(indices: Sequence[int], statuses: bytes, there: bytes, moved_bytes: int) -> None:
            assert not settled.keys() & set(indices), "settled twice"
            settled.update(zip(indices, map(Status, statuses), strict=True))
            placed.update(i for i, is_there in zip(indices, there, strict=True) if is_there)

        loop = asyncio.get_running_loop()
        started = loop.time()
        result = await self.transport.pull(
            PullRequest(
                owner,
                layout.namespace,
                list(keys),
                slots,
                deadline_s,
                on_news,
                call_off or CancelToken(),
                array("Q", places),
            )
        )
        return Pulled(result, settled, placed, slots, loop.time() - started)

    def forget(self, pulled: Pulled) -> None:
        """Free a pull's slots: drop the committed blocks and abort the unsettled ones."""
        self.store.abort_range(pulled.slots)
        if pulled.slots:
            self.store.delete_range(pulled.slots.namespace, pulled.slots.hashes())


@asynccontextmanager
async def meeting(owner: Node, reader: Node) -> AsyncIterator[tuple[Node, Node]]:
    """Start both nodes, connect the reader to the owner, and stop both on exit."""
    try:
        await owner.start()
        await reader.start()
        await reader.meet(owner.id, ("127.0.0.1", owner.network.port))
        yield owner, reader
    finally:
        await reader.stop()
        await owner.stop()
