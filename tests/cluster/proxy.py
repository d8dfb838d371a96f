"""A fault-injecting proxy in front of an agent's peer port.

It can corrupt, hold, cut or throttle TCP data connections, which it identifies by the role in their HELLO. UDP is
forwarded unchanged. A simulated partition blocks both protocols.

The agent must advertise the proxy's address (``peer.advertise``), so the proxy starts first and its target is set
later.
"""

from __future__ import annotations

import contextlib
import selectors
import socket
import threading
import time
from dataclasses import dataclass, field

CHUNK_BYTES = 65_536
TICK_S = 0.005


@dataclass
class _Flow:
    """One direction of one connection."""

    source: socket.socket
    target: socket.socket
    from_owner: bool
    data: bool = False
    seen: bytes = b""
    passed: int = 0  # bytes read from the source so far
    waiting: bytearray = field(default_factory=bytearray)
    open: bool = True


class Proxy:
    """A context manager that runs the proxy on one thread. Fault settings may be changed at any time.

    All settings apply to the owner's data streams. ``flip_at`` is the offset of a byte to corrupt, once per connection.
    ``hold_after`` stops forwarding after that many bytes until :meth:`resume` is called. ``cut_after`` closes the
    connection after that many bytes. ``rate`` limits the total throughput in bytes per second.
    """

    def __init__(self) -> None:
        self.flip_at: int | None = None
        self.hold_after: int | None = None
        self.cut_after: int | None = None
        self.rate: int | None = None
        self.partitioned = False
        self.flipped = 0
        self.cut = 0
        self.holding = threading.Event()
        self.target = 0
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._listener.setblocking(False)
        self.port = self._listener.getsockname()[1]
        self._frames = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._frames.bind(("127.0.0.1", self.port))
        self._upstreams: dict[object, socket.socket] = {}  # one upstream socket per client address
        self._selector = selectors.DefaultSelector()
        self._wake_end, self._woken = socket.socketpair()
        self._stopping = False
        self._flows: list[_Flow] = []
        self._allowance = 0.0  # token bucket, in bytes
        self._allowed_at = time.monotonic()
        self._thread = threading.Thread(target=self._run, name="test-proxy", daemon=True)

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    @property
    def passed(self) -> int:
        """The number of bytes read from the owner's longest data stream."""
        return max((flow.passed for flow in list(self._flows) if flow.from_owner and flow.data), default=0)

    def resume(self) -> None:
        """Resume forwarding the data that ``hold_after`` held back."""
        self.hold_after = None
        self._wake_end.send(b"x")

    def partition(self) -> None:
        """Simulate a network partition: forward nothing in either direction, but close no connection."""
        self.partitioned = True

    def heal(self) -> None:
        """End the partition. Pending TCP data arrives late; dropped datagrams are lost."""
        self.partitioned = False
        self._wake_end.send(b"x")

    def __enter__(self) -> Proxy:
        self._selector.register(self._listener, selectors.EVENT_READ)
        self._selector.register(self._woken, selectors.EVENT_READ)
        self._selector.register(self._frames, selectors.EVENT_READ)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping = True
        self._wake_end.send(b"x")
        self._thread.join(10)
        for flow in self._flows:
            flow.source.close()
        for sock in (self._listener, self._wake_end, self._woken, self._frames, *self._upstreams.values()):
            sock.close()
        self._selector.close()

    def _run(self) -> None:
        while not self._stopping:
            slow = self.rate is not None and any(flow.waiting for flow in self._flows)
            for key, _ in self._selector.select(TICK_S if slow else None):
                if key.fileobj is self._listener:
                    self._accept()
                elif key.fileobj is self._woken:
                    self._woken.recv(64)
                elif key.fileobj is self._frames:
                    self._pass_frame()
                elif isinstance(key.data, tuple):
                    with contextlib.suppress(OSError):
                        answer = key.fileobj.recv(2_048)  # type: ignore[union-attr]
                        if not self.partitioned:
                            self._frames.sendto(answer, key.data)
                else:
                    self._read(key.data)
            self._listen_to(self._listener, None if self.partitioned else "accept")
            for flow in list(self._flows):
                if flow.source.fileno() >= 0 and (flow.waiting or flow.source not in self._selector.get_map()):
                    self._forward(flow)

    def _pass_frame(self) -> None:
        data, source = self._frames.recvfrom(2_048)
        if self.partitioned:
            return
        upstream = self._upstreams.get(source)
        if upstream is None:
            upstream = self._upstreams[source] = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
            upstream.bind(("127.0.0.1", 0))
            self._selector.register(upstream, selectors.EVENT_READ, source)
        with contextlib.suppress(OSError):
            upstream.sendto(data, ("127.0.0.1", self.target))

    def _accept(self) -> None:
        sock, _ = self._listener.accept()
        try:
            owner = socket.create_connection(("127.0.0.1", self.target), timeout=5)
        except OSError:
            sock.close()
            return
        for each in (sock, owner):
            each.settimeout(10)
            each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        up, down = _Flow(sock, owner, False), _Flow(owner, sock, True)
        self._flows += [up, down]
        self._selector.register(sock, selectors.EVENT_READ, up)
        self._selector.register(owner, selectors.EVENT_READ, down)

    def _read(self, flow: _Flow) -> None:
        if self.partitioned:  # a partition also hides connection closes
            self._listen_to(flow.source, None)
            return
        try:
            data = flow.source.recv(CHUNK_BYTES)
        except OSError:
            data = b""
        if not data:
            self._close(flow)
            return
        if not flow.from_owner and len(flow.seen) < 512:
            flow.seen += data[:512]
            if b"\xa4data" in flow.seen:
                next(f for f in self._flows if f.source is flow.target).data = True
        begin = flow.passed
        flow.passed += len(data)
        if flow.from_owner and flow.data:
            if self.flip_at is not None and begin <= self.flip_at < flow.passed:
                changed = bytearray(data)
                changed[self.flip_at - begin] ^= 0x10
                data = bytes(changed)
                self.flipped += 1
            if self.cut_after is not None and flow.passed >= self.cut_after:
                self.cut += 1
                self._close(flow)
                return
        flow.waiting += data
        self._forward(flow)

    def _forward(self, flow: _Flow) -> None:
        """Forward the bytes that may pass now. Stop reading while data is pending, to apply backpressure."""
        size = len(flow.waiting)
        if self._is_blocked(flow):
            size = 0
        elif flow.from_owner and flow.data and self.rate is not None:
            size = self._take_allowance(size)
        data, flow.waiting = flow.waiting[:size], flow.waiting[size:]
        self._listen_to(flow.source, None if flow.waiting or self._is_blocked(flow) else flow)
        try:
            flow.target.sendall(data)
        except OSError:
            self._close(flow)

    def _is_blocked(self, flow: _Flow) -> bool:
        held = flow.from_owner and flow.data and self.hold_after is not None and flow.passed > self.hold_after
        if held:
            self.holding.set()
        return held or self.partitioned

    def _listen_to(self, sock: socket.socket, data: object) -> None:
        """Register a socket with the selector, or unregister it if ``data`` is None."""
        known = sock.fileno() >= 0 and sock in self._selector.get_map()
        if data is None and known:
            self._selector.unregister(sock)
        elif data is not None and not known and sock.fileno() >= 0:
            self._selector.register(sock, selectors.EVENT_READ, data)

    def _take_allowance(self, size: int) -> int:
        rate = self.rate  # the test may lift the limit at any time
        if rate is None:
            return size
        now = time.monotonic()
        self._allowance = min(self._allowance + (now - self._allowed_at) * rate, 4 * TICK_S * rate)
        self._allowed_at = now
        size = min(size, int(self._allowance))
        self._allowance -= size
        return size

    def _close(self, flow: _Flow) -> None:
        for sock in (flow.source, flow.target):
            with contextlib.suppress(KeyError, ValueError):
                self._selector.unregister(sock)
            sock.close()
        self._flows = [f for f in self._flows if f.source not in (flow.source, flow.target)]
