"""The agent's side of its NIXL process: starts it, talks to it, notices its death, starts the next one.

Everything runs on the event loop. When the process dies, all that it was asked for fails within milliseconds, and has
ended once the process has been reaped. The next one (a new *incarnation*, with a new name, connected to nobody) follows
after a pause that doubles up to a limit. The limit is higher for processes that fail to start, because each attempt
may pin the whole arena.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from p2pkv.errors import DeadlineExceeded, P2PKVError, PeerUnavailable, RemoteProtocolError, TransportUnavailable
from p2pkv.transport import nixl_wire as wire
from p2pkv.wire.frame import FrameDecoder
from p2pkv.wire.peer import NixlEndpoint

log = logging.getLogger(__name__)

STABLE_S: Final = 10.0
"""A process that lived this long resets the pause before its successor."""

REGISTER_BYTES_PER_S: Final = 2e9
"""UCX registers the arena with each RDMA port in turn, at about 10 GB/s if its pages are resident. The start timeout
assumes this rate."""

RECEIVE_BYTES: Final = 1 << 14

QUIET: Final = {"UCX_HANDLE_ERRORS": "none", "UCX_LOG_LEVEL": "error", "NIXL_LOG_LEVEL": "ERROR"}
"""Without UCX's own signal handlers a crash is an immediate death, not a backtrace that holds the arena for seconds."""


@dataclass(frozen=True, kw_only=True)
class NixlOptions:
    """Settings of the process and of its supervision."""

    ucx: Mapping[str, str] = field(default_factory=dict)  # UCX_* for it, e.g. {"UCX_NET_DEVICES": "mlx5_0:1"}
    start_s: float = 60.0  # for importing NIXL; registering the arena has its own time
    hang_s: float = 5.0  # while a read is late, a process that does not answer a ping for this long is killed
    quarantine_bytes_max: int = 1 << 30  # more than this in quarantine: it is killed
    quarantine_s: float = 30.0  # in quarantine for longer than this: likewise
    backoff_s: float = 0.05  # before the first restart; doubles
    backoff_max_s: float = 10.0
    start_backoff_max_s: float = 300.0  # the same limit after a process that never became ready

    def start_timeout_s(self, arena_bytes: int) -> float:
        """Return how long a process may take to become ready."""
        ports = len(self.ucx.get("UCX_NET_DEVICES", "").split(","))
        return self.start_s + ports * arena_bytes / REGISTER_BYTES_PER_S


class Request(NamedTuple):
    """What the process was asked for: whom to tell that it failed, and that nothing of it is in flight any more."""

    on_failed: Callable[[P2PKVError], None]
    on_ended: Callable[[], None]


class NixlProcess:
    """A supervised NIXL process.

    Args:
        arena_fd: memfd of the arena; the process inherits it. Stays the caller's.
        arena_bytes: its size, in bytes.
        node, epoch: of this agent; with the incarnation they make the NIXL agent name.
        on_ready: called when an incarnation can be read from and asked for reads.
        on_down: called when one has died; peers' connections are gone.
    """

    def __init__(
        self,
        arena_fd: int,
        arena_bytes: int,
        *,
        node: int,
        epoch: int,
        options: NixlOptions | None = None,
        on_ready: Callable[[], None] = lambda: None,
        on_down: Callable[[], None] = lambda: None,
    ) -> None:
        self._arena_fd = arena_fd
        self._arena_bytes = arena_bytes
        self._node = node
        self._epoch = epoch
        self._options = options or NixlOptions()
        self._on_ready = on_ready
        self._on_down = on_down
        self.ready: NixlEndpoint | None = None
        """What peers need in order to read from here; None while there is no process, or not yet."""
        self.incarnation = 0
        self.start_failures = 0
        self.failure = ""
        """Why the last process ended or did not start; empty during the first start and while one is ready."""
        self._process: subprocess.Popen[bytes] | None = None
        self._writer: asyncio.StreamWriter | None = None
        self._ids = itertools.count(1)
        self._requests: dict[int, Request] = {}
        self._readers: dict[Hashable, float] = {}  # peers that read from here, and until when
        self._serve_until = 0.0
        self._was_ready = False  # the current incarnation
        self._ping: asyncio.TimerHandle | None = None
        self._supervisor: asyncio.Task[None] | None = None

    @property
    def pid(self) -> int | None:
        """The living process's id."""
        return self._process.pid if self._process is not None else None

    @property
    def restarts(self) -> int:
        """How many incarnations followed the first."""
        return max(0, self.incarnation - 1)

    # --- life

    async def start(self, *, wait_s: float | None = None) -> None:
        """Start the first process and wait until it is ready.

        With ``wait_s``, return after that time or the first failure, and keep trying in the background.

        Raises:
            TransportUnavailable: without ``wait_s``, if NIXL is missing, UCX does not work, or the start times out.
        """
        first: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._supervisor = asyncio.get_running_loop().create_task(self._supervise(first, retry=wait_s is not None))
        try:
            await (first if wait_s is None else asyncio.wait([first], timeout=wait_s))
        except BaseException:
            await self.stop()
            raise

    async def stop(self) -> None:
        """Kill the process and fail what is pending. Idempotent."""
        if self._supervisor is not None:
            self._supervisor.cancel()
            await asyncio.gather(self._supervisor, return_exceptions=True)

    async def _supervise(self, first: asyncio.Future[None], *, retry: bool) -> None:
        options, pause = self._options, self._options.backoff_s
        while True:
            self.incarnation += 1
            self._was_ready, began = False, time.monotonic()
            try:
                await self._live(first)
            except (P2PKVError, OSError) as error:
                if not first.done():
                    if not retry:
                        first.set_exception(error)
                        return
                    first.set_result(None)
                if self._was_ready:
                    log.warning("the NIXL process died (%s); pulls use TCP until it has restarted", error)
                else:
                    self.start_failures += 1
                    if str(error) != self.failure:
                        log.warning("the NIXL process failed to start (%s); pulls use TCP, and it is retried", error)
                self.failure = str(error)
            if self._was_ready and time.monotonic() - began > STABLE_S:
                pause = options.backoff_s
            pause = min(pause, options.backoff_max_s if self._was_ready else options.start_backoff_max_s)
            await asyncio.sleep(pause)
            pause *= 2

    async def _live(self, first: asyncio.Future[None]) -> None:
        """One incarnation, from its start until it has been reaped.

        Raises:
            P2PKVError, OSError: why it ended.
        """
        name = f"{self._node:x}:{self._epoch}:{self.incarnation}"  # unique for ever
        process, sock = spawn(name, self._arena_fd, self._arena_bytes, self._options.ucx)
        reader, writer = await asyncio.open_connection(sock=sock)
        self._process, self._writer = process, writer
        died = TransportUnavailable("the NIXL process died")
        start_s = self._options.start_timeout_s(self._arena_bytes)
        try:
            decoder = FrameDecoder()
            async with asyncio.timeout(start_s) as starting:
                while data := await reader.read(RECEIVE_BYTES):
                    for frame in decoder.feed(data):
                        message = wire.CODEC.decode(frame)
                        if isinstance(message, wire.Ready) and self.ready is None:
                            starting.reschedule(None)
                            log.info("NIXL process %d is ready: %s (%s)", process.pid, name, message.version)
                            self.ready = NixlEndpoint(name, message.metadata, message.base, self._arena_bytes)
                            self.failure, self._was_ready = "", True
                            self._tell_serve()
                            self._on_ready()
                            if not first.done():
                                first.set_result(None)
                        else:
                            self._on_answer(message, frame.request_id)
            raise died
        except TimeoutError:
            raise TransportUnavailable(
                "the NIXL process did not get ready in time", seconds=start_s, hint="Run p2pkv doctor"
            ) from None
        finally:
            process.kill()
            self.ready = self._process = self._writer = None
            self._serve_until = 0.0
            writer.transport.abort()
            requests, self._requests = self._requests, {}
            for request in requests.values():
                request.on_failed(died)
            self._on_down()
            await asyncio.to_thread(process.wait)  # after this nothing that it started can write memory
            for request in requests.values():
                request.on_ended()

    def kill(self, reason: str) -> None:
        """End this incarnation, and with it whatever may still be written by what it was asked for."""
        if self._process is not None:
            log.warning("the NIXL process is killed: %s", reason)
            self._process.kill()

    # --- requests

    def ask(self, message: msgspec.Struct, request: Request) -> None:
        """Send a request. Whom it names is told from the event loop, in any case."""
        if self.ready is None:
            loop = asyncio.get_running_loop()
            loop.call_soon(request.on_failed, TransportUnavailable("the NIXL process is being restarted"))
            loop.call_soon(request.on_ended)
            return
        request_id = next(self._ids) % (1 << 32)
        self._requests[request_id] = request
        self._send(message, request_id)

    def _send(self, message: msgspec.Struct, request_id: int = 0) -> None:
        if self._writer is not None:  # its backlog is bounded by the requests that are open
            self._writer.write(wire.CODEC.encode(message, request_id))

    def _on_answer(self, message: msgspec.Struct, request_id: int) -> None:
        """In a turn of its own: what goes wrong there ends neither the process nor the messages behind this one."""
        loop, request = asyncio.get_running_loop(), self._requests.get(request_id)
        match message:
            case wire.Failed() if request is not None:
                loop.call_soon(request.on_failed, PeerUnavailable("a NIXL transfer failed", reason=message.reason))
            case wire.Ended() if request is not None:
                del self._requests[request_id]
                loop.call_soon(request.on_ended)
            case wire.Fatal():
                raise TransportUnavailable("NIXL cannot be used", reason=message.reason, hint=message.hint)
            case _:
                raise RemoteProtocolError("the NIXL process talks nonsense", type=type(message).__name__)

    async def connect(self, endpoint: NixlEndpoint, deadline_s: float) -> None:
        """Connect to a peer's NIXL process, which must be serving meanwhile (20 to 200 ms).

        Raises:
            DeadlineExceeded: it did not answer in time. PeerUnavailable: NIXL refused.
            TransportUnavailable: the own process is not there.
        """
        over: asyncio.Future[P2PKVError | None] = asyncio.get_running_loop().create_future()

        def end(error: P2PKVError | None = None) -> None:
            if not over.done():
                over.set_result(error)

        self.ask(wire.Connect(endpoint.name, endpoint.metadata, endpoint.base), Request(end, end))
        await asyncio.wait([over], timeout=deadline_s)
        end(DeadlineExceeded("the NIXL processes did not connect in time", peer=endpoint.name))
        if (error := over.result()) is not None:
            self.disconnect(endpoint)
            raise error

    def disconnect(self, endpoint: NixlEndpoint) -> None:
        """Forget a peer, once nothing from it is in flight."""
        self._send(wire.Disconnect(endpoint.name))

    def check_life(self) -> None:
        """Something is late: find out whether the process answers at all, and kill it if not."""
        if self._ping is None:
            hang_s = self._options.hang_s
            self._ping = asyncio.get_running_loop().call_later(hang_s, self.kill, "it does not answer")
            self.ask(wire.Ping(), Request(lambda error: None, self._lives))

    def _lives(self) -> None:
        """It has answered, or has been reaped."""
        if self._ping is not None:
            self._ping.cancel()
            self._ping = None

    # --- peers that read from here

    def serve(self, reader: Hashable, until: float) -> None:
        """Keep the process progressing until then (``time.monotonic()``), or until :meth:`serve_done`."""
        self._readers[reader] = until
        self._tell_serve()

    def serve_done(self, reader: Hashable) -> None:
        """This reader has finished."""
        if self._readers.pop(reader, None) is not None:
            self._tell_serve()

    def _tell_serve(self) -> None:
        now = time.monotonic()
        self._readers = {reader: until for reader, until in self._readers.items() if until > now}
        until = max(self._readers.values(), default=0.0)
        if until != self._serve_until and self.ready is not None:
            self._serve_until = until
            self._send(wire.Serve(until))


def spawn(
    name: str, arena_fd: int, arena_bytes: int, ucx: Mapping[str, str]
) -> tuple[subprocess.Popen[bytes], socket.socket]:
    """Start a NIXL process, and our end of the socket to it; it inherits the arena, standard error, and nothing else.

    The kernel kills it with the thread that started it: the event loop's."""
    root = str(Path(__file__).resolve().parents[2])  # so that it finds this very package, installed or not
    paths = [root, *filter(None, [os.environ.get("PYTHONPATH")])]
    command = [
        sys.executable, "-m", "p2pkv.transport.nixl_child",
        "--arena-fd", str(arena_fd),
        "--arena-bytes", str(arena_bytes),
        "--name", name,
        "--parent-pid", str(os.getpid()),
    ]  # fmt: skip
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    with theirs:
        process = subprocess.Popen(
            command,
            # NIXL imports numpy, whose BLAS would start a spinning thread for each processor.
            env={**QUIET, **os.environ, **ucx, "OPENBLAS_NUM_THREADS": "1", "PYTHONPATH": os.pathsep.join(paths)},
            pass_fds=[arena_fd],
            stdin=theirs.fileno(),
            stdout=subprocess.DEVNULL,
        )
    return process, ours
