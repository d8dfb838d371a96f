"""One engine's connection: its handshake, its frames and descriptors, and its end.

One task per request that has to wait, but for gets and loads. Leases that it did not give back run out by themselves,
because its process may still be reading the arena.
"""

from __future__ import annotations

import asyncio
import errno
import itertools
import logging
import os
import socket
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import msgspec

from p2pkv.agent.engine_session import EngineSession, Later, Request, Serving, WithFiles, deadline_s
from p2pkv.agent.engine_tenants import user_of
from p2pkv.agent.engine_wire import EngineWire
from p2pkv.agent.first_namespaces import FirstNamespaces
from p2pkv.agent.loads import RegionLoad
from p2pkv.agent.regions import DESCRIPTORS_HINT
from p2pkv.agent.service import SettledBlocks
from p2pkv.errors import Busy, InvalidArgument, LayoutMismatch, P2PKVError, RemoteProtocolError
from p2pkv.wire.engine import (
    CODEC,
    Attach,
    Done,
    EngineError,
    Get,
    Got,
    Keep,
    Load,
    Ok,
    Open,
    Ready,
    ReleaseLease,
    UnmapRegion,
)
from p2pkv.wire.engine_types import ENGINE_PROTOCOL_MAX, ENGINE_PROTOCOL_MIN
from p2pkv.wire.fields import Extent
from p2pkv.wire.frame import Frame
from p2pkv.wire.limits import HOLD_S

log = logging.getLogger(__name__)

Asked = Get | Load | ReleaseLease | WithFiles | Request
GivesBack = ReleaseLease | UnmapRegion
Send = Callable[[bytes], None]
NOWHERE: Final = Extent(0, 0)

_ids = itertools.count(1)


class EngineConnection:
    """One engine's connection."""

    def __init__(self, server: Serving, sock: socket.socket, on_closed: Callable[[EngineConnection], None]) -> None:
        self.id = next(_ids)
        """Names this connection as a holder of leases."""
        self._server = server
        self._on_closed = on_closed
        self._service = server.service
        self._loop = asyncio.get_running_loop()
        self._wire = EngineWire(
            sock, on_frame=self._on_frame, on_end=self._on_end, on_nonsense=lambda error: self._nonsense(str(error))
        )
        self._gets: EngineWire | None = None
        """The second socket of an engine that wants one."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._session = EngineSession(server, user_of(sock), self.id, self.still_there)
        self._fetches: set[asyncio.Future[None]] = set()
        self._kept: set[int] = set()  # leases that do not run out by themselves
        self._attached: Attach | None = None
        self._first: FirstNamespaces | None = None
        self._closed = False
        self._cleanup: asyncio.Task[None] | None = None

    @property
    def name(self) -> str:
        """What the engine calls itself."""
        return self._attached.name if self._attached else "?"

    @property
    def in_flight(self) -> int:
        """Requests that are being worked on."""
        return len(self._tasks) + len(self._fetches) + len(self._session.loads)

    def start(self) -> None:
        """Begin to read."""
        self._wire.start()

    def still_there(self) -> bool:
        """Whether the engine has not closed the connection, asked of the kernel rather than of what was read so far."""
        return not self._closed and self._wire.still_there()

    def close(self) -> None:
        """Disconnect. Jobs and pulls under way are cancelled and publish nothing that they finish from now on.

        The socket is closed last: an engine that sees it closed knows that nothing writes into its memory any more.
        """
        if self._closed:
            return
        self._closed = True
        if self._gets is not None:
            self._gets.close()
        self._wire.stop()
        self._session.close_caches()
        for task in self._tasks:
            task.cancel()
        for fetching in self._fetches:
            self._service.cancel(fetching)
        for lease in self._kept:
            self._loop.call_later(self._service.lease_ttl_s, self._on_release, ReleaseLease(lease))
        self._cleanup = self._loop.create_task(self._unmap_all())

    async def closed(self) -> None:
        """Wait until everything of the connection has been given back."""
        if self._cleanup is not None:
            await self._cleanup

    async def _unmap_all(self) -> None:
        if self._tasks:
            await asyncio.wait(self._tasks)
        await self._session.unmap_all()
        self._wire.close()
        self._on_closed(self)

    # --- frames in ---

    def _nonsense(self, reason: str) -> None:
        self._server.protocol_errors += 1
        self._send_error(0, "protocol", reason)

    def _on_end(self, reason: str) -> None:
        if reason and not self._closed:
            log.warning("engine %s is disconnected: %s", self.name, reason)
        self.close()

    def _decode(self, frame: Frame) -> msgspec.Struct:
        message = CODEC.decode(frame)
        return message if self._first is None else self._first.translated(message)

    def _on_frame(self, frame: Frame) -> None:
        message = self._decode(frame)
        if self._attached is None:
            if not isinstance(message, Attach):
                raise RemoteProtocolError("the first message must be ATTACH", got=type(message).__name__)
            self._on_attach(message, frame.request_id)
            return
        if not isinstance(message, Asked):
            raise RemoteProtocolError("not a request", got=type(message).__name__)
        try:
            self._admit(message)
            self._on_request(message, frame.request_id)
        except P2PKVError as error:
            self._refuse(frame.request_id, error)
        except Exception as error:
            self._on_bug(error)

    def _admit(self, message: msgspec.Struct) -> None:
        """Whether this request is worked on at all.

        Raises:
            Busy: it is not. Descriptors that came with it are closed: they must not be taken for the next region's.
        """
        refusal: Busy | None = None
        if isinstance(message, GivesBack):
            return  # they give back, and their senders may not listen for a refusal
        if self._server.draining:
            refusal = Busy("the agent is shutting down")
        elif self.in_flight >= self._server.in_flight_max:
            refusal = Busy("too many requests in flight", limit=self._server.in_flight_max)
        if refusal is not None:
            if isinstance(message, WithFiles):
                _close_all(self._wire.take_fds(message.files))
            raise refusal

    def _on_attach(self, message: Attach, request_id: int) -> None:
        if not message.protocol_min <= ENGINE_PROTOCOL_MAX or not message.protocol_max >= ENGINE_PROTOCOL_MIN:
            raise RemoteProtocolError(
                "no common protocol version", engine=message.protocol_max, agent=ENGINE_PROTOCOL_MAX
            )
        self._attached = message
        protocol = min(ENGINE_PROTOCOL_MAX, message.protocol_max)
        self._first = FirstNamespaces() if protocol == ENGINE_PROTOCOL_MIN else None
        service = self._service
        ready = Ready(
            protocol,
            service.node,
            self._server.epoch,
            service.blocks.arena.capacity_bytes,
            int(service.lease_ttl_s * 1000),
            self._server.deadline_ms,
        )
        descriptors: list[int] = []
        try:
            descriptors.append(service.blocks.arena.readonly_fd())
            if self._server.directory is not None:
                descriptors += self._server.directory.descriptors()
            if protocol < ENGINE_PROTOCOL_MAX:
                descriptors.insert(1, self._open_gets())
            self._wire.send_fds(CODEC.encode(ready, request_id), descriptors)
        except OSError as error:
            log.warning("engine %s is disconnected: %s", self.name, error)  # gone, or this agent is out of descriptors
            if error.errno in (errno.EMFILE, errno.ENFILE):
                self._send_error(request_id, "busy", f"the agent is out of descriptors. {DESCRIPTORS_HINT}")
            self.close()
        finally:
            for descriptor in descriptors:
                os.close(descriptor)

    # --- requests ---

    def _on_request(self, message: Asked, request_id: int) -> None:
        if isinstance(message, Get):
            self._on_get(message, request_id)
        elif isinstance(message, Load):
            self._session.load(message, partial(self._on_loaded, request_id))
        elif isinstance(message, ReleaseLease):
            self._on_release(message)
        elif isinstance(message, WithFiles):
            self._on_map(message, request_id)
        elif isinstance(answer := self._session.answer(message), msgspec.Struct):
            if self._first is not None and isinstance(message, Open):
                answer = self._first.opened(message.layout)
            self._send(answer, request_id)
        else:
            task = self._loop.create_task(self._send_later(answer, request_id))
            self._tasks.add(task)
            task.add_done_callback(partial(self._on_task_done, answer))

    def _on_map(self, message: WithFiles, request_id: int) -> None:
        fds = self._wire.take_fds(message.files)
        try:
            if len(fds) < message.files:
                if self._wire.fds_lost:
                    raise Busy("the agent is out of descriptors", hint=DESCRIPTORS_HINT)
                raise InvalidArgument("the request came without a descriptor for each file", came=len(fds))
            self._session.map(message, fds)
        finally:
            _close_all(fds)
        self._send(Ok(), request_id)

    def _on_release(self, message: ReleaseLease) -> None:
        self._kept.discard(message.lease)
        self._service.store.release(message.lease, time.monotonic(), self.id)

    def _on_get(self, message: Get, request_id: int, send: Send | None = None) -> None:
        self._session.check_namespace(message.namespace)
        keep = isinstance(message, Keep)
        send_got = partial(self._send_got, send or self._wire.send, request_id, time.monotonic(), keep)
        service = self._service if self._session.pages.counted else self._service.uncounted
        service = service.keeping if keep else service
        fetching = service.get(
            message.namespace, message.keys, deadline_s(message), self.id, send_got, lambda: not self._closed
        )
        if fetching is not None:
            self._fetches.add(fetching)
            fetching.add_done_callback(self._fetches.discard)

    def _open_gets(self) -> int:
        """Make the second socket; the engine's end of it."""
        ours, theirs = socket.socketpair()  # close-on-exec by default
        ours.setblocking(False)

        def on_frame(frame: Frame) -> None:
            message = self._decode(frame)
            if isinstance(message, Get):
                try:
                    self._admit(message)
                    self._on_get(message, frame.request_id, wire.send)
                except P2PKVError as error:
                    self._refuse(frame.request_id, error, wire.send)
            elif isinstance(message, ReleaseLease):
                self._on_release(message)
            else:
                raise RemoteProtocolError("not a GET or RELEASE", got=type(message).__name__)

        def on_end(reason: str) -> None:
            wire.close()  # an engine may do without it
            if reason:
                self._on_end(reason)

        self._gets = wire = EngineWire(
            ours, on_frame=on_frame, on_end=on_end, on_nonsense=lambda error: self._nonsense(str(error))
        )
        wire.start()
        return theirs.detach()

    def _send_got(
        self, send: Send, request_id: int, asked_at: float, keep: bool, settled: SettledBlocks, more: bool
    ) -> None:
        if self._closed:
            return
        # Counted from when the request came: the engine counts from before it asked, so its end is never after ours.
        waited, lease, count = time.monotonic() - asked_at, settled.lease, len(settled.indices)
        ttl_s = (HOLD_S if keep else self._service.lease_ttl_s) + waited if lease else 0.0
        if keep and lease:
            self._kept.add(lease)
        statuses, sources = bytes([settled.status]) * count, bytes([settled.source]) * count
        extents = list(settled.extents) or [NOWHERE] * count
        got = Got(lease, int(ttl_s * 1000), list(settled.indices), statuses, sources, extents, more)
        send(CODEC.encode(got, request_id))

    def _on_loaded(self, request_id: int, load: RegionLoad, answer: Done | BaseException) -> None:
        self._session.loads.remove(load)
        if isinstance(answer, Done):
            self._send(answer, request_id)
        elif isinstance(answer, P2PKVError):
            self._refuse(request_id, answer)
        else:
            self._on_bug(answer)

    async def _send_later(self, answer: Later, request_id: int) -> None:
        try:
            self._send(await answer, request_id)
        except P2PKVError as error:
            self._refuse(request_id, error)

    def _on_task_done(self, answer: Later, task: asyncio.Task[None]) -> None:
        answer.close()  # a task that is cancelled before its first step never begins it
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._on_bug(error)

    def _on_bug(self, error: BaseException) -> None:
        """An answer will never come: this engine loses its connection, and everybody else goes on."""
        log.error("a request of engine %s failed: %r", self.name, error, exc_info=error)
        self.close()

    # --- frames out ---

    def _refuse(self, request_id: int, error: P2PKVError, send: Send | None = None) -> None:
        fields: tuple[str, ...] = ()
        code = "internal"
        if isinstance(error, LayoutMismatch):
            code, fields = "layout", error.fields
        elif isinstance(error, InvalidArgument):
            code = "invalid"
        elif isinstance(error, Busy):
            code = "draining" if self._server.draining else "busy"
        if not self._closed:
            (send or self._wire.send)(CODEC.encode(EngineError(code, str(error)[:1000], list(fields)), request_id))

    def _send_error(self, request_id: int, code: str, text: str) -> None:
        self._send(EngineError(code, text[:1000], []), request_id)

    def _send(self, message: msgspec.Struct, request_id: int) -> None:
        if not self._closed:
            self._wire.send(CODEC.encode(message, request_id))


def _close_all(fds: Sequence[int]) -> None:
    for fd in fds:
        os.close(fd)
