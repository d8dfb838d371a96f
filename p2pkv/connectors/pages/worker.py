"""Loads KV blocks into one engine worker's GPU pages, and handles the agent's commands to save pages or serve them to
peers.

Commands are handled on a dedicated thread, so pages are served even while the engine is idle or busy with a long
forward pass.
"""

from __future__ import annotations

import contextlib
import math
import os
import select
import socket
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from operator import attrgetter
from typing import Final

import msgspec

from p2pkv.client.connection import Connection
from p2pkv.client.gets import PinnedPart, get_through_agent
from p2pkv.client.tracing import report_read
from p2pkv.connectors.gpu.device import Device, PageCopy, Registration
from p2pkv.connectors.gpu.registered_arena import ArenaRegistrar, RegisteredArena
from p2pkv.connectors.link.notice import SlowCopiesNotice
from p2pkv.connectors.link.reconnect import POLL_INTERVAL_S
from p2pkv.connectors.pages.attached import keep_attached, log, request_deadline
from p2pkv.connectors.pages.direct import POLL_SLEEP_S, DirectReader, LateRead
from p2pkv.connectors.pages.group_loads import GroupLoads
from p2pkv.connectors.pages.save_wait import STOP_S, SaveWait
from p2pkv.connectors.pages.writable_arena import attach_worker
from p2pkv.errors import P2PKVError, RemoteProtocolError
from p2pkv.ranges import EMPTY, Ranges
from p2pkv.transport.nixl import environment
from p2pkv.transport.rails import usable_ports
from p2pkv.types import Layout, Status
from p2pkv.wire import pages as wire
from p2pkv.wire.engine import Matched, MatchKeys, Open, Opened
from p2pkv.wire.fields import pack_hashes
from p2pkv.wire.frame import FrameDecoder
from p2pkv.wire.limits import KEYS_MAX

RECV_BYTES: Final = 16 << 10
ARENA_SHARE: Final = 16
"""A single read request may pin at most ``1 / ARENA_SHARE`` of the agent's arena. Larger loads are split into several
overlapping requests, because a prompt's KV cache may be larger than the whole arena.
"""
BATCH_BYTES: Final = 4 << 30
"""Size up to which a read request may have more than ``PAGES_MAX`` blocks. They must be copied within one lease."""


class _Abandoned(P2PKVError):
    """Ends the load of a KV cache group whose request has already failed."""


class _Agent:
    """A connection to an agent, with that agent's arena.

    Every copy holds a reference to this object, which keeps the arena registered and the connection's fence in place.
    """

    def __init__(self, connection: Connection, registered: RegisteredArena[Registration]) -> None:
        self.connection = connection
        self._registered = registered
        self.arena, self.registration = registered.mapping, registered.registration
        self.opened: dict[int, Layout] = {}  # by index in the worker's groups

    def batch_blocks(self, block_bytes: int) -> int:
        """Return the number of blocks per read request. Ranks must agree on it for the agent to serve them together."""
        most = max(wire.PAGES_MAX, min(KEYS_MAX, BATCH_BYTES // block_bytes))
        return max(1, min(most, len(self.arena) // ARENA_SHARE // block_bytes))

    def lease(self, namespace: int, keys: list[bytes], read_bytes: int, deadline: float) -> list[wire.RunLease]:
        """Lease the blocks that should be read from the pages of other nodes' engines."""
        request = wire.LeaseRuns(namespace, pack_hashes(keys), read_bytes)
        return self.connection.request(request, wire.RunsLeased, deadline=deadline).leases


class PageWorker:
    """Copies one engine worker's shard of the KV pages to and from the agent's arena, and reads pages from peer
    engines. This class is thread-safe.

    Args:
        own: the memory layout of this worker's shard of the pages.
        saved: for each KV cache group, the byte ranges that this worker copies into the arena. Ranks that hold the
            same bytes divide them.
        allocations: the address and length of each memory allocation to register with NIXL. If empty, NIXL is not used.
        group_index: returns the index in ``own.groups`` of a layout that is loaded.
        shard_ranks: the number of workers in this one's shard.
        scheduler_counts_hits: whether the engine's scheduler reports the tokens that loads save.
        hang_timeout_s: the time after which loads fail if the agent answers nothing, whatever their deadline.

    Raises:
        InvalidArgument: the agent rejects this worker.
    """

    def __init__(
        self,
        socket_path: str | None,
        name: str,
        device: Device,
        own: wire.WorkerPages,
        *,
        saved: Sequence[Sequence[wire.PagePart]],
        allocations: Sequence[tuple[int, int]],
        group_index: Callable[[Layout], int] = attrgetter("group"),
        shard_ranks: int = 1,
        scheduler_counts_hits: bool = False,
        hang_timeout_s: float = math.inf,
    ) -> None:
        self._group_index = group_index
        self._shard_ranks = shard_ranks
        self._scheduler_counts_hits = scheduler_counts_hits
        self._saving = threading.Lock()
        self._saves_paused = False
        self._device = device
        self._own = own
        self._saved = saved
        self._unregistered = allocations
        self._direct: DirectReader | None = None
        self._agent: _Agent | None = None
        self._group_loads = GroupLoads()
        self._registrar = ArenaRegistrar(
            lambda arena: device.pin(arena.address, len(arena), owner=arena),
            SlowCopiesNotice(socket_path, name),
            writable=True,
        )
        self._reconnect = keep_attached(socket_path, name, self._serve, hang_timeout_s)
        self._reconnect.start()

    def close(self) -> None:
        """Disconnect from the agent, and unregister its arena. Idempotent."""
        self._reconnect.close()
        self._registrar.close()
        self._group_loads.close()

    @property
    def node(self) -> int:
        """The node ID of the agent, or 0 while it is disconnected or hangs."""
        return 0 if (agent := self._agent) is None or agent.connection.agent_hangs() else agent.connection.ready.node

    @property
    def registered_bytes(self) -> int:
        """The number of bytes of the current agent's arena that are registered for DMA."""
        return 0 if (agent := self._agent) is None else agent.registration.registered_bytes

    def wait_registered(self, timeout_s: float) -> bool:
        """Wait until the arena is registered for DMA, and return whether all of it was registered.

        Blocks can be loaded before registration finishes.
        """
        return (agent := self._agent) is not None and agent.registration.wait(timeout_s)

    def pause_saves(self) -> None:
        """Wait for the current copy into the arena, and skip further ones until :meth:`resume_saves`.

        All pages must be invalid during the pause, so that the agent discards the slots of the skipped copies.
        """
        with self._saving:
            self._saves_paused = True

    def resume_saves(self) -> None:
        """Allow copies into the arena again."""
        self._saves_paused = False

    def finish_saves(self) -> None:
        """Have the engine's postponed saves made, and keep copying pages until they are done, for a bounded time."""
        agent = self._agent
        if agent is None:
            return
        wait = SaveWait(agent.connection, STOP_S)
        if not wait.until_finished():
            log.warning("p2pkv: the agent did not finish saving within %.1f s; this worker stops", wait.waited_s)

    def stop_direct_reads(self) -> None:
        """Deregister the pages from NIXL. From then on, all blocks go through the arena."""
        self._unregistered = ()
        if self._direct is not None:
            self._direct.deregister()

    # --- loads

    def load_groups(self, groups: Sequence[tuple[Layout, Sequence[bytes], Sequence[int]]], deadline: float) -> bool:
        """Call :meth:`load` for several KV cache groups concurrently, and return whether all calls succeeded.

        Raises:
            LateRead: NIXL reads from peers timed out and may still write to the pages.
        """
        return self._group_loads.run([partial(self.load, *group, deadline) for group in groups])

    def load(
        self,
        layout: Layout,
        keys: Sequence[bytes],
        pages: Sequence[int],
        deadline: float,
        abandoned: threading.Event | None = None,
    ) -> bool:
        """Load this worker's shard of the given KV blocks into GPU pages. Once ``abandoned`` is set, no further batch
        is read or copied.

        Returns False on failure, in which case the contents of the pages are undefined.

        Raises:
            LateRead: a NIXL read from a peer timed out and may still write to the pages.
        """
        if (agent := self._agent) is None or agent.connection.agent_hangs():
            return False
        self._device.enter()
        try:
            self._open(agent, layout, deadline)
            return self._load(agent, layout, list(keys), pages, deadline, abandoned or threading.Event())
        except LateRead:
            raise
        except P2PKVError:
            return False

    def match(self, layout: Layout, query: MatchKeys, deadline: float) -> Matched | None:
        """Send the agent a lookup in a layout that this worker loads. Return None if the agent does not answer."""
        if (agent := self._agent) is None or agent.connection.agent_hangs():
            return None
        try:
            self._open(agent, layout, deadline)
            return agent.connection.request(query, Matched, deadline=deadline)
        except P2PKVError:
            return None

    def progress(self) -> None:
        """Poll NIXL while the agent is disconnected, so that timed-out reads can finish.

        Does nothing while connected, because the thread that handles the agent's commands then polls NIXL.
        """
        if self._direct is not None and self._agent is None:
            self._direct.progress()

    def _open(self, agent: _Agent, layout: Layout, deadline: float) -> None:
        group = self._group_index(layout)
        if agent.opened.get(group) != layout:
            agent.connection.request(Open(layout), Opened, deadline=deadline)
            agent.opened[group] = layout

    def _load(
        self,
        agent: _Agent,
        layout: Layout,
        keys: list[bytes],
        pages: Sequence[int],
        deadline: float,
        abandoned: threading.Event,
    ) -> bool:
        parts = self._own.groups[self._group_index(layout)]
        batch_blocks = agent.batch_blocks(layout.block_bytes)
        rest = Ranges.span(0, len(keys))
        for first in range(0, len(keys), batch_blocks):
            batch = slice(first, first + batch_blocks)
            rest -= self._load_from_pages(agent, layout, parts, keys[batch], pages[batch], deadline).shift(first)
            if abandoned.is_set():
                return False
        statuses = get_through_agent(
            agent.connection,
            layout.namespace,
            rest.pick(keys),
            layout.block_bytes,
            partial(self._copy_out, agent, parts, rest.pick(pages), abandoned),
            deadline,
            request_keys=batch_blocks,
            needs_all=True,
        )
        return statuses.count(Status.OK) == len(rest)

    def _load_from_pages(
        self,
        agent: _Agent,
        layout: Layout,
        parts: Sequence[wire.PagePart],
        keys: list[bytes],
        pages: Sequence[int],
        deadline: float,
    ) -> Ranges:
        """Read the blocks that should come straight from peers' GPU pages. Return the positions that arrived intact."""
        if self._direct is None or not self._direct.usable or not parts:
            return EMPTY
        connection = agent.connection
        namespace = layout.namespace
        arrived = EMPTY
        for lease in agent.lease(namespace, keys, sum(part.length for part in parts), deadline):
            positions = lease.positions
            began = time.monotonic()
            intact = b""
            try:
                intact = self._read(connection, layout, lease, positions.pick(pages), deadline)
            finally:
                lost = 0 if intact else len(positions)
                if lost or not self._own.rank:  # the first rank's success stands for all
                    loaded = intact.count(1)
                    missed = intact.count(0)
                    report_read(connection, namespace, began, loaded, node=lease.node, missed=missed, lost=lost)
            arrived -= positions  # this read has overwritten what an earlier lease delivered there
            arrived |= positions.having(intact[: len(positions)])
        return arrived

    def _read(
        self, connection: Connection, layout: Layout, lease: wire.RunLease, pages: Sequence[int], deadline: float
    ) -> bytes:
        """Read KV pages from a peer engine over NIXL, then release the read lease that the peer granted on those pages.

        Returns one byte per page. A byte is 1 if the peer did not invalidate the page during the read. Returns an empty
        ``bytes`` object if the read failed.
        """
        assert self._direct is not None
        release = partial(wire.ReleasePages, lease.node, lease.lease, layout.namespace)

        def workers() -> list[wire.WorkerPages]:
            message = wire.DescribePool(lease.node, lease.lease)
            return connection.request(message, wire.PoolDescribed, deadline=deadline).workers

        try:
            until = min(deadline, time.monotonic() + connection.ready.lease_ttl_ms / 1000)
            took_s = self._direct.read(
                lease.pool,
                workers,
                self._group_index(layout),
                pages,
                memoryview(lease.pages).cast("I"),
                until,
            )
            return connection.request(release(int(took_s * 1e6) + 1), wire.PagesReleased, deadline=deadline).intact
        except P2PKVError as error:
            with contextlib.suppress(P2PKVError):
                connection.submit(release(0), lambda answer: None)
            if isinstance(error, LateRead):
                raise
            return b""

    def _copy_out(
        self,
        agent: _Agent,
        parts: Sequence[wire.PagePart],
        pages: Sequence[int],
        abandoned: threading.Event,
        part: PinnedPart,
    ) -> Sequence[int]:
        if abandoned.is_set():
            raise _Abandoned("the load is no longer needed")
        destinations: list[int] = []
        for run in part.runs:
            destinations += pages[run.start : run.stop]
        self._device.copy(PageCopy.load(parts, destinations, agent.arena.address, part.offsets))
        return ()

    # --- orders

    def _serve(self, connection: Connection) -> None:
        self._device.enter()
        self._register(connection.request(wire.AskFabric(), wire.Fabric, deadline=request_deadline()))
        direct = None if self._direct is None or self._direct.abandoned else self._direct
        own = msgspec.structs.replace(self._own, nixl=direct.metadata if direct else b"")
        orders, arena_fd = attach_worker(connection, wire.AttachWorker(own, self._scheduler_counts_hits))
        with orders:  # only this thread closes it, so never during a copy into the arena
            try:
                self._agent = _Agent(connection, self._registrar.get(connection, partial(os.dup, arena_fd)))
            finally:
                os.close(arena_fd)
            try:
                self._reconnect.ready()
                self._execute_orders(self._agent, orders, direct)
            finally:
                self._agent = None

    def _register(self, fabric: wire.Fabric) -> None:
        if not self._unregistered or not (fabric.nixl or (fabric.with_own_rdma and usable_ports())):
            return
        allocations, self._unregistered = self._unregistered, ()
        try:
            ucx = environment.for_worker(fabric.ucx, self._device.pci_address, all_rails=fabric.all_rails)
            used = ucx.get(environment.DEVICES, "all")
            if (given := fabric.ucx.get(environment.DEVICES, used)) != used:
                log.warning("p2pkv: transport.nixl_devices is %s, but this worker's devices are: %s", given, used)
            self._direct = DirectReader(self._own, allocations, ucx, fabric.backend, self._shard_ranks)
        except Exception as error:  # NIXL's errors have no common base class
            log.warning("p2pkv: cannot register KV pages with NIXL, so all blocks go through the arena: %s", error)

    def _execute_orders(self, agent: _Agent, orders: socket.socket, direct: DirectReader | None) -> None:
        decoder, readable, serve_until, worked = FrameDecoder(), select.poll(), 0.0, False
        readable.register(orders, select.POLLIN)
        while not (self._reconnect.closed.is_set() or agent.connection.broken or (direct and direct.abandoned)):
            if readable.poll(
                1000 * (0 if worked else POLL_SLEEP_S if time.monotonic() < serve_until else POLL_INTERVAL_S)
            ):
                if not (data := orders.recv(RECV_BYTES)):
                    return
                for frame in decoder.feed(data):
                    match order := wire.WORKER_CODEC.decode(frame):
                        case wire.ServePages():
                            serve_until = time.monotonic() + order.for_ms / 1000
                        case wire.SavePages():
                            self._save(agent, order)
                            orders.sendall(wire.WORKER_CODEC.encode(wire.PagesSaved(), frame.request_id))
            worked = direct is not None and direct.progress()

    def _save(self, agent: _Agent, order: wire.SavePages) -> None:
        parts = self._saved[order.group]
        parts_end = max((part.offset + part.length for part in parts), default=0)
        if max(order.pages) >= self._own.pages or max(order.offsets) + parts_end > len(agent.arena):
            raise RemoteProtocolError("the agent's save request names a KV page or an arena slot that does not exist")
        with self._saving:
            if not self._saves_paused:
                self._device.copy(PageCopy.save(parts, order.pages, agent.arena.address, order.offsets))
