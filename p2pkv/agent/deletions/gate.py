"""Keeps fetches from bringing deleted blocks back.

A peer that has not applied a deletion may still have the blocks, and one that has applied it has only blocks that were
stored again. So a pull that may include deleted blocks first syncs the log with its source. In shared storage,
any holder of the blocks may have written them after this node's deletion, so all holders count as sources.

A pull from this node's own tiers waits while its blocks are being deleted. A block that moves between the tiers could
otherwise be absent from each one at the moment of its deletion.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Collection, Coroutine, Sequence
from dataclasses import dataclass
from typing import Any, Final

from p2pkv.agent.deletions.changes import Change, Eviction, Gap, evictions_in, stream_of
from p2pkv.agent.deletions.late_uploads import LateUploads
from p2pkv.agent.deletions.log import cost_bytes
from p2pkv.errors import P2PKVError
from p2pkv.fetch.plan import SHARED_NODE
from p2pkv.index.hashing import index_keys
from p2pkv.index.key_map import KeyMap
from p2pkv.transport.base import PullRequest, PullResult, Transport, is_timeout
from p2pkv.types import Layout, Status
from p2pkv.wire.deletions import DeleteBlocks, Entry, Position, RetireOrigins, Stream

RECENT_BYTES_MAX: Final = 1 << 20
"""Size of the latest entries, whose blocks are tracked. A peer that may lack an older one is synced before any pull."""
SYNCS_MAX: Final = 3

PeersHolding = Callable[[bytes], Collection[int]]
"""Callback that returns the live peers that announce any of some index keys, in any tier."""


@dataclass(eq=False, slots=True)
class _Arrival:
    """Entries that this node learned together. ``serial`` counts the arrivals."""

    serial: int
    entries: list[Entry]
    keys: bytes


class PullGate:
    """Runs all pulls of an agent. Used on the event loop.

    Args:
        layout: returns a namespace's layout, if it is registered.
        sync: syncs the log with a peer, and reports the result to :meth:`on_synced`. Raises P2PKVError.
        on_pull: callback invoked with the peer and the cache before each pull from a peer.
        late_uploads: the deletions whose blocks must not be read from shared storage.
    """

    def __init__(
        self,
        layout: Callable[[int], Layout | None],
        sync: Callable[[int], Coroutine[object, None, object]],
        on_pull: Callable[[int, Layout | None], None] = lambda node, layout: None,
        peers_holding: PeersHolding = lambda keys: (),
        late_uploads: LateUploads | None = None,
    ) -> None:
        self._late_uploads = late_uploads
        self._peers_holding = peers_holding
        self._layout = layout
        self._sync = sync
        self._open = asyncio.Event()
        self._on_pull = on_pull
        self._serial = 0
        self._untracked = 0  # the last arrival that may have deleted any block
        self._arrivals = deque[_Arrival]()
        self._arrivals_bytes = 0
        self._by_entry: dict[tuple[int, int], int] = {}
        self._by_key = KeyMap[_Arrival]()
        self._evictions = deque[tuple[int, Eviction]]()
        self._confirmed: dict[int, int] = {}  # by peer, the arrival up to which it has applied all
        self._pulls: dict[asyncio.Future[None], PullRequest] = {}
        self._holds: dict[asyncio.Future[Any], Sequence[Change]] = {}

    def open(self, position: Position) -> None:
        """Let pulls start, once this node has caught up to a position."""
        self._serial = self._untracked = int(Stream.BLOCKS in map(stream_of, position))
        self._open.set()

    def on_learned(self, entries: Sequence[Entry], changes: Sequence[Change]) -> None:
        """Record new entries, and the changes that they cause."""
        entries = [entry for entry in entries if stream_of(entry.origin) is Stream.BLOCKS]
        evictions = evictions_in(changes)
        has_gap = any(isinstance(eviction, Gap) for eviction in evictions)
        if not entries and not has_gap:
            return
        self._serial = serial = self._serial + 1
        deletions = [change for change in changes if isinstance(change, DeleteBlocks)]
        keys = b"".join(index_keys(deletion.namespace, deletion.keys) for deletion in deletions)
        arrival = _Arrival(serial, entries, keys)
        self._arrivals.append(arrival)
        self._arrivals_bytes += sum(map(cost_bytes, entries))
        self._by_entry.update(((entry.origin, entry.number), serial) for entry in entries)
        self._by_key.assign(keys, arrival)
        # A peer that an announcement of unlogged stores does not list may have old values of any key.
        announcements = (deletion for deletion in deletions if deletion.checked is not None)
        evictions += (Gap(Stream.BLOCKS, namespace=announcement.namespace) for announcement in announcements)
        self._evictions.extend((serial, eviction) for eviction in evictions)
        # After a retirement, a peer's position no longer shows which of the earlier entries it lacks.
        untracks = has_gap or any(isinstance(change, RetireOrigins) for change in changes)
        while self._arrivals and (self._arrivals_bytes > RECENT_BYTES_MAX or untracks):
            self._untrack(self._arrivals.popleft())

    def _untrack(self, arrival: _Arrival) -> None:
        self._untracked = arrival.serial
        self._arrivals_bytes -= sum(map(cost_bytes, arrival.entries))
        self._by_key.discard(arrival.keys, arrival)
        for entry in arrival.entries:
            self._by_entry.pop((entry.origin, entry.number), None)
        while self._evictions and self._evictions[0][0] <= arrival.serial:
            self._evictions.popleft()

    def on_synced(self, node: int, applied: Position, own: Position) -> None:
        """Record up to which position a peer has applied the log, which ends at ``own`` on this node."""
        lacking = (
            self._by_entry.get((origin, number + 1), 1)
            for origin, last in own.items()
            if (number := applied.get(origin, 0)) < last and stream_of(origin) is Stream.BLOCKS
        )
        self._confirmed[node] = min(lacking, default=self._serial + 1) - 1

    def forget(self, node: int) -> None:
        """Forget what a peer has applied, because it may have restarted or left."""
        self._confirmed.pop(node, None)

    def pulls_of(self, changes: Sequence[Change]) -> set[asyncio.Future[None]]:
        """Return a future for the end of each running pull that may deliver blocks that these changes delete."""
        return {ended for ended, pull in self._pulls.items() if any(self._deletes(each, pull) for each in changes)}

    def own_pulls_of(self, changes: Sequence[Change]) -> set[asyncio.Future[None]]:
        """Return the part of :meth:`pulls_of` that reads this node's own tiers."""
        return {ended for ended in self.pulls_of(changes) if self._pulls[ended].node <= SHARED_NODE}

    def hold_own_pulls(self, changes: Sequence[Change], until: asyncio.Future[Any]) -> None:
        """Delay new pulls from this node's own tiers that may deliver blocks that these changes delete."""
        self._holds[until] = changes
        until.add_done_callback(self._holds.pop)

    def _holds_on(self, request: PullRequest) -> list[asyncio.Future[Any]]:
        holds = self._holds.items()
        return [until for until, changes in holds if any(self._deletes(change, request) for change in changes)]

    async def pull(self, transport: Transport, request: PullRequest) -> PullResult:
        """Pull blocks once their source cannot have deleted ones. Follows :mod:`p2pkv.transport.base`."""
        waited_s = 0.0
        if self._must_wait(request):
            began = time.monotonic()
            if (refusal := await self._wait(request)) is not None:
                return PullResult(bytes([refusal[0]]) * len(request.hashes), 0, refusal[1])
            waited_s = time.monotonic() - began
            request = request._replace(deadline_s=max(0.001, request.deadline_s - waited_s))
        if self._may_read_late_upload(request):
            return PullResult(bytes([Status.MISS]) * len(request.hashes), 0, "an upload may have followed a deletion")
        if request.node > SHARED_NODE:
            self._on_pull(request.node, self._layout(request.namespace))
        ended = asyncio.get_running_loop().create_future()
        self._pulls[ended] = request
        try:
            result = await transport.pull(request)
            return result._replace(setup_s=result.setup_s + waited_s) if waited_s else result
        finally:
            del self._pulls[ended]
            ended.set_result(None)

    def _may_read_late_upload(self, request: PullRequest) -> bool:
        if request.node != SHARED_NODE or not self._late_uploads:
            return False
        layout = self._layout(request.namespace)
        return layout is not None and self._late_uploads.includes_any(layout, request.hashes)

    async def _wait(self, request: PullRequest) -> tuple[Status, str] | None:
        """Wait until a pull may start, or return the status of its blocks and the reason."""
        syncing = asyncio.create_task(asyncio.wait_for(self._sync_source(request), request.deadline_s))
        request.cancel.on_cancel(syncing.cancel)
        await asyncio.wait([syncing])
        if syncing.cancelled():
            return Status.LOST, "cancelled"
        try:
            syncing.result()
        except (P2PKVError, TimeoutError) as error:
            status = Status.TIMEOUT if is_timeout(error) else Status.UNREACHABLE
            return status, f"cannot sync the deletion log: {str(error) or 'timed out'}"
        return (Status.MISS, "the source has not applied a deletion yet") if self._must_wait(request) else None

    async def _sync_source(self, request: PullRequest) -> None:
        await self._open.wait()
        for _ in range(SYNCS_MAX):  # a sync that was running may not cover the latest entries
            if not self._must_wait(request):
                return
            if request.node > SHARED_NODE:
                await self._sync(request.node)
            elif holds := self._holds_on(request):
                await asyncio.wait(holds)
            else:
                await asyncio.gather(*map(self._sync, self._late_writers(request)))

    def _must_wait(self, request: PullRequest) -> bool:
        if not self._open.is_set():
            return True
        if request.node <= SHARED_NODE:
            return bool(self._holds_on(request) or self._late_writers(request))
        confirmed = self._confirmed.get(request.node, 0)
        return confirmed < self._untracked or confirmed < self._last_deletion(request, after=confirmed)

    def _late_writers(self, request: PullRequest) -> list[int]:
        """Return the peers that may have written deleted blocks that a pull would read from shared storage."""
        if request.node != SHARED_NODE:
            return []
        last_deletion = self._last_deletion(request, after=self._untracked)
        if not last_deletion:
            return []
        holders = self._peers_holding(index_keys(request.namespace, request.hashes))
        return [node for node in holders if self._confirmed.get(node, 0) < last_deletion]

    def _last_deletion(self, request: PullRequest, *, after: int) -> int:
        """Return the serial of the last arrival beyond ``after`` that deletes any of a pull's blocks, or else 0."""
        if after >= self._serial:
            return 0
        runs = self._by_key.runs(index_keys(request.namespace, request.hashes))
        last = max((arrival.serial for _, arrival in runs if arrival is not None and arrival.serial > after), default=0)
        for serial, eviction in reversed(self._evictions):
            if serial <= max(last, after):
                break
            if self._deletes(eviction, request):
                return serial
        return last

    def _deletes(self, change: Change, pull: PullRequest) -> bool:
        if isinstance(change, DeleteBlocks):
            return change.namespace == pull.namespace and not set(change.keys).isdisjoint(pull.hashes)
        layout = self._layout(pull.namespace)
        return isinstance(change, Eviction) and layout is not None and change.covers(layout)
