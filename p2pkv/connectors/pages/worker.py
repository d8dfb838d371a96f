"""One worker's pages: it loads blocks into them, and carries out its agent's orders to save and serve them.

Orders have a thread of their own, so an engine that is idle or in a long step serves all the same.
"""

from __future__ import annotations

import contextlib
import os
import select
import socket
import time
import weakref
from collections.abc import Sequence
from functools import partial
from typing import Final

import msgspec

from p2pkv import _native
from p2pkv.client.connection import Connection
from p2pkv.client.gets import ask_for
from p2pkv.connectors.pages.attached import ANSWER_S, LOOK_S, Attached, log, soon
from p2pkv.connectors.pages.device import Device
from p2pkv.connectors.pages.direct import NAP_S, Direct, LateRead
from p2pkv.connectors.pages.runs import in_arena, runs_of
from p2pkv.errors import AgentUnavailable, P2PKVError, RemoteProtocolError
from p2pkv.transport.rails import ucx_settings
from p2pkv.types import Layout, Status
from p2pkv.wire import pages as wire
from p2pkv.wire.engine import Got, Ok, Open, Opened
from p2pkv.wire.frame import FrameDecoder

RECV_BYTES: Final = 16 << 10
ARENA_SHARE: Final = 8
"""One get holds at most an eighth of the arena: a prompt may be larger than all of it."""


class _Agent:
    """A connection and that agent's arena, which stays mapped and registered for DMA while this object is in use."""

    def __init__(self, connection: Connection, fd: int, device: Device) -> None:
        self.connection = connection
        self.arena = arena = _native.Mapping(fd, connection.ready.arena_bytes, True)
        self.opened: dict[int, Layout] = {}  # by group
        self.registration = device.pin(arena.address, len(arena), owner=arena)
        weakref.finalize(self, self.registration.release).atexit = False


class PageWorker:
    """Thread-safe.

    Args:
        own: where its parts of the pages are.
        saved: by group, the parts that it copies into the arena: of ranks with the same bytes only one does.
        allocations: address and length of the memory that the pages lie in; none: it is not registered with NIXL.

    Raises:
        InvalidArgument: the agent refuses it.
    """

    def __init__(
        self,
        socket_path: str | None,
        name: str,
        device: Device,
        own: wire.WorkerPages,
        *,
        saved: Sequence[Sequence[wire.Part]],
        allocations: Sequence[tuple[int, int]],
    ) -> None:
        self._device = device
        self._own = own
        self._saved = saved
        self._unregistered = allocations
        self._direct: Direct | None = None
        self._agent: _Agent | None = None
        self._attached = Attached(socket_path, name, self._stay)
        self._attached.start()
        self.close = self._attached.close

    @property
    def registered_bytes(self) -> int:
        """How much of the current agent's arena is registered for DMA."""
        return 0 if (agent := self._agent) is None else agent.registration.registered_bytes

    def wait_registered(self, timeout_s: float) -> bool:
        """Wait for the arena's registration, and return whether all of it is registered. Loads need not wait."""
        return (agent := self._agent) is not None and agent.registration.wait(timeout_s)

    # --- loads

    def load(self, layout: Layout, keys: Sequence[bytes], pages: Sequence[int], deadline: float) -> bool:
        """Bring this worker's parts of these blocks into these pages. False: the pages hold anything.

        Raises:
            LateRead: bytes may still land in them.
        """
        if (agent := self._agent) is None:
            return False
        self._device.enter()
        most = max(1, min(wire.PAGES_MAX, len(agent.arena) // ARENA_SHARE // layout.block_bytes))
        try:
            if agent.opened.get(layout.group) != layout:
                agent.connection.request(Open(layout), Opened, deadline=deadline)
                agent.opened[layout.group] = layout
            return all(
                self._load(agent, layout, list(keys[at : at + most]), pages[at : at + most], deadline)
                for at in range(0, len(keys), most)
            )
        except LateRead:
            raise
        except P2PKVError:
            return False

    def progress(self) -> None:
        """For whoever waits for a late read to end: without an agent nobody else looks at it."""
        if self._direct is not None and self._agent is None:
            self._direct.progress()

    def _load(self, agent: _Agent, layout: Layout, keys: list[bytes], pages: Sequence[int], deadline: float) -> bool:
        connection, parts, namespace = agent.connection, self._own.groups[layout.group], layout.namespace
        came: set[int] = set()
        if self._direct is not None and self._direct.usable:
            asked = wire.LeasePages(namespace, keys, sum(part.length for part in parts))
            for lease in connection.request(asked, wire.PagesLeased, deadline=deadline).leases:
                intact = self._read(connection, layout, lease, [pages[at] for at in lease.positions], deadline)
                came.update(at for at, good in zip(lease.positions, intact, strict=False) if good)
        if not (rest := [at for at in range(len(keys)) if at not in came]):
            return True
        copy = partial(self._copy_out, agent, parts, [pages[at] for at in rest])
        statuses = ask_for(connection, namespace, [keys[at] for at in rest], layout.block_bytes, copy, deadline)
        return set(statuses) == {Status.OK}

    def _read(
        self, connection: Connection, layout: Layout, lease: wire.PageLease, pages: list[int], deadline: float
    ) -> bytes:
        """From a peer's pages. A byte for each: 1 where it holds its block now."""
        assert self._direct is not None
        release = partial(wire.ReleasePages, lease.node, lease.lease, layout.namespace)

        def workers() -> list[wire.WorkerPages]:
            asked = wire.DescribePool(lease.node, lease.lease)
            return connection.request(asked, wire.PoolDescribed, deadline=deadline).workers

        try:
            until = min(deadline, time.monotonic() + connection.ready.lease_ttl_ms / 1000)
            took_s = self._direct.read(lease.pool, workers, layout.group, pages, lease.pages, until)
            return connection.request(release(int(took_s * 1e6) + 1), wire.PagesReleased, deadline=deadline).intact
        except P2PKVError as error:
            with contextlib.suppress(P2PKVError):
                connection.submit(release(0), lambda answer: None)
            if isinstance(error, LateRead):
                raise
            return b""

    def _copy_out(self, agent: _Agent, parts: Sequence[wire.Part], pages: Sequence[int], got: Got) -> list[int]:
        here = [n for n, status in enumerate(got.statuses) if status == Status.OK]
        ours, offsets = [pages[got.indices[n]] for n in here], [got.extents[n].offset for n in here]
        self._device.copy(runs_of(in_arena(parts, agent.arena.address), ours, offsets))
        return list(got.statuses)

    # --- orders

    def _stay(self, connection: Connection) -> None:
        self._device.enter()
        self._register(connection.request(wire.AskFabric(), wire.Fabric, deadline=soon()))
        direct = None if self._direct is None or self._direct.abandoned else self._direct
        own = msgspec.structs.replace(self._own, nixl=direct.metadata if direct else b"")
        orders, theirs = socket.socketpair()
        with orders:  # closed by this thread alone, and so never during a copy into the arena
            with theirs:
                connection.request(wire.AttachWorker(own), Ok, deadline=soon(), fds=(theirs.fileno(),))
            orders.settimeout(ANSWER_S)
            if not (fds := socket.recv_fds(orders, 1, 1)[1]):
                raise AgentUnavailable("the arena's descriptor did not come")
            try:
                self._agent = _Agent(connection, fds[0], self._device)
                self._attached.ready()
                self._take_orders(self._agent, orders, direct)
            finally:
                self._agent = None
                os.close(fds[0])

    def _register(self, fabric: wire.Fabric) -> None:
        if not fabric.nixl or not self._unregistered:
            return
        allocations, self._unregistered = self._unregistered, ()
        try:
            self._direct = Direct(self._own, allocations, ucx_settings(self._device.pci_address) | fabric.ucx)
        except Exception as error:  # NIXL's have no common base
            log.warning("p2pkv: NIXL does not take this worker's pages, all blocks go through the arena: %s", error)

    def _take_orders(self, agent: _Agent, orders: socket.socket, direct: Direct | None) -> None:
        decoder, readable, serve_until, worked = FrameDecoder(), select.poll(), 0.0, False
        readable.register(orders, select.POLLIN)
        while not (self._attached.closed.is_set() or agent.connection.broken or (direct and direct.abandoned)):
            if readable.poll(1000 * (0 if worked else NAP_S if time.monotonic() < serve_until else LOOK_S)):
                if not (data := orders.recv(RECV_BYTES)):
                    return
                for frame in decoder.feed(data):
                    match order := wire.ORDERS.decode(frame):
                        case wire.ServePages():
                            serve_until = time.monotonic() + order.for_ms / 1000
                        case wire.SavePages():
                            self._save(agent, order)
                            orders.sendall(wire.ORDERS.encode(wire.PagesSaved(), frame.request_id))
            worked = direct is not None and direct.progress()

    def _save(self, agent: _Agent, order: wire.SavePages) -> None:
        arena = agent.arena
        runs = runs_of(in_arena(self._saved[order.group], arena.address), order.pages, order.offsets)
        if max(order.pages) >= self._own.pages or (runs[:, 1] + runs[:, 2] > arena.address + len(arena)).any():
            raise RemoteProtocolError("the agent names a page or a slot that there is not")
        self._device.copy(runs[:, (1, 0, 2)])
