"""Messages about the KV pages in engines' GPU memory (the HBM tier).

An engine's *pool* is its set of KV pages, numbered from 0. The engine's scheduler reports which block is in which page.
Each worker process of the engine holds one shard of every page.

An engine sends a request that has a ``node`` field to its local agent, which forwards the request to that node.

To read a remote engine's pages, a worker sends LEASE_RUNS, then DESCRIBE_POOL once for each pool, reads through NIXL,
and sends RELEASE_PAGES. It may use only the pages that the response reports as intact.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_right
from collections.abc import Sequence
from typing import Annotated, ClassVar, Final, Literal

import msgspec
from msgspec import Meta

from p2pkv.ranges import Ranges
from p2pkv.wire.codec import Codec
from p2pkv.wire.fields import U32, U64, BlockHash, Name, PackedHashes, Text
from p2pkv.wire.limits import KEYS_MAX

PAGES_MAX: Final = 1_024
"""Maximum number of KV pages in a message that lists them one by one."""
UPDATE_PAGES_MAX: Final = 4_096
"""Maximum number of KV pages in UPDATE_PAGES. A message of this size occupies the agent's event loop for about 2 ms."""
PACKED_PAGES: Final = "packed-pages"
"""Feature of an agent that accepts UPDATE_PAGES."""
LATE_SAVES: Final = "late-saves"
"""Feature of an agent that accepts EXPIRE_PAGES."""
STOP_SAVES: Final = "stop-saves"
"""Feature of an agent that accepts FINISH_SAVES."""
POOL_PAGES_MAX: Final = 1 << 24
GROUPS_MAX: Final = 64
RANKS_MAX: Final = 64
LAYERS_MAX: Final = 1_024
GENERATION_BYTES: Final = 8

Numbers = Annotated[list[U32], Meta(max_length=PAGES_MAX)]
PackedPages = Annotated[bytes, Meta(max_length=4 * UPDATE_PAGES_MAX)]
Address = Annotated[int, Meta(ge=0, le=1 << 62)]
Memory = Literal["DRAM", "VRAM"]


class PagePart(msgspec.Struct, frozen=True, array_like=True):
    """The location of one contiguous segment of a KV block in an engine worker's memory.

    The segment starts at byte ``offset`` of the block and is ``length`` bytes long. For GPU page number ``page``, the
    segment's memory address is ``address + page * stride``.
    """

    offset: U32
    length: U32
    address: Address
    stride: U32


class WorkerPages(msgspec.Struct, frozen=True, array_like=True):
    """The memory layout of one engine worker's KV pages, for each KV cache group.

    ``name`` is a randomly generated worker ID. ``nixl`` is the worker's NIXL metadata, and may be empty.
    """

    name: Name
    rank: U32
    pages: U32
    memory: Memory
    device: U32
    groups: Annotated[list[Annotated[list[PagePart], Meta(max_length=LAYERS_MAX)]], Meta(max_length=GROUPS_MAX)]
    nixl: Annotated[bytes, Meta(max_length=1 << 18)] = b""


class AskFabric(msgspec.Struct, frozen=True, array_like=True):
    """An engine worker's request for the NIXL settings to use so that peers can read its KV pages. The response is
    FABRIC.
    """


class Fabric(msgspec.Struct, frozen=True, array_like=True):
    """Response to an engine worker's request for NIXL settings (ASK_FABRIC). It states whether the agent uses NIXL, and
    lists the ``UCX_*`` environment variables derived from the agent's configuration.

    With ``with_own_rdma``, a worker that has an RDMA port uses NIXL even if the agent does not. ``all_rails`` and
    ``backend`` are the settings ``transport.nixl_all_rails`` and ``transport.nixl_backend``.
    """

    nixl: bool
    ucx: Annotated[dict[Name, Text], Meta(max_length=16)]
    with_own_rdma: bool = False
    all_rails: bool = False
    backend: Name = "ucx"


class AttachWorker(msgspec.Struct, frozen=True, array_like=True):
    """Request to register an engine worker with the agent. The response is OK.

    The request carries a socket on which the worker receives the agent's commands (see :data:`WORKER_CODEC`). The
    worker must close that socket only after it has stopped writing to the arena.

    If ``scheduler_counts_hits`` is true, the worker's reads do not count as saved prefill (see UPDATE_PAGES).
    """

    files: ClassVar[int] = 1
    worker: WorkerPages
    scheduler_counts_hits: bool = False


class AttachPool(msgspec.Struct, frozen=True, array_like=True):
    """Request by an engine's scheduler to share its pool of KV pages until the connection closes. The response is OK.

    ``namespaces`` has one entry per KV cache group. The request carries a sealed memfd with a 64-bit generation counter
    for each page. The scheduler changes a page's counter before the page can be overwritten. If ``save`` is true, every
    block is also copied into the agent's arena.

    In a replica on several hosts, the first worker of each other shard takes the scheduler's part. The pool
    holds no blocks of the namespaces that are ``stored_elsewhere``, by another shard. Its workers only load those, and
    the copies that the agent fetches for them are spare.
    """

    files: ClassVar[int] = 1
    namespaces: Annotated[list[U64], Meta(min_length=1, max_length=GROUPS_MAX)]
    workers: Annotated[list[Name], Meta(min_length=1, max_length=RANKS_MAX)]
    pages: Annotated[int, Meta(ge=1, le=POOL_PAGES_MAX)]
    page_bytes: U32
    save: bool
    stored_elsewhere: Annotated[list[U64], Meta(max_length=GROUPS_MAX)] = []


class FilledPage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A record that a GPU KV page holds the block with hash ``key``. The record is valid as long as the page's
    generation counter equals ``generation``.
    """

    page: U32
    generation: Annotated[int, Meta(ge=1)]
    group: Annotated[int, Meta(ge=0, le=0xFF)]
    key: BlockHash


class UpdatePages(msgspec.Struct, frozen=True, array_like=True):
    """Notification from an engine's scheduler that KV pages in its pool were emptied or filled. The response is OK.

    ``emptied`` has page numbers as packed 32-bit integers. The next four fields are the columns of the filled pages
    (see :class:`FilledPage`), with 32 bits per page number, 64 per generation and 8 per group.

    ``hit_tokens`` is the number of tokens that requests have loaded since the previous notification, and
    ``hit_prefill_us`` is their estimated prefill time, or 0. Only the scheduler knows whether a load succeeded in all
    KV cache groups and on all hosts. An engine without a pool may send these two fields alone.

    With ``flush_ms``, the agent delays its response for up to that long, until it has saved all last copies.
    """

    emptied: Annotated[bytes, Meta(max_length=4 * UPDATE_PAGES_MAX)]
    pages: Annotated[bytes, Meta(max_length=4 * UPDATE_PAGES_MAX)]
    generations: Annotated[bytes, Meta(max_length=GENERATION_BYTES * UPDATE_PAGES_MAX)]
    groups: Annotated[bytes, Meta(max_length=UPDATE_PAGES_MAX)]
    keys: Annotated[list[BlockHash], Meta(max_length=UPDATE_PAGES_MAX)]
    hit_tokens: U64 = 0
    hit_prefill_us: U64 = 0
    flush_ms: Annotated[int, Meta(ge=0, le=60_000)] = 0

    @classmethod
    def of(
        cls,
        emptied: Sequence[int],
        filled: Sequence[FilledPage] = (),
        hit_tokens: int = 0,
        hit_prefill_us: int = 0,
        flush_ms: int = 0,
    ) -> UpdatePages:
        """Pack the pages."""
        return cls(
            struct.pack(f"<{len(emptied)}I", *emptied),
            struct.pack(f"<{len(filled)}I", *[each.page for each in filled]),
            struct.pack(f"<{len(filled)}Q", *[each.generation for each in filled]),
            bytes([each.group for each in filled]),
            [each.key for each in filled],
            hit_tokens,
            hit_prefill_us,
            flush_ms,
        )


class PagesChanged(msgspec.Struct, frozen=True, array_like=True):
    """The unpacked form of UPDATE_PAGES, in which the offloading connector reports its hits."""

    emptied: Numbers
    filled: Annotated[list[FilledPage], Meta(max_length=PAGES_MAX)]
    hit_tokens: U64 = 0
    hit_prefill_us: U64 = 0
    flush_ms: Annotated[int, Meta(ge=0, le=60_000)] = 0


class ExpirePages(msgspec.Struct, frozen=True, array_like=True):
    """A scheduler's report of the pages that it will reuse next. The response is PAGES_EXPIRED.

    Without ``reporting``, it only asks whether memory is short. With it, the agent may save pages only once they are
    ``expiring``. Those are listed in the order of their reuse, as packed 32-bit integers. A page stops expiring when it
    is filled again, or ``renewed`` by a hit.

    A stopping engine lists all its pages in reports ``for_stop``, the most recently used in the first. The agent saves
    each report from its end, and skips the pages that would evict more recently used blocks. The last ``in_use`` pages
    of such a report belong to running requests.
    """

    reporting: bool
    expiring: PackedPages = b""
    renewed: PackedPages = b""
    for_stop: bool = False
    in_use: Annotated[int, Meta(ge=0)] = 0


class PagesExpired(msgspec.Struct, frozen=True, array_like=True):
    """Response to EXPIRE_PAGES, sent once the expiring pages are saved, or after a timeout.

    The engine should report for as long as memory ``is_short``. With ``is_stopping``, one of its processes has sent
    FINISH_SAVES, and it should report all its pages. It should reuse the pages that are ``unneeded`` before its other
    cached ones, if they are free and still have these ``generations``, which are packed 64-bit integers.
    """

    is_short: bool
    is_stopping: bool = False
    unneeded: PackedPages = b""
    generations: Annotated[bytes, Meta(max_length=GENERATION_BYTES * UPDATE_PAGES_MAX)] = b""


class FinishSaves(msgspec.Struct, frozen=True, array_like=True):
    """Request by the scheduler or a worker of a stopping engine to wait for its late saves. The response is OK.

    The agent responds once the scheduler has reported all pages as expiring and they are saved, or with an error once
    the saves make no progress.
    """


class LeaseRuns(msgspec.Struct, frozen=True, array_like=True):
    """Request to locate blocks in engines' KV pages. The response is RUNS_LEASED.

    An engine worker sends this request to its agent to learn which blocks it can read from remote engines' pages. The
    agent then sends the request to the peers that hold the blocks. ``read_bytes`` is the number of bytes that the
    worker, or in a request to a peer all ranks together, will read from each block.
    """

    namespace: U64
    keys: PackedHashes
    read_bytes: U32


class RunLease(msgspec.Struct, frozen=True, array_like=True):
    """A lease on the pages of one engine that hold some of a request's blocks. The engine may still overwrite them.

    ``runs`` lists ascending ranges of the request's keys as (start, stop). ``pages`` has the page of each of these
    blocks, as packed 32-bit integers.
    """

    node: U64
    lease: U64
    pool: Name
    runs: Annotated[list[tuple[U32, U32]], Meta(max_length=KEYS_MAX)]
    pages: Annotated[bytes, Meta(max_length=4 * KEYS_MAX)]

    @classmethod
    def of(cls, node: int, lease: int, pool: str, positions: Sequence[int], pages: Sequence[int]) -> RunLease:
        """Pack strictly ascending positions and their pages."""
        runs, at, indices = [], 0, range(len(positions))
        while at < len(positions):  # within a run, position minus index is constant
            end = bisect_right(indices, positions[at] - at, at, key=lambda index: positions[index] - index)
            runs.append((positions[at], positions[end - 1] + 1))
            at = end
        return cls(node, lease, pool, runs, array("I", pages).tobytes())

    @property
    def positions(self) -> Ranges:
        """The blocks' indices in the request."""
        return Ranges.join(range(*run) for run in self.runs)

    def fits(self, keys: int) -> bool:
        """Return whether the runs ascend within a request for ``keys`` blocks, and each block has a page."""
        bounds = [bound for run in self.runs for bound in run] + [keys]
        return bounds == sorted(bounds) and 0 < len(self.pages) == 4 * len(self.positions)


class RunsLeased(msgspec.Struct, frozen=True, array_like=True):
    """Response to LEASE_RUNS, listing the pools and pages that hold the requested blocks."""

    leases: Annotated[list[RunLease], Meta(max_length=KEYS_MAX)]


class DescribePool(msgspec.Struct, frozen=True, array_like=True):
    """Request for the memory layout of the KV page pool that a lease refers to. The response is POOL_DESCRIBED.

    The response is valid for all leases on the same pool.
    """

    node: U64
    lease: U64


class PoolDescribed(msgspec.Struct, frozen=True, array_like=True):
    """Response to DESCRIBE_POOL, with the memory layout of each of the pool's workers."""

    workers: Annotated[list[WorkerPages], Meta(min_length=1, max_length=RANKS_MAX)]


class ReleasePages(msgspec.Struct, frozen=True, array_like=True):
    """Request to release a lease on KV pages after reading them. The response is PAGES_RELEASED.

    ``took_us`` is the duration of the read, or 0 if the read failed.
    """

    node: U64
    lease: U64
    namespace: U64
    took_us: U32


class PagesReleased(msgspec.Struct, frozen=True, array_like=True):
    """Response to RELEASE_PAGES, which tells the reader whether the data that it read is valid.

    ``intact`` has one byte per leased GPU page, 1 if the page was not overwritten. ``intact`` is empty if the lease has
    expired.
    """

    intact: Annotated[bytes, Meta(max_length=KEYS_MAX)]


class SavePages(msgspec.Struct, frozen=True, array_like=True):
    """Command for an engine worker to copy its shard of each listed KV page to the corresponding arena offset.

    The response is PAGES_SAVED.
    """

    group: U32
    pages: Numbers
    offsets: Annotated[list[Address], Meta(max_length=PAGES_MAX)]


class PagesSaved(msgspec.Struct, frozen=True, array_like=True):
    """A worker's response to SAVE_PAGES, sent when the copy is complete."""


class ServePages(msgspec.Struct, frozen=True, array_like=True):
    """Command for an engine worker to poll NIXL for ``for_ms`` milliseconds, so that peers can read its KV pages.

    Each command replaces the previous polling deadline. There is no response.
    """

    for_ms: U32


WORKER_CODEC: Final = Codec({1: SavePages, 2: PagesSaved, 3: ServePages})
"""Codec for the commands that an agent sends to an engine worker, and for the worker's responses.

Before the first command, the agent sends a single byte that carries a writable file descriptor of the arena.
"""
