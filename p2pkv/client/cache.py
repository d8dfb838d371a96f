"""One namespace of the agent's store as an engine uses it: put, get, match, and regions of the engine's own memory.

Bytes never travel through the socket. ``get_into`` copies out of the agent's arena, mapped read-only here, while the
agent holds the blocks under a lease; ``put`` copies into a staging region that the agent reads; ``store`` and ``load``
make the agent copy from and to the engine's own shared memory.
"""

from __future__ import annotations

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
    milliseconds,
    node_numbers,
    pace_of,
    slots_of,
    whole,
)
from p2pkv.client.connection import Connection
from p2pkv.client.gets import GET_KEYS, ask_for, into_buffers
from p2pkv.client.holds import Hold
from p2pkv.client.jobs import SOURCE_NAMES, STORED
from p2pkv.client.link import DEADLINE_MS, Link
from p2pkv.client.region import Region, Staging
from p2pkv.errors import DeadlineExceeded, InvalidArgument, Unavailable
from p2pkv.types import MASK64, Layout, Status, Tier
from p2pkv.wire.engine import Done, Load, Matched, MatchKeys, Open, Opened, Prefetch, Replicate, Replicated, Store
from p2pkv.wire.engine_types import Pace
from p2pkv.wire.fields import Delete, Deleted
from p2pkv.wire.limits import REGION_FILES_MAX

PAGE: Final = 4096
PREFETCH_MS: Final = 60_000
LATE_S: Final = 1.0
"""The agent answers at its deadline; the answer may come a little later."""

STATUSES: Final[dict[int, Status]] = {status: status for status in Status}


class Match(NamedTuple):
    """Who holds how much of a chain. Counts are blocks from the beginning without a hole.

    ``local``: in this agent's store. ``anywhere``: by the best use of every live holder. ``nodes``: per node id (as 16
    hexadecimal digits) the depth in any tier (``Tier.GONE``) and in each.
    """

    local: int
    anywhere: int
    present: list[str | None]
    nodes: dict[str, dict[Tier, int]]


class Replica(NamedTuple):
    """What a node does about blocks that it was told to replicate: so many are there, so many it begins to pull;
    ``reason``: why it does not do more ("": it does all that its free memory allows)."""

    here: int
    begun: int
    reason: str


class Cache:
    """Made by :meth:`AgentClient.open`. Thread-safe.

    Keys are the engine's block hashes (8 to 64 bytes); buffers are anything with a contiguous buffer of exactly
    ``layout.block_bytes`` bytes: bytearray, memoryview, numpy arrays, torch CPU tensors.
    """

    def __init__(self, client: Link, layout: Layout, namespace: int) -> None:
        self._client = client
        self.layout = layout
        self.namespace = namespace
        self._block_bytes = layout.block_bytes

    def announce(self, connection: Connection, deadline: float) -> None:
        """Open the namespace with another agent, whose version may give it another number."""
        self.namespace = connection.request(Open(self.layout), Opened, deadline=deadline).namespace

    # --- blocking ---

    def put(self, keys: Sequence[bytes], buffers: Sequence[Any], *, deadline_ms: int = DEADLINE_MS) -> list[bool]:
        """Copy blocks into the agent's store. True where the block is there afterwards (also if it already was).

        The buffers are the caller's again on return. What does not fit, or is not done by the deadline, is False.

        Raises:
            InvalidArgument: keys or buffers are of the wrong kind, number or size.
            AgentUnavailable: no agent.
            Busy: too many requests of this client are unanswered, or the agent takes none now.
        """
        keys = block_keys(keys, buffers)
        views = self._views(buffers, writable=False)
        statuses = self.put_from(keys, lambda at, block: _native.copy(block, views[at]), deadline_ms=deadline_ms)
        return [status in STORED for status in statuses]

    def put_from(
        self, keys: Sequence[bytes], write: Callable[[int, memoryview], object], *, deadline_ms: int = DEADLINE_MS
    ) -> list[Status]:
        """:meth:`put` for blocks that lie in pieces: ``write`` gets a key's position, and a block to fill whole."""
        keys, deadline_ms = block_keys(keys), milliseconds(deadline_ms)
        deadline = time.monotonic() + deadline_ms / 1000
        stored: list[Status] = []

        def fill(slot: int, memory: memoryview) -> None:
            write(len(stored) + slot, memory[: self._block_bytes])

        staging = Staging.of(self._client, -(-self._block_bytes // PAGE) * PAGE)
        if staging.lock.acquire(timeout=deadline_ms / 1000):
            try:
                while (first := len(stored)) < len(keys):
                    stored += staging.put(self.namespace, keys[first : first + staging.slots], fill, deadline)
            except DeadlineExceeded:
                pass
            finally:
                staging.lock.release()
        return stored + [Status.TIMEOUT] * (len(keys) - len(stored))

    def hold(self, keys: Sequence[bytes], *, deadline_ms: int = DEADLINE_MS) -> Hold:
        """Have blocks in the arena, and read them there. One client may hold half of it; beyond that is BUSY.

        Raises:
            AgentUnavailable: no agent.
        """
        keys, deadline = block_keys(keys), time.monotonic() + milliseconds(deadline_ms) / 1000
        held = Hold(len(keys))
        held.take(self._client.connection(deadline), self.namespace, keys, self._block_bytes, deadline)
        return held

    def delete(self, keys: Sequence[bytes], *, deadline_ms: int = 2 * DEADLINE_MS) -> list[bool]:
        """Drop blocks here, and at every peer that answers. True for those that there were.

        Raises:
            AgentUnavailable, DeadlineExceeded: no agent, or no answer in time.
        """
        request = Delete(self.namespace, block_keys(keys))
        deadline = time.monotonic() + milliseconds(deadline_ms) / 1000
        gone = set(self._client.connection(deadline).request(request, Deleted, deadline=deadline).keys)
        return [key in gone for key in request.keys]

    def _views(self, buffers: Sequence[Any], *, writable: bool) -> list[memoryview]:
        return [
            buffer_of(buffer, f"buffers[{i}]", self._block_bytes, writable=writable) for i, buffer in enumerate(buffers)
        ]

    def get_into(self, keys: Sequence[bytes], buffers: Sequence[Any], deadline_ms: int | None = None) -> list[bool]:
        """Read blocks, from this host or from peers, into the caller's buffers. True where the bytes are the block's.

        Where it is False the buffer's contents are undefined. No agent, no holder, too slow: all are misses.
        ``deadline_ms`` None: as long as the agent's ``transport.deadline_ms`` says.

        Raises:
            InvalidArgument: keys or buffers are of the wrong kind, number or size.
        """
        return [status == Status.OK for status in self.get_statuses(keys, buffers, deadline_ms)]

    def get_statuses(
        self, keys: Sequence[bytes], buffers: Sequence[Any], deadline_ms: int | None = None
    ) -> list[Status]:
        """Like :meth:`get_into`, saying why not."""
        keys = block_keys(keys, buffers)
        views = self._views(buffers, writable=True)
        deadline_ms = self._client.deadline_ms if deadline_ms is None else clamped_ms(deadline_ms)
        deadline = time.monotonic() + deadline_ms / 1000
        try:
            connection = self._client.connection(deadline)
        except DeadlineExceeded:
            return [Status.TIMEOUT] * len(keys)
        except Unavailable:
            return [Status.LOST] * len(keys)
        here = None
        if connection.directory is not None:
            here = connection.directory.copy_here(self.namespace, keys, views, self._block_bytes)
        statuses = [Status.OK] * len(keys)
        rest = [i for i, copied in enumerate(here) if not copied] if here and any(here) else range(len(keys))
        for first in range(0, len(rest), GET_KEYS):
            some = rest[first : first + GET_KEYS]
            answers: list[int] = [Status.TIMEOUT] * len(some)
            if not first or time.monotonic() < deadline:
                wanted, copy = [keys[i] for i in some], partial(into_buffers, connection, [views[i] for i in some])
                answers = ask_for(connection, self.namespace, wanted, self._block_bytes, copy, deadline)
            for i, status in zip(some, answers, strict=True):
                statuses[i] = STATUSES[status]
        return statuses

    def match(self, keys: Sequence[bytes], *, deadline_ms: int = DEADLINE_MS) -> Match:
        """Who holds this chain, by the agent's own index: no network.

        Raises:
            AgentUnavailable, DeadlineExceeded: no agent, or no answer in time.
        """
        request = MatchKeys(self.namespace, block_keys(keys), True)
        deadline = time.monotonic() + milliseconds(deadline_ms) / 1000
        answer = self._client.connection(deadline).request(request, Matched, deadline=deadline)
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
        return Match(answer.local, answer.anywhere, [SOURCE_NAMES.get(s) for s in answer.present], nodes)

    def prefetch(self, keys: Sequence[bytes], *, deadline_ms: int = PREFETCH_MS) -> list[bool]:
        """Have blocks in the agent's store ahead of need. True where they are there. Comes behind all gets and loads.

        Raises:
            InvalidArgument: keys or a deadline that cannot be.
            AgentUnavailable, DeadlineExceeded: no agent, or no answer in time. Busy: it has too much to do.
        """
        request = Prefetch(self.namespace, block_keys(keys), milliseconds(deadline_ms))
        deadline = time.monotonic() + request.deadline_ms / 1000
        answer = self._client.connection(deadline).request(request, Done, deadline=deadline + LATE_S)
        return [status == Status.OK for status in answer.statuses]

    def replicate(
        self, keys: Sequence[bytes], nodes: Sequence[str], *, deadline_ms: int = DEADLINE_MS
    ) -> dict[str, Replica]:
        """Have other nodes (ids as :meth:`match` names them) pull blocks, into what memory they have free. They do so
        after they have answered; :meth:`match` shows when.

        Raises:
            InvalidArgument: not a node id, or too many of them.
            AgentUnavailable, DeadlineExceeded: no agent, or no answer in time.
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
        """Let the agent read and write the engine's own shared memory (a memfd, a file in /dev/shm), by descriptor.

        Slot ``i`` is the ``layout.block_bytes`` bytes at ``offset + i * slot_bytes``. The descriptor is duplicated.
        ``more``: further files that the region goes on in, each from its beginning: (descriptor, slots in it).

        Raises:
            InvalidArgument: a file is smaller than that, or a slot is smaller than a block.
            AgentUnavailable, DeadlineExceeded: no agent, or no answer in time. Unavailable: it knows one file only.
        """
        files = [(each, whole(count, "slots")) for each, count in ((fd, slots), *more)]
        slots, offset = whole(sum(count for _, count in files), "slots"), whole(offset, "offset", MASK64)
        slot_bytes = whole(slot_bytes, "slot_bytes", MASK64) or self.layout.block_bytes
        if offset > MASK64 - slots * slot_bytes:
            raise InvalidArgument("no file holds that", offset=offset, slots=slots, slot_bytes=slot_bytes)
        if len(files) > REGION_FILES_MAX:
            raise InvalidArgument("too many files for a region", files=len(files), limit=REGION_FILES_MAX)
        if slot_bytes < self.layout.block_bytes:
            raise InvalidArgument("a slot is smaller than a block", slot=slot_bytes, block=self.layout.block_bytes)
        deadline = time.monotonic() + milliseconds(deadline_ms) / 1000
        connection = self._client.connection(deadline)
        try:
            region = Region(self._client, [(os.dup(each), count) for each, count in files], offset, slot_bytes)
        except TypeError:
            hint = "Of a file pass file.fileno()."
            raise InvalidArgument("fd is no descriptor", type=type(fd).__name__, hint=hint) from None
        try:
            region.announce(connection, deadline)
        except BaseException:
            region.forget()
            raise
        return region

    # --- jobs: wait for nobody ---

    def submit_match(
        self,
        keys: Sequence[bytes],
        *,
        deadline_ms: int = DEADLINE_MS,
        pace: Pace = UNKNOWN_PACE,
        first: int = 0,
        before: Sequence[bytes] = (),
    ) -> int:
        """Ask who holds these blocks; the answer comes out of :meth:`AgentClient.poll`.

        ``pace``: what computing takes this engine, from the first key on. The keys are then a chain, and blocks that a
        peer has but that would come later than they are computed are answered as if nobody had them. ``first``: so many
        blocks of the chain are before these; the dashboard counts prefixes by it. ``before``: their keys; the agent's
        eviction policy goes by whole prompts, and passes over those whose beginning it is not told.

        Raises (all jobs):
            InvalidArgument: keys, slots, or a number that cannot be.
            Busy: too much is unanswered. AgentUnavailable: not connected (a connection is being made).
        """
        keys = block_keys(keys)
        known = block_keys(before)
        request = MatchKeys(self.namespace, keys, False, *pace_of(pace), whole(first, "first"), known)
        return self._client.submit(request, "match", len(keys), milliseconds(deadline_ms))

    def submit_prefetch(self, keys: Sequence[bytes], *, deadline_ms: int = PREFETCH_MS) -> int:
        """:meth:`prefetch` as a job."""
        request = Prefetch(self.namespace, block_keys(keys), milliseconds(deadline_ms))
        return self._client.submit(request, "prefetch", len(request.keys), request.deadline_ms)

    def store(self, keys: Sequence[bytes], region: Region, slots: Sequence[int], *, deadline_ms: int = 10_000) -> int:
        """Copy slots of a region into the agent's store. They must not change until the job's result."""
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
        pace: Pace = UNKNOWN_PACE,
    ) -> int:
        """Write blocks, from this host or from peers, into slots of a region. They are the agent's until the result.

        ``deadline_ms`` None: as long as the agent's ``transport.deadline_ms`` says. ``pace``: what computing takes this
        engine. What falls behind that is given up before the deadline, the rest of the chain with it.
        """
        keys, slots = self._job_of(keys, region, slots)
        deadline_ms = self._client.deadline_ms if deadline_ms is None else milliseconds(deadline_ms)
        block_us, more_ns, _ = pace_of(pace)
        request = Load(self.namespace, keys, region.number, slots, deadline_ms, block_us, more_ns)
        return self._client.submit(request, "load", len(keys), deadline_ms)

    def _job_of(self, keys: Sequence[bytes], region: Region, slots: Sequence[int]) -> tuple[list[bytes], list[int]]:
        if not isinstance(region, Region) or region.client is not self._client:
            hint = "Pass what map_region() of a cache of this client has returned."
            raise InvalidArgument("region is none of this client's", type=type(region).__name__, hint=hint)
        return block_keys(keys, slots, "slots"), slots_of(slots)
