"""An engine's interface for storing, reading and looking up KV blocks in one cache namespace of the agent.

Block data is exchanged through shared memory and never passes through the socket:

* ``get_into`` copies blocks out of the agent's arena, which the client maps read-only.
* ``put`` copies blocks into a staging buffer that the agent reads.
* ``store`` and ``load`` ask the agent to copy blocks from or to the engine's own shared memory.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from p2pkv import _native
from p2pkv.client.arguments import (
    UNKNOWN_PACE,
    block_keys,
    buffer_of,
    clamped_ms,
    lease_id_of,
    milliseconds,
    node_numbers,
    pace_of,
    preceding_keys,
    slots_of,
    ttl_ms_of,
    whole,
)
from p2pkv.client.connection import Connection
from p2pkv.client.descriptors import opening_descriptors
from p2pkv.client.gets import STATUSES, get_through_agent, into_buffers
from p2pkv.client.holds import Hold
from p2pkv.client.jobs import SOURCE_NAMES, STORED
from p2pkv.client.link import DEADLINE_MS, Link
from p2pkv.client.region import Region, Staging
from p2pkv.client.tracing import current_trace, report_read
from p2pkv.errors import DeadlineExceeded, InvalidArgument, Unavailable
from p2pkv.ranges import Ranges
from p2pkv.types import MASK64, Layout, Status, Tier
from p2pkv.wire.engine import (
    Done,
    Load,
    Matched,
    MatchKeys,
    Open,
    Opened,
    Prefetch,
    Replicate,
    Replicated,
    Store,
)
from p2pkv.wire.engine_types import PrefillRate
from p2pkv.wire.fields import Delete, Deleted
from p2pkv.wire.limits import KEYS_MAX, REGION_FILES_MAX
from p2pkv.wire.retention import DEFAULT_TTL_S, EndRetention, Retain, Retained, RetentionEnded

PAGE: Final = 4096
PREFETCH_MS: Final = 60_000
RETAIN_MS: Final = 10_000
RESPONSE_GRACE_S: Final = 1.0
"""Extra seconds that the client waits for a prefetch response after the request's deadline. The extra time is needed
because the agent may send its response only when the deadline is reached.
"""


class Match(NamedTuple):
    """The result of looking up a prompt's prefix in the cache. Each count is a number of consecutive KV blocks from the
    start of the prompt.

    Attributes:
        local: number of blocks in the local agent's memory.
        anywhere: number of blocks available from all live nodes combined.
        present: the location of each requested block: "local", "peer", or None if the block is not cached.
        nodes: maps each node ID (16 hexadecimal digits) to the node's number of matched blocks per storage tier. The
            special key ``Tier.GONE`` holds the node's count across all of its tiers.
    """

    local: int
    anywhere: int
    present: list[str | None]
    nodes: dict[str, dict[Tier, int]]


class Replica(NamedTuple):
    """One node's response to a request to replicate KV blocks.

    Attributes:
        here: number of requested blocks that the node already has.
        begun: number of blocks that the node started to fetch.
        reason: a message that explains why the node is not fetching more blocks. Empty if the node is fetching all
            requested blocks that fit in its free memory.
    """

    here: int
    begun: int
    reason: str


class Lease(NamedTuple):
    """The result of :meth:`Cache.retain`.

    Attributes:
        lease_id: the ID with which the lease is renewed or released, on any node.
        blocks: number of the blocks that are protected already. The others follow when they are stored or fetched.
        ttl_s: the duration that was granted. It is at most the agents' ``retention.ttl_max_s``.
        node: the ID of the node that keeps the blocks.
    """

    lease_id: str
    blocks: int
    ttl_s: float
    node: str


class Released(NamedTuple):
    """The result of :meth:`Cache.release`.

    Attributes:
        blocks: number of blocks that the lease named. It is 0 if the lease is unknown or has expired.
        unreachable: number of nodes that did not respond. They end their part of the lease when they return.
    """

    blocks: int
    unreachable: int


class Cache:
    """A thread-safe handle on one namespace of the cache, returned by :meth:`AgentClient.open`.

    Keys are the engine's block hashes (8 to 64 bytes). A buffer is any contiguous object of exactly
    ``layout.block_bytes`` bytes, such as a bytearray, memoryview, numpy array or torch CPU tensor.
    """

    def __init__(self, client: Link, layout: Layout, namespace: int) -> None:
        self._client = client
        self.layout = layout
        self.namespace = namespace
        self._block_bytes = layout.block_bytes
        self._continues_at: list[bytes] = []  # the last key of a lookup whose next batch the agent expects
        self._stored_last: list[bytes] = []  # the last key of the previous put, whose prompt the agent knows

    def announce(self, connection: Connection, deadline: float) -> None:
        """Reopen the cache namespace after a reconnect, since an upgraded agent may assign it a different ID."""
        self._continues_at, self._stored_last = [], []
        self.namespace = connection.request(Open(self.layout), Opened, deadline=deadline).namespace

    # --- blocking ---

    def put(
        self,
        keys: Sequence[bytes],
        buffers: Sequence[Any],
        *,
        deadline_ms: int = DEADLINE_MS,
        before: Sequence[bytes] = (),
    ) -> list[bool]:
        """Copy KV blocks into the agent's cache. Return True for each block that is now cached or was already cached.

        The buffers may be reused once this call returns. The result is False for blocks that do not fit or are not
        stored before the deadline.

        ``before`` has the keys that directly precede ``keys`` in their prompt, so that the prompt is evicted from its
        end. The last one is enough if the agent has seen it in a lookup or a store.

        Raises:
            InvalidArgument: keys or buffers have the wrong type, count or size.
            AgentUnavailable: the agent is unreachable.
            Busy: too many requests are in flight, or the agent is not accepting requests.
        """
        keys = block_keys(keys, buffers)
        views = self._views(buffers, writable=False)
        statuses = self.put_from(
            keys, lambda at, block: _native.copy(block, views[at]), deadline_ms=deadline_ms, before=before
        )
        return [status in STORED for status in statuses]

    def put_from(
        self,
        keys: Sequence[bytes],
        write: Callable[[int, memoryview], object],
        *,
        deadline_ms: int = DEADLINE_MS,
        before: Sequence[bytes] = (),
    ) -> list[Status]:
        """Store KV blocks, calling ``write(index, buffer)`` to fill in each block's data. Return one status per key."""

        def write_each(first: int, buffers: list[memoryview]) -> None:
            for index, buffer in enumerate(buffers, first):
                write(index, buffer)

        return self.put_batches(keys, write_each, deadline_ms=deadline_ms, before=before)

    def put_batches(
        self,
        keys: Sequence[bytes],
        write: Callable[[int, list[memoryview]], object],
        *,
        deadline_ms: int = DEADLINE_MS,
        before: Sequence[bytes] = (),
    ) -> list[Status]:
        """Like :meth:`put_from`, but ``write(first, buffers)`` fills in the consecutive blocks from index ``first``."""
        keys, deadline_ms, known = block_keys(keys), milliseconds(deadline_ms), self._stored_last
        if not _ends_with(before, known):
            known = preceding_keys(before)
        deadline = time.monotonic() + deadline_ms / 1000
        stored: list[Status] = []

        def fill(slots: list[memoryview]) -> None:
            write(len(stored), [slot[: self._block_bytes] for slot in slots])

        staging = Staging.of(self._client, -(-self._block_bytes // PAGE) * PAGE)
        if staging.lock.acquire(timeout=deadline_ms / 1000):
            try:
                while (first := len(stored)) < len(keys):
                    batch = keys[first : first + staging.slots]
                    stored += staging.put(self.namespace, batch, fill, deadline, known)
                    self._stored_last = known = batch[-1:]
            except DeadlineExceeded:
                pass
            finally:
                staging.lock.release()
        return stored + [Status.TIMEOUT] * (len(keys) - len(stored))

    def hold(self, keys: Sequence[bytes], *, deadline_ms: int = DEADLINE_MS) -> Hold:
        """Fetch KV blocks into the agent's shared-memory arena, and pin them there for zero-copy reading.

        One client may pin at most half of the arena. Blocks beyond that limit get the status BUSY.

        Raises:
            AgentUnavailable: the agent is unreachable.
        """
        keys, deadline = block_keys(keys), time.monotonic() + milliseconds(deadline_ms) / 1000
        held = Hold(len(keys))
        held.take(self._client.connection(deadline), self.namespace, keys, self._block_bytes, deadline)
        return held

    def delete(self, keys: Sequence[bytes], *, deadline_ms: int = 2 * DEADLINE_MS) -> list[bool]:
        """Delete blocks in the whole cell. Return True for each block that existed.

        Raises:
            Busy: shared storage may keep the blocks, because it failed or a node that writes them is late.
            AgentUnavailable, DeadlineExceeded: the agent is unreachable, or did not respond in time.
        """
        return self._delete(Delete(self.namespace, block_keys(keys)), deadline_ms)

    def delete_before_store(self, keys: Sequence[bytes], *, deadline_ms: int) -> None:
        """Delete any earlier values of PrisKV keys that seem to be new. Only the PrisKV connector should call this."""
        self._delete(Delete(self.namespace, block_keys(keys), before_store=True), deadline_ms)

    def _delete(self, request: Delete, deadline_ms: int) -> list[bool]:
        deadline = time.monotonic() + milliseconds(deadline_ms) / 1000
        deleted = set(self._client.connection(deadline).request(request, Deleted, deadline=deadline).keys)
        return [key in deleted for key in request.keys]

    def retain(
        self,
        keys: Sequence[bytes],
        *,
        ttl_s: float = DEFAULT_TTL_S,
        lease_id: str | None = None,
        deadline_ms: int = RETAIN_MS,
    ) -> Lease:
        """Keep blocks in the cell for ``ttl_s`` seconds, even if this client disconnects. See ``docs/retention.md``.

        A call with the ID of an existing lease adds blocks to it or extends their time, and never shortens it. The
        default ID is random.

        Raises:
            InvalidArgument: the keys, the duration or the ID are invalid.
            Busy: no node has room for the lease.
            AgentUnavailable, DeadlineExceeded: the agent is unreachable, or did not respond in time.
        """
        lease_id = os.urandom(16).hex() if lease_id is None else lease_id_of(lease_id)
        request = Retain(self.namespace, block_keys(keys), lease_id, ttl_ms_of(ttl_s))
        deadline = time.monotonic() + milliseconds(deadline_ms) / 1000
        answer = self._client.connection(deadline).request(request, Retained, deadline=deadline)
        return Lease(lease_id, answer.blocks, answer.ttl_ms / 1000, f"{answer.node:016x}")

    def release(self, lease_id: str, *, deadline_ms: int = RETAIN_MS) -> Released:
        """End a retention lease of this cache's tenant, for all models and on all nodes. Its blocks stay cached until
        they are evicted. Raises the same errors as :meth:`retain`.
        """
        request = EndRetention(self.namespace, lease_id_of(lease_id))
        deadline = time.monotonic() + milliseconds(deadline_ms) / 1000
        answer = self._client.connection(deadline).request(request, RetentionEnded, deadline=deadline)
        return Released(answer.blocks, answer.unreachable)

    def _views(self, buffers: Sequence[Any], *, writable: bool) -> list[memoryview]:
        return [
            buffer_of(buffer, f"buffers[{i}]", self._block_bytes, writable=writable) for i, buffer in enumerate(buffers)
        ]

    def get_into(self, keys: Sequence[bytes], buffers: Sequence[Any], deadline_ms: int | None = None) -> list[bool]:
        """Read blocks from this node or from peers into the caller's buffers. Return True for each hit.

        After a miss, the buffer's contents are undefined. An unreachable agent and a timeout also count as misses.
        ``deadline_ms`` defaults to the agent's ``transport.deadline_ms``.

        Raises:
            InvalidArgument: keys or buffers have the wrong type, count or size.
        """
        return [status == Status.OK for status in self.get_statuses(keys, buffers, deadline_ms)]

    def get_statuses(
        self, keys: Sequence[bytes], buffers: Sequence[Any], deadline_ms: int | None = None
    ) -> list[Status]:
        """Read KV blocks into the caller's buffers. Return one status per key: OK, or the reason for the miss."""
        keys = block_keys(keys, buffers)
        views = self._views(buffers, writable=True)
        deadline_ms = self._client.deadline_ms if deadline_ms is None else clamped_ms(deadline_ms)
        began = time.monotonic()
        deadline = began + deadline_ms / 1000
        try:
            connection = self._client.connection(deadline)
        except DeadlineExceeded:
            return [Status.TIMEOUT] * len(keys)
        except Unavailable:
            return [Status.LOST] * len(keys)
        here = None
        if connection.directory is not None:
            here = connection.directory.copy_local(self.namespace, keys, views, self._block_bytes)
        if here and current_trace() and any(here):
            report_read(connection, self.namespace, began, sum(here))
        if here and all(here):
            return [Status.OK] * len(keys)
        rest, statuses = Ranges.where(bytes(here or len(keys)), 0), bytearray([Status.OK]) * len(keys)
        copy = partial(into_buffers, connection.arena, rest.pick(views))
        answers = get_through_agent(connection, self.namespace, rest.pick(keys), self._block_bytes, copy, deadline)
        rest.scatter(statuses, answers)
        return list(map(STATUSES.__getitem__, statuses))

    def match(
        self,
        keys: Sequence[bytes],
        *,
        deadline_ms: int = DEADLINE_MS,
        before: Sequence[bytes] | None = (),
        more: bool = False,
        attributed: bool = True,
    ) -> Match:
        """Look up which nodes hold the KV blocks of a prompt's prefix. ``keys`` are the prompt's block hashes in order.

        The lookup uses the local agent's block index and contacts no peer. It also tells the eviction policy that the
        prompt was used.

        Args:
            before: the keys of all blocks that precede ``keys`` in the prompt. They are not part of the result. None
                means that they are unknown; the agent then searches recent prompts for the first key.
            more: whether the next call may continue this prompt if all keys hit. Such batches count as one use.
            attributed: whether the agent counts the misses as computed tokens. Pass False if another lookup covers the
                same tokens, such as that of another rank, or if the keys are not a prompt.

        Raises:
            AgentUnavailable, DeadlineExceeded: the agent is unreachable, or did not respond in time.
        """
        keys, known = block_keys(keys), self._continues_at
        if before is not None and _ends_with(before, known):
            first, unplaced = len(before), True
        else:
            known = [] if before is None else preceding_keys(before)
            first, unplaced = len(known), before is None or len(known) == KEYS_MAX
        request = MatchKeys(
            self.namespace,
            keys,
            True,
            first=first,
            before=known,
            more=bool(more),
            unplaced=unplaced,
            covered=not attributed,
            trace=current_trace(),
        )
        deadline = time.monotonic() + milliseconds(deadline_ms) / 1000
        connection = self._client.connection(deadline)
        answer = connection.request(request, Matched, deadline=deadline)
        self._continues_at = keys[-1:] if more else []
        nodes = {
            f"{row.node:016x}": {
                Tier.GONE: row.depth,
                Tier.HBM: row.depth_hbm,
                Tier.DRAM: row.depth_dram,
                Tier.SSD: row.depth_ssd,
                Tier.SHARED: row.depth_shared,
            }
            for row in answer.nodes
        }
        return Match(answer.local, answer.anywhere, list(map(SOURCE_NAMES.get, answer.present)), nodes)

    def locate(self, keys: Sequence[bytes], *, deadline_ms: int = DEADLINE_MS) -> list[str | None]:
        """Return ``present`` of :meth:`match` for any blocks. Neither hit rates nor the eviction policy count this."""
        request = MatchKeys(self.namespace, block_keys(keys), False, for_peer=True)
        deadline = time.monotonic() + milliseconds(deadline_ms) / 1000
        answer = self._client.connection(deadline).request(request, Matched, deadline=deadline)
        return list(map(SOURCE_NAMES.get, answer.present))

    def prefetch(self, keys: Sequence[bytes], *, deadline_ms: int = PREFETCH_MS) -> list[bool]:
        """Fetch KV blocks into the local agent's cache, at a lower priority than regular reads.

        Returns True for each block that is cached locally afterwards.

        Raises:
            InvalidArgument: the keys or the deadline are invalid.
            AgentUnavailable, DeadlineExceeded: the agent is unreachable, or did not respond in time.
            Busy: the agent is overloaded.
        """
        request = Prefetch(self.namespace, block_keys(keys), milliseconds(deadline_ms))
        deadline = time.monotonic() + request.deadline_ms / 1000
        answer = self._client.connection(deadline).request(request, Done, deadline=deadline + RESPONSE_GRACE_S)
        return [status == Status.OK for status in answer.statuses]

    def replicate(
        self, keys: Sequence[bytes], nodes: Sequence[str], *, deadline_ms: int = DEADLINE_MS
    ) -> dict[str, Replica]:
        """Ask the given nodes to replicate KV blocks into their free memory.

        ``nodes`` lists node IDs as returned by :meth:`match`. Each node responds immediately and fetches the blocks in
        the background. Call :meth:`match` to check whether the blocks have arrived.

        Raises:
            InvalidArgument: a node ID is invalid, or too many nodes are given.
            AgentUnavailable, DeadlineExceeded: the agent is unreachable, or did not respond in time.
        """
        request = Replicate(self.namespace, block_keys(keys), numbers := node_numbers(nodes))
        if not numbers:
            return {}
        deadline = time.monotonic() + milliseconds(deadline_ms) / 1000
        answer = self._client.connection(deadline).request(request, Replicated, deadline=deadline)
        rows = zip(nodes, answer.here, answer.begun, answer.reasons, strict=True)
        return {node: Replica(here, begun, reason) for node, here, begun, reason in rows}

    def map_region(
        self,
        fd: int,
        *,
        slots: int,
        slot_bytes: int = 0,
        offset: int = 0,
        more: Sequence[tuple[int, int]] = (),
        deadline_ms: int = DEADLINE_MS,
    ) -> Region:
        """Share a region of the engine's memory (a memfd or a file in /dev/shm) with the agent for reading and writing.

        The region is an array of slots that hold one KV block each. Slot ``i`` starts at ``offset + i * slot_bytes``.
        ``more`` extends the region with additional files, given as (descriptor, slot count) pairs, whose slots start at
        offset 0. The file descriptors are duplicated.

        Raises:
            InvalidArgument: a file is too small for its slots, or a slot is smaller than a block.
            AgentUnavailable, DeadlineExceeded: the agent is unreachable, or did not respond in time.
        """
        files = [(each, whole(count, "slots")) for each, count in ((fd, slots), *more)]
        slots, offset = whole(sum(count for _, count in files), "slots"), whole(offset, "offset", MASK64)
        slot_bytes = whole(slot_bytes, "slot_bytes", MASK64) or self.layout.block_bytes
        if offset > MASK64 - slots * slot_bytes:
            raise InvalidArgument(
                "the shared memory region exceeds the maximum file size",
                offset=offset,
                slots=slots,
                slot_bytes=slot_bytes,
            )
        if len(files) > REGION_FILES_MAX:
            raise InvalidArgument("too many files for a shared memory region", files=len(files), limit=REGION_FILES_MAX)
        if slot_bytes < self.layout.block_bytes:
            raise InvalidArgument(
                "a slot of the shared memory region is smaller than a block",
                slot=slot_bytes,
                block=self.layout.block_bytes,
            )
        deadline = time.monotonic() + milliseconds(deadline_ms) / 1000
        connection = self._client.connection(deadline)
        try:
            region = Region(self._client, _duplicated(files), offset, slot_bytes)
        except TypeError:
            hint = "For a file object, pass file.fileno()."
            raise InvalidArgument("fd is not a file descriptor", type=type(fd).__name__, hint=hint) from None
        try:
            region.announce(connection, deadline)
        except BaseException:
            region.forget()
            raise
        return region

    # --- non-blocking jobs ---

    def submit_match(
        self,
        keys: Sequence[bytes],
        *,
        deadline_ms: int = DEADLINE_MS,
        pace: PrefillRate = UNKNOWN_PACE,
        first: int = 0,
        before: Sequence[bytes] = (),
        counted: bool = True,
        attributed: bool = True,
        synthetic: bool = False,
    ) -> int:
        """Start an asynchronous job that looks up which KV blocks are cached, and return the job ID.
        :meth:`AgentClient.poll` returns the result.

        Args:
            pace: the engine's estimated prefill time per block, starting at the first key. If given, ``keys`` must be
                consecutive blocks of one prompt. Remote blocks that would take longer to fetch than to recompute are
                then reported as misses.
            first: the number of blocks that precede ``keys`` in the prompt. Used for the dashboard's prefix statistics.
            before: the keys of the blocks that precede ``keys`` in the prompt. The eviction policy tracks whole
                prompts, so it ignores a lookup if the prompt's first blocks are unknown.
            counted: whether the agent's hit rate and eviction policy see the lookup. Pass False to repeat a lookup.
            attributed: as in :meth:`match`.
            synthetic: whether the prompt is a test's. Neither the lookup nor loads of its blocks count in hit rates.

        Raises:
            InvalidArgument: the keys or a numeric argument are invalid.
            Busy: too many requests are in flight.
            AgentUnavailable: the client is not connected. It reconnects in the background.

        The other methods that start a job raise the same errors.
        """
        keys = block_keys(keys)
        known, first = block_keys(before), whole(first, "first")
        request = MatchKeys(
            self.namespace,
            keys,
            False,
            *pace_of(pace),
            first,
            known,
            not counted,
            covered=bool(synthetic) or not attributed,
            synthetic=bool(synthetic),
            trace=current_trace(),
        )
        return self._client.submit(request, "match", len(keys), milliseconds(deadline_ms))

    def submit_prefetch(self, keys: Sequence[bytes], *, deadline_ms: int = PREFETCH_MS) -> int:
        """Start :meth:`prefetch` as a non-blocking job, and return the job ID."""
        request = Prefetch(self.namespace, block_keys(keys), milliseconds(deadline_ms))
        return self._client.submit(request, "prefetch", len(request.keys), request.deadline_ms)

    def store(self, keys: Sequence[bytes], region: Region, slots: Sequence[int], *, deadline_ms: int = 10_000) -> int:
        """Start a job that copies KV blocks from slots of a shared-memory region into the agent's cache.

        The caller must not modify the slots until the job completes.
        """
        keys, slots = self._job_of(keys, region, slots)
        request = Store(self.namespace, keys, region.number, slots, milliseconds(deadline_ms))
        return self._client.submit(request, "store", len(keys), request.deadline_ms)

    def load(
        self,
        keys: Sequence[bytes],
        region: Region,
        slots: Sequence[int],
        deadline_ms: int | None = None,
        *,
        pace: PrefillRate = UNKNOWN_PACE,
    ) -> int:
        """Start an asynchronous job that loads local or remote KV blocks into slots of a shared-memory region, and
        return the job ID.

        The agent may write to the slots until the job completes.

        Args:
            deadline_ms: the timeout in milliseconds. Defaults to the agent's ``transport.deadline_ms``.
            pace: the engine's estimated prefill time per block. If fetching a block would take longer than recomputing
                it, that block and all later blocks are skipped.
        """
        keys, slots = self._job_of(keys, region, slots)
        deadline_ms = self._client.deadline_ms if deadline_ms is None else milliseconds(deadline_ms)
        block_us, more_ns, _ = pace_of(pace)
        request = Load(self.namespace, keys, region.number, slots, deadline_ms, block_us, more_ns, current_trace())
        return self._client.submit(request, "load", len(keys), deadline_ms)

    def _job_of(self, keys: Sequence[bytes], region: Region, slots: Sequence[int]) -> tuple[list[bytes], list[int]]:
        if not isinstance(region, Region) or region.client is not self._client:
            hint = "Pass a region that map_region() returned on this client."
            raise InvalidArgument(
                "the shared memory region does not belong to this client", type=type(region).__name__, hint=hint
            )
        return block_keys(keys, slots, "slots"), slots_of(slots)


def _duplicated(files: Sequence[tuple[int, int]]) -> list[tuple[int, int]]:
    """Duplicate the descriptors of all of a region's files, or of none."""
    copies = []
    with opening_descriptors(), contextlib.ExitStack() as undo:
        for fd, slots in files:
            undo.callback(os.close, copy := os.dup(fd))
            copies.append((copy, slots))
        undo.pop_all()
    return copies


def _ends_with(before: object, last: list[bytes]) -> bool:
    """Return whether an unvalidated list of keys ends with the only key of ``last``."""
    return isinstance(before, Sequence) and bool(last and before) and type(key := before[-1]) is bytes and [key] == last
