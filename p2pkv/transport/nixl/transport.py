"""The NIXL transport, which transfers KV blocks with one-sided NIXL reads.

The reading node sends a PIN request with the block hashes over the control connection. The response contains the
blocks' locations in the owning node's arena and their checksums. The reader's NIXL worker process reads the blocks into
local arena slots. Native threads verify each batch while later batches are in flight. The reader then sends RELEASE.

The owning node grants a lease on PIN, and keeps its NIXL worker process polling while the lease lasts. Polling is
needed without RDMA hardware, because the owner's process then has to send the bytes itself. UCX does not report whether
it uses RDMA, so the owner polls in either case.

An abandoned read may still write to its destination slots, so the result lists those slots as ``unsafe``. The
``on_clear`` callback signals that the slots can be reused, once the transfers have ended or the NIXL worker process has
exited.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

from p2pkv.errors import Busy, DeadlineExceeded, P2PKVError, PeerUnavailable, TransportUnavailable
from p2pkv.ranges import EMPTY, Ranges
from p2pkv.transport.base import BlockSource, PullRequest, PullResult, is_timeout
from p2pkv.transport.connect_time import SetupTime
from p2pkv.transport.io_workers import IoWorkers
from p2pkv.transport.nixl import pins
from p2pkv.transport.nixl.environment import PEERS_EXPECTED
from p2pkv.transport.nixl.reads import OFFSET_BYTES, Batch, NixlRead, NixlReads, ReadBlocks
from p2pkv.transport.nixl.supervisor import NixlOptions, NixlProcess
from p2pkv.types import CHECKSUM_BYTES, Status
from p2pkv.wire.peer import NixlConnect, NixlEndpoint, NixlEndpointReply, Pin, Pinned, Release, Released

if TYPE_CHECKING:
    from p2pkv.gossip.driver import PeerNetwork
    from p2pkv.gossip.net.link import PeerLink
    from p2pkv.store.arena import Arena

log = logging.getLogger(__name__)

T = TypeVar("T")

CONNECT_S: Final = 2.0
"""Timeout in seconds for each step of connecting to a peer's NIXL worker process.

Connecting takes 20 to 200 ms and happens once per pair of processes.
"""
SETUP_S: Final = 0.05
"""Initial estimate of the time in seconds needed to connect two NIXL worker processes."""
RELEASE_S: Final = 1.0
MEASURED_BYTES_MIN: Final = 4 << 20
"""The duration of a smaller read shows latency, not throughput."""
STALL_CHECKS: Final = 8
"""Number of consecutive checks without data after which a read has stalled. Counting checks instead of seconds keeps a
pause of this process from looking like a stall.
"""
IDLE_S: Final = 600.0
"""Seconds after which an unused connection is closed, if there are more than UCX expects."""


class Failover(NamedTuple):
    """How the NIXL transport gives up on a peer for which the caller has another transport.

    The undelivered blocks of such a pull are ``LOST``, so that the caller asks the same peer again.

    Attributes:
        after_s: how long a pull waits for a connection, or for more data.
        on_failure: callback that receives a peer to which NIXL failed, and the cause.
        has_failed: returns whether the caller currently avoids NIXL for a peer.
    """

    after_s: float
    on_failure: Callable[[int, str], None]
    has_failed: Callable[[int], bool]


class _Lease(NamedTuple):
    """A peer's response to PIN, the NIXL endpoint from which to read the blocks, and the time when PIN was sent."""

    owner: NixlEndpoint
    pinned: Pinned
    asked_at: float


class NixlTransport:
    """Reads KV blocks from peers and serves blocks to peers with one-sided NIXL reads, following the rules in
    :mod:`p2pkv.transport.base`.

    Args:
        on_clear: callback invoked when the destination arena slots of an abandoned read are safe to reuse. It receives
            the ``token`` from that read's result.
        on_endpoint: callback invoked when the NIXL worker process has become ready or has exited.
        io: the native thread pools that verify the checksums of received blocks.
        may_send: callback that takes a number of bytes, and returns True if the rate limit allows serving that many
            bytes to peers now.
        failover: None if a pull must wait for NIXL until its deadline.
        arena_ready: see :class:`NixlProcess`.
    """

    name = "nixl"

    def __init__(
        self,
        *,
        arena: Arena,
        io: IoWorkers,
        source: BlockSource,
        network: PeerNetwork,
        node: int,
        epoch: int,
        options: NixlOptions,
        lease_ttl_s: float,
        on_clear: Callable[[int], None],
        on_endpoint: Callable[[], None],
        may_send: Callable[[int], bool] = lambda size: True,
        failover: Failover | None = None,
        arena_ready: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._failover = failover
        self._may_send = may_send
        self.bytes_pinned = 0
        """Total size of the blocks that peers were allowed to read."""
        self._io = io
        self._source = source
        self._network = network
        self._lease_ttl_s = lease_ttl_s
        self._on_endpoint = on_endpoint
        self._setup = SetupTime(SETUP_S)
        self._owners: dict[int, NixlEndpoint] = {}  # node -> its NIXL process, for connected peers
        self._connecting: dict[int, asyncio.Task[NixlEndpoint]] = {}
        self._overdue: set[int] = set()  # peers whose pending connection has outlasted a pull
        self._active_at: dict[int, float] = {}  # connected peer -> when data last arrived from it
        self._bytes_per_s: dict[int, float] = {}  # connected peer -> its throughput during the last large read
        self._received_bytes = Counter[int]()  # by connected peer
        self._tasks: set[asyncio.Task[Any]] = set()
        self._stopping = False
        self.process = NixlProcess(
            arena.fd,
            arena.capacity_bytes,
            node=node,
            epoch=epoch,
            options=options,
            on_ready=self._endpoint_changed,
            on_down=self._on_down,
            arena_ready=arena_ready,
        )
        self.reads = NixlReads(
            self.process,
            quarantine_bytes_max=options.quarantine_bytes_max,
            quarantine_s=options.quarantine_s,
            on_clear=on_clear,
        )

    @property
    def ready(self) -> bool:
        """Whether the NIXL process is running and has registered the arena."""
        return self.process.ready is not None

    def avoids(self, node: int) -> bool:
        """Return whether pulls from a peer should use another transport, because NIXL failed or is slow to connect."""
        return self._failover is not None and (node in self._overdue or self._failover.has_failed(node))

    async def start(self, *, wait_s: float | None = None) -> None:
        """Start the NIXL worker process and begin serving KV blocks to peers.

        If ``wait_s`` is given, wait at most that many seconds for the process, and retry a failed start in the
        background.

        Raises:
            TransportUnavailable: NIXL is missing or does not work on this host. Raised only if ``wait_s`` is None.
        """
        await self.process.start(wait_s=wait_s)
        self._network.on(Pin, self._on_pin)
        self._network.on(Release, self._on_release)
        self._network.on(NixlConnect, self._on_connect)

    async def stop(self) -> None:
        """Kill the NIXL process; pulls in flight fail."""
        self._stopping = True
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self.process.stop()

    def peer_gone(self, node: int) -> None:
        """Disconnect from the peer's NIXL process. The next pull from that peer connects again."""
        self._active_at.pop(node, None)
        self._bytes_per_s.pop(node, None)
        self._received_bytes.pop(node, None)
        owner = self._owners.pop(node, None)
        if owner is not None:
            self.process.disconnect(owner)

    def _endpoint_changed(self) -> None:
        if not self._stopping:
            self._on_endpoint()

    def _on_down(self) -> None:
        self._owners.clear()
        self._active_at.clear()
        self._bytes_per_s.clear()
        self._received_bytes.clear()
        self._endpoint_changed()

    # --- reader ---

    async def pull(self, request: PullRequest) -> PullResult:
        """Pin the blocks at the peer, read them with NIXL, verify their checksums and release the lease."""
        began, all_lost = time.monotonic(), bytes([Status.LOST]) * len(request.hashes)
        pinning = self._run(self._pin(request))
        cancel_signal: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        request.cancel.on_cancel(cancel_signal.cancel)
        either: list[asyncio.Future[Any]] = [pinning, cancel_signal]
        deadline, overdue = began + request.deadline_s, False
        if self._failover is not None:
            wait_s = min(request.deadline_s, self._failover.after_s)
            await asyncio.wait(either, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
            if overdue := not pinning.done() and request.node in self._connecting:
                self._overdue.add(request.node)
        if not overdue and not pinning.done():
            await asyncio.wait(either, timeout=deadline - time.monotonic(), return_when=asyncio.FIRST_COMPLETED)
        took_s = time.monotonic() - began
        if not pinning.done():
            pinning.add_done_callback(functools.partial(self._release_late_lease, request.node))
            if cancel_signal.done():
                return PullResult(all_lost, 0, "cancelled", setup_s=took_s)
            if overdue:
                return PullResult(all_lost, 0, "NIXL is still connecting", setup_s=took_s)
            return PullResult(
                bytes([Status.TIMEOUT]) * len(all_lost), 0, "the peer did not answer in time", setup_s=took_s
            )
        if pinning.cancelled():
            return PullResult(all_lost, 0, "the transport is stopping", setup_s=took_s)
        try:
            lease = pinning.result()
        except P2PKVError as error:
            status = self._status_of(request.node, error)
            waited_s = took_s if status is Status.BUSY else 0.0  # busy counts as a response
            return PullResult(bytes([status]) * len(all_lost), 0, str(error), waited_s=waited_s, setup_s=took_s)
        waited_s, setup_s = time.monotonic() - lease.asked_at, lease.asked_at - began
        progress = _PullProgress(self._io, request, lease, deadline)
        if not progress.wanted:
            self._release(request.node, lease.pinned.lease)
            return PullResult(bytes(progress.statuses), 0, progress.rejection, waited_s=waited_s, setup_s=setup_s)

        def on_received(batch: Batch) -> None:
            if request.node in self._active_at:
                self._active_at[request.node] = time.monotonic()
                self._received_bytes[request.node] += batch.size_bytes
            progress.on_received(batch)

        received_before = self._received_bytes[request.node]
        read = self.reads.begin(lease.owner, progress.blocks, on_received, self._bytes_per_s.get(request.node, 0.0))
        self._watch(request.node, lease.owner, read)
        request.cancel.on_cancel(lambda: read.end(DeadlineExceeded("the NIXL read was cancelled")))
        await asyncio.wait([read.over], timeout=max(0.0, deadline - time.monotonic()))
        read.end(DeadlineExceeded("the NIXL read did not end in time"))
        self._release(request.node, lease.pinned.lease)
        failure = read.over.result()
        if request.node in self._owners and (failure or progress.bytes >= MEASURED_BYTES_MIN):
            # Overlapping reads share the link. One read's own rate would cut the next into needlessly small batches.
            received_bytes = max(progress.bytes, self._received_bytes[request.node] - received_before)
            self._bytes_per_s[request.node] = received_bytes / (time.monotonic() - lease.asked_at - waited_s)
        if isinstance(failure, PeerUnavailable):
            self._on_read_failed(request.node, lease.owner, failure)
        await progress.verified()
        if failure is not None:
            progress.fail(self._status_of(request.node, failure))
        unsafe = progress.wanted.at(read.leave())
        reason = str(failure or progress.rejection)
        return PullResult(bytes(progress.statuses), progress.bytes, reason, unsafe, read.token, waited_s, setup_s)

    def _watch(self, node: int, owner: NixlEndpoint, read: NixlRead, seen: object = None, quiet: int = 0) -> None:
        """Fail a read once no data arrives from its peer. A NIC retransmits for many seconds before it reports that.

        An abandoned read is watched too, or pulls with short deadlines would never detect a broken path.
        """
        if self._failover is None or not read.in_flight_bytes:
            return
        state = self._active_at.get(node, 0.0), read.in_flight_bytes
        quiet = quiet + 1 if state == seen else 0
        if quiet < STALL_CHECKS and not self._failover.has_failed(node):
            interval_s = self._failover.after_s / STALL_CHECKS
            asyncio.get_running_loop().call_later(interval_s, self._watch, node, owner, read, state, quiet)
            return
        error = PeerUnavailable("a NIXL read stalled")
        self._on_read_failed(node, owner, error)
        if self.avoids(node):
            read.end(error)

    def _on_read_failed(self, node: int, owner: NixlEndpoint, error: P2PKVError) -> None:
        if self._owners.get(node) is owner:  # a failure on an earlier connection says nothing about this one
            self.peer_gone(node)
            self._report(node, error)

    def _report(self, node: int, error: P2PKVError) -> None:
        if self._failover is not None and not self._stopping:
            self._failover.on_failure(node, str(error))

    def _status_of(self, node: int, error: P2PKVError) -> Status:
        """Map the error that ended a NIXL pull to the status of its undelivered blocks."""
        if isinstance(error, Busy):
            return Status.BUSY
        if isinstance(error, TransportUnavailable) or self.avoids(node):  # NIXL failed, not the peer
            return Status.LOST
        return Status.TIMEOUT if is_timeout(error) else Status.UNREACHABLE

    async def _pin(self, request: PullRequest) -> _Lease:
        """Connect to the peer's NIXL worker process, and ask the peer to pin the requested blocks.

        Retry once if the local or remote NIXL worker process restarted in the meantime. This coroutine keeps waiting
        for the peer's response after the pull has timed out, so that a lease granted late can still be released.
        """
        link = await self._network.reach(request.node, request.deadline_s)
        pin = Pin(request.namespace, list(request.hashes), int(self._lease_ttl_s * 1000), serve=True)
        for _ in range(2):
            owner = self._owners.get(request.node) or await self._connect(request.node, link)
            asked_at = time.monotonic()
            pinned = await link.request(pin, max(request.deadline_s, self._lease_ttl_s))
            assert isinstance(pinned, Pinned)  # the link pairs requests with the type of their answers
            pinned = pins.validated(pinned, len(request.hashes))
            connected = self._owners.get(request.node) is owner  # false if the local process has restarted
            if not pinned.lease or (connected and pinned.nixl == owner.name):
                return _Lease(owner, pinned, asked_at)
            self._release(request.node, pinned.lease)
            self.peer_gone(request.node)
        raise PeerUnavailable("cannot pin blocks: the peer's NIXL process keeps changing")

    def setup_s(self, node: int) -> float:
        """Return the expected seconds needed to connect to the node's NIXL process, or 0 if already connected."""
        return 0.0 if node in self._owners else self._setup.expected_s

    async def prepare(self, node: int) -> None:
        """Connect to the node's NIXL process in advance of a pull. Failures are only logged."""
        try:
            await self.connect(node)
        except P2PKVError as error:
            log.debug("cannot connect to the NIXL process of node %016x: %s", node, error)

    async def connect(self, node: int) -> None:
        """Connect to the node's NIXL process, unless it is connected. Raise P2PKVError if the test read fails."""
        if node not in self._owners:
            await self._connect(node, await self._network.reach(node, CONNECT_S))

    async def _connect(self, node: int, link: PeerLink) -> NixlEndpoint:
        """Connect the local NIXL worker process to a peer's NIXL worker process. Concurrent callers share one
        connection attempt.
        """
        task = self._connecting.get(node)
        if task is None:
            task = self._connecting[node] = self._run(self._connect_once(node, link))
            task.add_done_callback(lambda done: self._connected(node, done))
        return await asyncio.shield(task)

    def _connected(self, node: int, task: asyncio.Task[NixlEndpoint]) -> None:
        del self._connecting[node]
        self._overdue.discard(node)
        if not task.cancelled() and task.exception() is None:
            self._owners[node] = task.result()
            self._active_at[node] = now = time.monotonic()
            for other in sorted(self._active_at, key=self._active_at.__getitem__)[:-PEERS_EXPECTED]:
                if now - self._active_at[other] > IDLE_S:
                    self.peer_gone(other)

    async def _connect_once(self, node: int, link: PeerLink) -> NixlEndpoint:
        local, began = self.process.ready, time.monotonic()
        if local is None:
            raise TransportUnavailable("the local NIXL process is being restarted")
        reply = await link.request(NixlConnect(local, int(CONNECT_S * 1000)), CONNECT_S)
        assert isinstance(reply, NixlEndpointReply)
        try:
            if reply.endpoint is None:
                raise PeerUnavailable("the peer's NIXL process is being restarted")
            await self.process.connect(reply.endpoint, CONNECT_S)
        except (PeerUnavailable, DeadlineExceeded) as error:  # although the peer's agent has just responded
            self._report(node, error)
            if is_timeout(error):
                self.process.check_liveness()
            raise
        self._setup.learn(time.monotonic() - began)
        return reply.endpoint

    def _release_late_lease(self, node: int, pinning: asyncio.Task[_Lease]) -> None:
        """Release a lease on a peer's KV blocks that was granted after the block request had timed out or been
        cancelled.
        """
        if not pinning.cancelled() and pinning.exception() is None:
            self._release(node, pinning.result().pinned.lease)

    def _release(self, node: int, lease: int) -> None:
        """Send RELEASE for a lease without waiting for the response."""
        link = self._network.link(node)
        if link is not None and lease and not self._stopping:
            self._run(self._release_over(link, lease))

    async def _release_over(self, link: PeerLink, lease: int) -> None:
        try:
            await link.request(Release(lease), RELEASE_S)
        except P2PKVError as error:
            log.debug("cannot release a lease at a peer, so it will expire instead: %s", error)

    def _run(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a coroutine in a task that is cancelled when the transport stops."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    # --- owner ---

    def _on_pin(self, requester: PeerLink, pin: Pin) -> Pinned:
        endpoint = self.process.ready
        if endpoint is None:
            raise Busy("cannot serve blocks: the NIXL process is being restarted")
        held = self._source.pin_range(
            pin.namespace, pin.hashes, min(pin.ttl_ms / 1000, self._lease_ttl_s), requester.node_id
        )
        size = held.blocks.count * held.blocks.block_bytes
        if held.lease_id and not self._may_send(size):
            self._source.release(held.lease_id, requester.node_id)
            raise Busy(
                "the source node has reached its serving rate limit", hint="See transport.serve_max on that node."
            )
        self.bytes_pinned += size
        if pin.serve and held.lease_id:
            self.process.serve(held.lease_id, time.monotonic() + held.ttl_s)
        return pins.response(held, endpoint.name)

    def _on_release(self, requester: PeerLink, release: Release) -> Released:
        self.process.serve_done(release.lease)
        return Released(self._source.release(release.lease, requester.node_id))

    def _on_connect(self, requester: PeerLink, connect: NixlConnect) -> NixlEndpointReply:
        if self.process.ready is not None:
            until = time.monotonic() + min(connect.serve_ms / 1000, CONNECT_S)
            self.process.serve(("connect", requester.node_id), until)
        return NixlEndpointReply(self.process.ready)


class _PullProgress:
    """Tracks which KV blocks of one NIXL transfer from a peer have arrived, and verifies their checksums.

    Attributes:
        wanted: the indices in the request of the blocks to read.
        blocks: their locations.
        bytes: the number of bytes received so far.
    """

    def __init__(self, io: IoWorkers, request: PullRequest, lease: _Lease, deadline: float) -> None:
        self._io = io
        self._request = request
        self._checksums = lease.pinned.checksums
        self._deadline = deadline
        self._verifications: list[asyncio.Task[None]] = []
        self.statuses = bytearray(lease.pinned.statuses)
        self.wanted = Ranges.where(self.statuses, Status.OK)
        self.wanted.fill(self.statuses, Status.INVALID)  # until verified
        self.rejection = ""
        self.bytes = 0
        if self.wanted and lease.pinned.block_bytes != request.slots.block_bytes:
            self.wanted, self.rejection = EMPTY, "the length of the peer's blocks does not match the layout"
        remote = self.wanted.pick_bytes(lease.pinned.offsets, OFFSET_BYTES)
        local = self.wanted.pick_bytes(request.slots.offsets(), OFFSET_BYTES)
        self.blocks = ReadBlocks(remote, local, request.slots.block_bytes)
        self._missing = self.wanted
        self._unverified = EMPTY  # complete blocks whose verification has not started
        self._arrived = Counter[range]()  # a batch's blocks -> bytes that have arrived of each

    def on_received(self, batch: Batch) -> None:
        """Record that a batch has arrived, and start verifying its blocks if they are now complete."""
        self.bytes += batch.size_bytes
        self._arrived[batch.blocks] += len(batch.part)
        if self._arrived[batch.blocks] == self.blocks.block_bytes:
            blocks = self.wanted.at(Ranges.of(batch.blocks))
            self._missing -= blocks
            if not self._unverified:  # batches that end together share one job and one report
                self._verifications.append(asyncio.get_running_loop().create_task(self._verify()))
            self._unverified |= blocks
        else:
            self._request.on_progress(EMPTY, b"", b"", self.bytes)

    async def _verify(self) -> None:
        blocks, self._unverified, received_bytes = self._unverified, EMPTY, self.bytes
        checksums = blocks.pick_bytes(self._checksums, CHECKSUM_BYTES)
        left_s = max(0.0, self._deadline - time.monotonic())
        verified = await self._io.verify(*self._request.select(blocks), checksums, deadline_s=left_s)
        blocks.scatter(self.statuses, verified.statuses)
        self._request.on_progress(blocks, verified.statuses, verified.placed, received_bytes)

    async def verified(self) -> None:
        """Wait until all completely received blocks have been verified."""
        await asyncio.gather(*self._verifications)

    def fail(self, status: Status) -> None:
        """Set the failure status of every block that has not arrived completely."""
        self._missing.fill(self.statuses, status)
