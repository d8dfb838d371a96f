"""Handles one engine connection: handshake, request dispatch, responses and cleanup.

PIN and LOAD requests are driven by event loop callbacks. Other requests that have to wait run as asyncio tasks. After a
disconnect, unreleased leases are left to expire, because the engine process may still be reading the arena. Holds
last until it has unmapped the arena.
"""

from __future__ import annotations

import asyncio
import errno
import itertools
import logging
import os
import socket
import time
from collections.abc import Callable
from functools import partial
from typing import Final, cast, get_args

import msgspec

from p2pkv import fence
from p2pkv.agent.cache.loads import RegionLoad
from p2pkv.agent.cache.pins import PinRequest
from p2pkv.agent.cache.reader import SettledBlocks
from p2pkv.agent.cache.regions import DESCRIPTORS_HINT
from p2pkv.agent.engine.census import EngineClient
from p2pkv.agent.engine.session import (
    EngineContext,
    EngineSession,
    PendingResponse,
    Request,
    RequestWithFds,
    deadline_s,
)
from p2pkv.agent.engine.tenants import credentials_of
from p2pkv.agent.framing import EngineWire
from p2pkv.errors import Busy, InvalidArgument, LayoutMismatch, P2PKVError, RemoteProtocolError
from p2pkv.keeper.protocol import close_all
from p2pkv.wire.catalog import FEATURE as CATALOG
from p2pkv.wire.engine import (
    CODEC,
    MATCH_BATCHES,
    PREFILL_REPORTS,
    Attach,
    Done,
    EngineError,
    FailedCheck,
    Load,
    MatchKeys,
    Ok,
    Pin,
    Pinned,
    Ready,
    ReleaseLease,
    UnmapRegion,
)
from p2pkv.wire.engine_deletions import FEATURE as ENGINE_DELETIONS
from p2pkv.wire.engine_deletions import WatchDeletions
from p2pkv.wire.engine_types import ENGINE_PROTOCOL_MAX, ENGINE_PROTOCOL_MIN, RETIRED_READS
from p2pkv.wire.fields import PACKED_READS
from p2pkv.wire.frame import Frame
from p2pkv.wire.limits import HOLD_S
from p2pkv.wire.pages import LATE_SAVES, PACKED_PAGES, STOP_SAVES, AttachWorker
from p2pkv.wire.releases import UPGRADE_HINT, too_old
from p2pkv.wire.retention import FEATURE as RETENTION
from p2pkv.wire.retention import PARTS_FEATURE as RETENTION_PARTS
from p2pkv.wire.trace import FEATURE as TRACING

log = logging.getLogger(__name__)

AnyRequest = MatchKeys | Pin | Load | WatchDeletions | RequestWithFds | Request
REQUEST_TYPES: Final = frozenset(get_args(AnyRequest))
UNMAP_POLL_S: Final = 0.25

_ids = itertools.count(1)


class EngineConnection:
    """The agent's end of a connection from one engine process."""

    def __init__(
        self,
        context: EngineContext,
        sock: socket.socket,
        *,
        on_protocol_error: Callable[[], None],
        on_closed: Callable[[EngineConnection], None],
    ) -> None:
        self.id = next(_ids)
        """The unique id of this engine connection. It also identifies the engine as the holder of its leases on KV
        blocks.
        """
        self._context = context
        self._on_protocol_error = on_protocol_error
        self._on_closed = on_closed
        self._service = context.service
        self._accesses = context.accesses
        self._loop = asyncio.get_running_loop()
        self._wire = EngineWire(
            sock,
            on_frame=self._on_frame,
            on_end=self._on_end,
            on_bad_frame=lambda error: self._on_bad_frame(str(error)),
        )
        self._tasks: set[asyncio.Task[None]] = set()
        self._pid, user = credentials_of(sock)
        self._session = EngineSession(context, user, self.id, self.is_connected)
        self._pending_gets: set[PinRequest] = set()
        self._long_leases: dict[int, int] = {}  # the bytes of each hold
        self._held_bytes = 0
        self._tag = 0  # identifies the engine's mapping of the arena
        self._attached: Attach | None = None
        self._closed = False
        self._cleanup: asyncio.Task[None] | None = None

    @property
    def name(self) -> str:
        """The name that the engine sent in its handshake."""
        return self._attached.name if self._attached else "?"

    @property
    def failed_check(self) -> FailedCheck | None:
        """The reason why the engine serves without sharing, if its handshake gave one."""
        return self._attached.failed_check if self._attached else None

    @property
    def slow_copies(self) -> str:
        """The reason why a worker has not registered the whole arena, if its handshake gave one."""
        return self._attached.slow_copies if self._attached else ""

    @property
    def eager_saves(self) -> str:
        """The reason why the engine cannot save late, if its handshake gave one."""
        return self._attached.eager_saves if self._attached else ""

    @property
    def missing_events(self) -> str:
        """The reason why the engine's KV events omit this node's blocks, if its handshake gave one."""
        return self._attached.missing_events if self._attached else ""

    @property
    def kept_copies(self) -> str:
        """The reason why the engine stores replicated KV heads once for each rank, if its handshake gave one."""
        return self._attached.kept_copies if self._attached else ""

    @property
    def client(self) -> EngineClient | None:
        """This connection's part in an engine, or None if it has no cache, worker or failed check."""
        rank = self._session.rank
        if self._closed or (rank is None and not self._session.pages.worker and not self.failed_check):
            return None
        # The process id in ATTACH is no substitute, because equal containers have equal ids.
        return EngineClient(self.name, rank or 0, self._pid or self)

    @property
    def in_flight(self) -> int:
        """The number of requests in flight on this connection."""
        return len(self._tasks) + len(self._pending_gets) + len(self._session.loads)

    def start(self) -> None:
        """Start reading requests."""
        self._wire.start()

    def is_connected(self) -> bool:
        """Return whether the engine is still connected. The socket is polled, so a hangup is detected even if unread
        data remains.
        """
        return not self._closed and self._wire.is_connected()

    def close(self) -> None:
        """Disconnect the engine and cancel its requests. KV blocks whose copy finishes after the disconnect are not
        published.

        The socket is closed last. An engine that sees the socket close therefore knows that the agent no longer writes
        to its memory.
        """
        if self._closed:
            return
        self._closed = True
        self._wire.stop()
        self._session.close_caches()
        for task in self._tasks:
            task.cancel()
        for get in list(self._pending_gets):
            get.cancel()
        if self._long_leases:
            self._release_holds_once_unmapped(time.monotonic() + HOLD_S)
        self._cleanup = self._loop.create_task(self._unmap_all())

    def _release_holds_once_unmapped(self, expires_at: float) -> None:
        """Release a disconnected engine's holds one lease TTL after it has unmapped the arena, as DMA may outlast it.

        Holds that remain at shutdown pass to the next agent.
        """
        if self._service.blocks.arena.fd < 0:  # closed
            return
        if time.monotonic() < expires_at and fence.is_tagged(self._service.blocks.arena.fd, self._tag):
            self._loop.call_later(UNMAP_POLL_S, self._release_holds_once_unmapped, expires_at)
            return
        for lease in self._long_leases:
            self._loop.call_later(self._service.lease_ttl_s, self._on_release, ReleaseLease(lease))

    async def closed(self) -> None:
        """Wait until the closed connection has released all its resources."""
        if self._cleanup is not None:
            await self._cleanup

    async def _unmap_all(self) -> None:
        if self._tasks:
            await asyncio.wait(self._tasks)
        await self._session.unmap_all()
        self._wire.close()
        self._on_closed(self)

    # --- incoming frames

    def _on_bad_frame(self, reason: str) -> None:
        self._on_protocol_error()
        self._send_error(0, "protocol", reason)

    def _on_end(self, reason: str) -> None:
        if reason and not self._closed:
            log.warning("engine %s was disconnected: %s", self.name, reason)
        self.close()

    def _on_frame(self, frame: Frame) -> None:
        if frame.type in RETIRED_READS and self._attached is not None:
            self._refuse_old_client(frame.request_id, self.name, "1.1.0 or earlier")
            return
        message = CODEC.decode(frame)
        if self._attached is None:
            if not isinstance(message, Attach):
                raise RemoteProtocolError("an engine's first message must be ATTACH", got=type(message).__name__)
            self._on_attach(message, frame.request_id)
            return
        if isinstance(message, ReleaseLease):  # has no response, and is never rejected
            self._on_release(message)
            return
        if type(message) not in REQUEST_TYPES:
            raise RemoteProtocolError("the engine sent a message that is not a request", got=type(message).__name__)
        try:
            self._admit(message)
            self._on_request(cast(AnyRequest, message), frame.request_id)
        except P2PKVError as error:
            self._reject(frame.request_id, error)
        except Exception as error:
            self._on_internal_error(error)

    def _admit(self, message: msgspec.Struct) -> None:
        """Reject a request if the agent is shutting down or the connection has too many requests in flight.

        Raises:
            Busy: the request is rejected. Its file descriptors are closed, so that the next request does not get them.
        """
        rejection: Busy | None = None
        if isinstance(message, UnmapRegion):
            return  # this frees resources, and the engine may not wait for a response
        if self._context.state.stopping:
            rejection = Busy("the agent is shutting down")
        elif self.in_flight >= self._context.in_flight_max:
            rejection = Busy("too many requests in flight", limit=self._context.in_flight_max)
        if rejection is not None:
            if isinstance(message, RequestWithFds):
                close_all(self._wire.take_fds(message.files))
            raise rejection

    def _on_attach(self, message: Attach, request_id: int) -> None:
        if message.protocol_max < ENGINE_PROTOCOL_MIN:
            self._refuse_old_client(request_id, message.name, "0.1.0")
            self.close()
            return
        if message.protocol_min > ENGINE_PROTOCOL_MAX:
            raise RemoteProtocolError(
                "the engine and the agent have no common protocol version",
                engine=message.protocol_max,
                agent=ENGINE_PROTOCOL_MAX,
            )
        self._attached = message
        protocol = min(ENGINE_PROTOCOL_MAX, message.protocol_max)
        service = self._service
        ready = Ready(
            protocol,
            service.node,
            self._context.epoch,
            service.blocks.arena.capacity_bytes,
            int(service.lease_ttl_s * 1000),
            self._context.deadline_ms,
            [  # clients of 1.5.0 fall back to messages that no longer exist unless they find these
                RETENTION,
                RETENTION_PARTS,
                MATCH_BATCHES,
                PACKED_READS,
                PACKED_PAGES,
                PREFILL_REPORTS,
                LATE_SAVES,
                STOP_SAVES,
                CATALOG,
                ENGINE_DELETIONS,
            ],
        )
        if service.spans.tracer.enabled:
            ready.features.append(TRACING)
        descriptors: list[int] = []
        try:
            descriptors.append(service.blocks.arena.readonly_fd())
            self._tag = fence.tag(descriptors[0], required=self._accesses is not None)
            if self._context.directory is not None:
                descriptors += self._context.directory.descriptors()
            self._wire.send_fds(CODEC.encode(ready, request_id), descriptors)
        except OSError as error:
            log.warning("engine %s was disconnected: %s", self.name, error)  # the engine exited, or EMFILE
            if error.errno in (errno.EMFILE, errno.ENFILE):
                self._send_error(request_id, "busy", f"the agent is out of file descriptors. {DESCRIPTORS_HINT}")
            self.close()
        finally:
            for descriptor in descriptors:
                os.close(descriptor)

    # --- requests

    def _on_request(self, message: AnyRequest, request_id: int) -> None:
        if isinstance(message, Pin):
            self._on_pin(message, request_id)
        elif isinstance(message, MatchKeys):
            self._session.match(message, lambda found: self._send(found, request_id))
        elif isinstance(message, WatchDeletions):
            self._session.watch_deletions(message, lambda due: self._send(due, request_id))
        elif isinstance(message, Load):
            self._session.load(message, partial(self._on_loaded, request_id))
        elif isinstance(message, RequestWithFds):
            self._on_map(message, request_id)
        elif isinstance(answer := self._session.handle(message), msgspec.Struct):
            self._send(answer, request_id)
        else:
            task = self._loop.create_task(self._send_later(answer, request_id))
            self._tasks.add(task)
            task.add_done_callback(partial(self._on_task_done, answer))

    def _on_map(self, message: RequestWithFds, request_id: int) -> None:
        fds = self._wire.take_fds(message.files)
        try:
            if len(fds) < message.files:
                if self._wire.fds_lost:
                    raise Busy("the agent is out of file descriptors", hint=DESCRIPTORS_HINT)
                raise InvalidArgument(
                    "cannot map the engine's shared memory: the request lacks a file descriptor for some of the files",
                    received=len(fds),
                )
            if self._accesses is not None and isinstance(message, AttachWorker):
                self._accesses.add_worker(self._tag)
            self._session.map(message, fds, self.name)
        finally:
            close_all(fds)
        self._send(Ok(), request_id)

    def _on_release(self, message: ReleaseLease) -> None:
        self._held_bytes -= self._long_leases.pop(message.lease, 0)
        if self._accesses is not None:
            self._accesses.release(self._tag, message.lease)
        self._service.store.release(message.lease, time.monotonic(), self.id)

    def _on_pin(self, pin: Pin, request_id: int) -> None:
        block_bytes = self._session.check_namespace(pin.namespace).block_bytes
        received_at = time.monotonic()
        lease_ttl_s = HOLD_S if pin.hold else self._service.lease_ttl_s

        def respond(settled: SettledBlocks, more: bool) -> None:
            if self._closed:
                return
            # The engine counts the TTL from before it sent the request, so its lease never ends later than the agent's.
            ttl_ms = int((settled.expires_at - received_at) * 1000) if settled.lease else 0
            if pin.hold and settled.lease:
                self._long_leases[settled.lease] = size = len(settled.positions) * block_bytes
                self._held_bytes += size
            if self._accesses is not None and settled.lease and not self._session.pages.worker:
                self._accesses.add_lease(self._tag, settled.lease, bytes(settled.offsets), settled.expires_at)
            runs = [(run.start, run.stop, int(settled.status)) for run in settled.positions.runs]
            pinned = Pinned(settled.lease, ttl_ms, runs, settled.offsets, block_bytes, more)
            self._send(pinned, request_id)

        # Large holds may leave no room within the lease limit, however long a read waits.
        holds_much = 4 * self._held_bytes >= self._service.blocks.arena.capacity_bytes
        request = PinRequest(
            self._service,
            deadline_s(pin),
            self.id,
            lease_ttl_s=lease_ttl_s,
            counted=self._session.pages.counted,
            wait_for_room=not (pin.hold or holds_much),
            fetches_spare=self._session.pages.is_stored_elsewhere(pin.namespace),
            respond=respond,
            on_done=self._pending_gets.discard,
            trace=pin.trace,
        )
        self._pending_gets.add(request)
        try:
            self._session.pin(pin, request)
        except InvalidArgument:
            self._pending_gets.discard(request)
            raise

    def _on_loaded(self, request_id: int, load: RegionLoad, answer: Done | BaseException) -> None:
        self._session.loads.remove(load)
        if isinstance(answer, Done):
            self._send(answer, request_id)
        elif isinstance(answer, P2PKVError):
            self._reject(request_id, answer)
        else:
            self._on_internal_error(answer)

    async def _send_later(self, answer: PendingResponse, request_id: int) -> None:
        try:
            self._send(await answer, request_id)
        except P2PKVError as error:
            self._reject(request_id, error)

    def _on_task_done(self, answer: PendingResponse, task: asyncio.Task[None]) -> None:
        answer.close()  # a task that is cancelled before its first step never starts the coroutine
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._on_internal_error(error)

    def _on_internal_error(self, error: BaseException) -> None:
        """Log an unexpected error and disconnect this engine, which would otherwise wait forever for the response."""
        log.error("a request of engine %s failed: %r", self.name, error, exc_info=error)
        self.close()

    # --- outgoing frames

    def _reject(self, request_id: int, error: P2PKVError) -> None:
        fields: tuple[str, ...] = ()
        code = "internal"
        if isinstance(error, LayoutMismatch):
            code, fields = "layout", error.fields
        elif isinstance(error, InvalidArgument):
            code = "invalid"
        elif isinstance(error, Busy):
            code = "draining" if self._context.state.stopping else "busy"
        self._send(EngineError(code, str(error)[:1000], list(fields)), request_id)

    def _refuse_old_client(self, request_id: int, name: str, version: str) -> None:
        error = InvalidArgument(too_old("the client", version, "agent"), hint=UPGRADE_HINT)
        self._context.open_errors.add(f"the engine {name}", error)
        self._reject(request_id, error)  # clients raise this error, whereas they take the others for misses

    def _send_error(self, request_id: int, code: str, text: str) -> None:
        self._send(EngineError(code, text[:1000], []), request_id)

    def _send(self, message: msgspec.Struct, request_id: int) -> None:
        if not self._closed:
            self._wire.send(CODEC.encode(message, request_id))
