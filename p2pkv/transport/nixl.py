"""The NIXL transport: PIN over the control connection, one-sided READs by the NIXL process, RELEASE.

Reader: PIN names the blocks; the answer says where in the owner's arena they lie and what their checksums are. The
NIXL process reads them into our slots, and what has landed is proven by the I/O workers while the rest is on its way.

Owner: PIN takes a lease, and has the NIXL process progress for as long as it lasts: without RDMA hardware it is the
owner's process that moves the bytes, and UCX does not tell which way it chose.

A read that is given up may still write: its slots are named ``unsafe`` in the result, and ``on_clear`` tells when they
are safe again (the transfers have ended, or the process is gone).
"""

from __future__ import annotations

import asyncio
import functools
import logging
import time
from collections import Counter
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

from p2pkv.errors import Busy, DeadlineExceeded, P2PKVError, PeerUnavailable, TransportUnavailable
from p2pkv.transport.base import STATUSES, BlockSource, PullRequest, PullResult, is_silence
from p2pkv.transport.io import IoWorkers
from p2pkv.transport.nixl_process import NixlOptions, NixlProcess
from p2pkv.transport.nixl_reads import PIECE_BYTES_MAX, Reads, Run
from p2pkv.transport.setup_time import SetupTime
from p2pkv.types import CHECKSUM_BYTES, Status
from p2pkv.wire.fields import Extent
from p2pkv.wire.peer import NixlConnect, NixlEndpoint, NixlEndpointReply, Pin, Pinned, Release, Released

if TYPE_CHECKING:
    from p2pkv.gossip.driver import PeerNetwork
    from p2pkv.gossip.link import PeerLink
    from p2pkv.store.arena import Arena

log = logging.getLogger(__name__)

T = TypeVar("T")

CONNECT_S: Final = 2.0
"""For two NIXL processes to find each other: 20 to 200 ms, once per pair."""
SETUP_S: Final = 0.05
"""What it is expected to take before it was seen."""
RELEASE_S: Final = 1.0
ADDRESS_MAX: Final = 1 << 64


class _Lease(NamedTuple):
    """Where the blocks of a pull lie, and the NIXL process that can be read from; when the owner was asked."""

    owner: NixlEndpoint
    pinned: Pinned
    asked_at: float


class NixlTransport:
    """See the module's docstring; the contract is in :mod:`p2pkv.transport.base`.

    Args:
        on_clear: called with a result's token when nothing can write to its unsafe slots any more.
        on_endpoint: called when the NIXL process came or went.
        io: proves what has landed.
        may_send: whether so many bytes may be read from here now.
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
    ) -> None:
        self._may_send = may_send
        self._io = io
        self._source = source
        self._network = network
        self._lease_ttl_s = lease_ttl_s
        self._on_endpoint = on_endpoint
        self._setup = SetupTime(SETUP_S)
        self._owners: dict[int, NixlEndpoint] = {}  # by node: the process that ours is connected to
        self._connecting: dict[int, asyncio.Task[NixlEndpoint]] = {}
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
        )
        self.reads = Reads(
            self.process,
            quarantine_bytes_max=options.quarantine_bytes_max,
            quarantine_s=options.quarantine_s,
            on_clear=on_clear,
        )

    @property
    def ready(self) -> bool:
        """Whether the NIXL process runs."""
        return self.process.ready is not None

    async def start(self, *, wait_s: float | None = None) -> None:
        """Start the NIXL process and begin to answer readers. See :meth:`NixlProcess.start` for ``wait_s``.

        Raises:
            TransportUnavailable: NIXL is missing or does not work on this host.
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
        """Forget the peer's NIXL process; when it is back, it is another."""
        owner = self._owners.pop(node, None)
        if owner is not None:
            self.process.disconnect(owner)

    def _endpoint_changed(self) -> None:
        if not self._stopping:
            self._on_endpoint()

    def _on_down(self) -> None:
        self._owners.clear()
        self._endpoint_changed()

    # --- reader ---

    async def pull(self, request: PullRequest) -> PullResult:
        """PIN, READ, checksum, RELEASE; see the contract."""
        began, nothing = time.monotonic(), [Status.LOST] * len(request.hashes)
        pinning = self._run(self._pin(request))
        called_off: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        request.call_off.on_call(called_off.cancel)
        either: list[asyncio.Future[Any]] = [pinning, called_off]
        await asyncio.wait(either, timeout=request.deadline_s, return_when=asyncio.FIRST_COMPLETED)
        took_s = time.monotonic() - began
        if not pinning.done():
            pinning.add_done_callback(functools.partial(self._give_back, request.node))
            if called_off.done():
                return PullResult(nothing, 0, "called off", setup_s=took_s)
            return PullResult([Status.TIMEOUT] * len(nothing), 0, "the peer did not answer in time", setup_s=took_s)
        if pinning.cancelled():
            return PullResult(nothing, 0, "the transport is stopping", setup_s=took_s)
        try:
            lease = pinning.result()
        except P2PKVError as error:
            status = _status_of(error)
            waited_s = took_s if status is Status.BUSY else 0.0  # that is an answer, too
            return PullResult([status] * len(nothing), 0, str(error), waited_s=waited_s, setup_s=took_s)
        deadline = began + request.deadline_s
        waited_s, setup_s = time.monotonic() - lease.asked_at, lease.asked_at - began
        landing = _Landing(self._io, request, lease, deadline)
        if not landing.runs:
            self._release(request.node, lease.pinned.lease)
            return PullResult(landing.statuses, 0, landing.refusal, waited_s=waited_s, setup_s=setup_s)
        read = self.reads.begin(lease.owner, landing.runs, landing.on_landed)
        request.call_off.on_call(lambda: read.end(DeadlineExceeded("called off")))
        await asyncio.wait([read.over], timeout=max(0.0, deadline - time.monotonic()))
        read.end(DeadlineExceeded("a NIXL read did not end in time"))
        self._release(request.node, lease.pinned.lease)
        failure = read.over.result()
        if failure is not None:
            landing.fail(_status_of(failure))
            if isinstance(failure, PeerUnavailable) and self._owners.get(request.node) is lease.owner:
                self.peer_gone(request.node)
        await landing.proven()
        unsafe = frozenset(landing.wanted[run] for run in read.leave())
        reason = str(failure or landing.refusal)
        return PullResult(landing.statuses, landing.bytes, reason, unsafe, read.token, waited_s, setup_s)

    async def _pin(self, request: PullRequest) -> _Lease:
        """A lease, and a connection to the very NIXL process that it names; once more if that has been replaced.

        The answer is waited for as long as there may be a lease to give back, whether or not the pull still waits."""
        link = await self._network.reach(request.node, request.deadline_s)
        pin = Pin(request.namespace, list(request.hashes), int(self._lease_ttl_s * 1000), serve=True)
        for _ in range(2):
            owner = self._owners.get(request.node) or await self._connect(request.node, link)
            asked_at = time.monotonic()
            pinned = await link.request(pin, max(request.deadline_s, self._lease_ttl_s))
            assert isinstance(pinned, Pinned)  # the link pairs requests with the type of their answers
            count = len(request.hashes)
            lists = (pinned.statuses, pinned.extents, pinned.generations)
            if any(len(x) != count for x in lists) or len(pinned.checksums) != count * CHECKSUM_BYTES:
                raise PeerUnavailable("the peer's answer to PIN is of the wrong length")
            connected = self._owners.get(request.node) is owner  # still, as far as ours is concerned
            if not pinned.lease or (connected and pinned.nixl == owner.name):
                return _Lease(owner, pinned, asked_at)
            self._release(request.node, pinned.lease)
            self.peer_gone(request.node)
        raise PeerUnavailable("the peer's NIXL process keeps changing")

    def setup_s(self, node: int) -> float:
        """Two NIXL processes have to find each other, unless they have."""
        return 0.0 if node in self._owners else self._setup.expected_s

    async def prepare(self, node: int) -> None:
        """Connect the NIXL processes."""
        if node in self._owners or node in self._connecting:
            return
        try:
            await self._connect(node, await self._network.reach(node, CONNECT_S))
        except P2PKVError as error:
            log.debug("no connection to the NIXL process of %016x: %s", node, error)

    async def _connect(self, node: int, link: PeerLink) -> NixlEndpoint:
        """Connect the two NIXL processes; callers share one attempt."""
        task = self._connecting.get(node)
        if task is None:
            task = self._connecting[node] = self._run(self._connect_once(node, link))
            task.add_done_callback(lambda done: self._connected(node, done))
        return await asyncio.shield(task)

    def _connected(self, node: int, task: asyncio.Task[NixlEndpoint]) -> None:
        del self._connecting[node]
        if not task.cancelled() and task.exception() is None:
            self._owners[node] = task.result()

    async def _connect_once(self, node: int, link: PeerLink) -> NixlEndpoint:
        ours, began = self.process.ready, time.monotonic()
        if ours is None:
            raise TransportUnavailable("our NIXL process is being restarted")
        reply = await link.request(NixlConnect(ours, int(CONNECT_S * 1000)), CONNECT_S)
        assert isinstance(reply, NixlEndpointReply)
        if reply.endpoint is None:
            raise PeerUnavailable("the peer's NIXL process is being restarted")
        await self.process.connect(reply.endpoint, CONNECT_S)
        self._setup.learn(time.monotonic() - began)
        return reply.endpoint

    def _give_back(self, node: int, pinning: asyncio.Task[_Lease]) -> None:
        """A lease may have come when nobody waited for it any more."""
        if not pinning.cancelled() and pinning.exception() is None:
            self._release(node, pinning.result().pinned.lease)

    def _release(self, node: int, lease: int) -> None:
        """Give a lease back without waiting for the answer."""
        link = self._network.link(node)
        if link is not None and lease and not self._stopping:
            self._run(self._release_over(link, lease))

    async def _release_over(self, link: PeerLink, lease: int) -> None:
        try:
            await link.request(Release(lease), RELEASE_S)
        except P2PKVError as error:
            log.debug("a lease runs out by itself: %s", error)

    def _run(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """In a task of its own, which ends with the transport."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    # --- owner ---

    def _on_pin(self, asker: PeerLink, pin: Pin) -> Pinned:
        endpoint = self.process.ready
        if endpoint is None:
            raise Busy("the NIXL process is being restarted")
        held = self._source.pin(pin.namespace, pin.hashes, min(pin.ttl_ms / 1000, self._lease_ttl_s), asker.node_id)
        if held.lease and not self._may_send(sum(block.length for block in held.blocks if block is not None)):
            self._source.release(held.lease, asker.node_id)
            raise Busy("this node sends as much as it may", hint="Its transport.serve_max says how much.")
        if pin.serve and held.lease:
            self.process.serve(held.lease, time.monotonic() + held.ttl_s)
        statuses = bytearray()
        extents: list[Extent] = []
        generations: list[int] = []
        checksums = bytearray()
        for i, block in enumerate(held.blocks):
            missing = Status.MISS if i < held.considered else Status.BUSY
            statuses.append(missing if block is None else Status.OK)
            extents.append(Extent(0, 0) if block is None else Extent(block.offset, block.length))
            generations.append(0 if block is None else block.generation)
            checksums += bytes(CHECKSUM_BYTES) if block is None else block.checksum
        return Pinned(
            held.lease,
            int(held.ttl_s * 1000),
            bytes(statuses),
            extents,
            generations,
            bytes(checksums),
            endpoint.name,
        )

    def _on_release(self, asker: PeerLink, release: Release) -> Released:
        self.process.serve_done(release.lease)
        return Released(self._source.release(release.lease, asker.node_id))

    def _on_connect(self, asker: PeerLink, connect: NixlConnect) -> NixlEndpointReply:
        if self.process.ready is not None:
            until = time.monotonic() + min(connect.serve_ms / 1000, CONNECT_S)
            self.process.serve(("connect", asker.node_id), until)
        return NixlEndpointReply(self.process.ready)


def _status_of(error: P2PKVError) -> Status:
    """Of the blocks that an attempt did not bring: what it says of the peer."""
    if isinstance(error, Busy):
        return Status.BUSY
    if isinstance(error, TransportUnavailable):  # our own NIXL process: no fault of the peer's
        return Status.LOST
    return Status.TIMEOUT if is_silence(error) else Status.UNREACHABLE


class _Landing:
    """The blocks of one pull as they land, and the proofs under way.

    ``runs``: what to read; ``wanted``: to which of the request's blocks each belongs. ``bytes``: so many have landed.
    A large block is several runs, so that its progress is reported and its source is not taken for silent.
    """

    def __init__(self, io: IoWorkers, request: PullRequest, lease: _Lease, deadline: float) -> None:
        self._io = io
        self._request = request
        self._checksums = lease.pinned.checksums
        self._deadline = deadline
        self._proofs: list[asyncio.Task[None]] = []
        self.statuses = [Status.MISS] * len(request.hashes)
        self.wanted: list[int] = []
        self.runs: list[Run] = []
        self.refusal = ""
        self.bytes = 0
        for i, extent in enumerate(lease.pinned.extents):
            if (status := lease.pinned.statuses[i]) != Status.OK:
                self.statuses[i] = STATUSES.get(status, Status.INVALID)
                continue
            slot = request.slots[i]
            if extent.length != slot.length or lease.owner.base + extent.offset + extent.length > ADDRESS_MAX:
                self.statuses[i] = Status.INVALID
                self.refusal = "the peer's blocks are not as long as the layout says"
                continue
            for at in range(0, extent.length, PIECE_BYTES_MAX):
                self.wanted.append(i)
                self.runs.append(Run(extent.offset + at, slot.offset + at, min(PIECE_BYTES_MAX, extent.length - at)))
        self._missing = Counter(self.wanted)  # by block, its runs that have not landed

    def on_landed(self, some: range) -> None:
        """These runs are here whole."""
        blocks = []
        for run in some:
            self.bytes += self.runs[run].length
            self._missing[block := self.wanted[run]] -= 1
            if not self._missing[block]:
                del self._missing[block]
                blocks.append(block)
        if blocks:
            self._proofs.append(asyncio.get_running_loop().create_task(self._prove(blocks, self.bytes)))
        else:
            self._request.on_news([], b"", b"", self.bytes)

    async def _prove(self, blocks: list[int], landed_bytes: int) -> None:
        checksums = b"".join(self._checksums[i * CHECKSUM_BYTES : (i + 1) * CHECKSUM_BYTES] for i in blocks)
        left_s = max(0.0, self._deadline - time.monotonic())
        proven = await self._io.prove(*self._request.some(blocks), checksums, deadline_s=left_s)
        for i, status in zip(blocks, proven.statuses, strict=True):
            self.statuses[i] = Status(status)
        self._request.on_news(blocks, proven.statuses, proven.placed, landed_bytes)

    async def proven(self) -> None:
        """All that has landed is settled."""
        await asyncio.gather(*self._proofs)

    def fail(self, status: Status) -> None:
        """What has not landed whole is not waited for any more."""
        for i in self._missing:
            self.statuses[i] = status
