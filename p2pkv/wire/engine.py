"""Messages that an engine's client and its local agent exchange over a Unix socket. KV block data is never sent over
the socket.

File descriptors are passed as SCM_RIGHTS ancillary data. READY carries a read-only descriptor of the agent's arena.
MAP_REGION carries the descriptors of an engine's shared memory region.

Each request has a non-zero request ID. The agent answers with ERROR or with the response type named in the request's
docstring.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from p2pkv.types import Layout
from p2pkv.wire import catalog, engine_deletions, pages, retention
from p2pkv.wire.codec import Codec
from p2pkv.wire.engine_types import EngineType
from p2pkv.wire.fields import U32, U64, BlockHash, Delete, Deleted, FieldNames, Hashes, Name, PackedHashes, Text
from p2pkv.wire.limits import KEYS_MAX, NODES_MAX, REGION_FILES_MAX, REPLICAS_MAX
from p2pkv.wire.saved import SavedPrefill
from p2pkv.wire.token_sources import TokensBySource
from p2pkv.wire.trace import ReportRead, TraceContext

Slots = Annotated[list[U32], Meta(max_length=KEYS_MAX)]
PerKey = Annotated[bytes, Meta(max_length=KEYS_MAX)]


class FailedCheck(msgspec.Struct, frozen=True, array_like=True):
    """The reason why an engine serves without sharing: the name of a connector's check, and what it observed."""

    engine: Name
    check: Name
    detail: Text


class Attach(msgspec.Struct, frozen=True, array_like=True):
    """The first request on an engine's connection, which negotiates the protocol version. The response is READY."""

    protocol_min: U32
    protocol_max: U32
    name: Name
    pid: U32
    failed_check: FailedCheck | None = None  # the agent reports it for as long as the connection lasts
    slow_copies: Text = ""  # likewise: why a worker has not registered the whole arena
    eager_saves: Text = ""  # likewise: the failed check that keeps an engine from saving late
    missing_events: Text = ""  # likewise: why an engine's KV events omit the node's blocks
    kept_copies: Text = ""  # likewise: why an engine stores replicated KV heads once for each rank


class Ready(msgspec.Struct, frozen=True, array_like=True):
    """Response to ATTACH, with the agent's identity and settings. It carries the arena's read-only descriptor.

    The descriptors of the block directory (read-only) and of its marks may follow.
    """

    protocol: U32
    node: U64
    epoch: U32
    arena_bytes: U64
    lease_ttl_ms: U32
    deadline_ms: U32 = 2_000  # default for gets and loads
    features: FieldNames = []  # the optional requests that the agent supports


class Open(msgspec.Struct, frozen=True, array_like=True):
    """An engine's request to use a KV cache layout on this connection.

    The response is OPENED. If the layout conflicts with one that is in use, the response may be an ERROR with code
    "layout" that lists the fields. That does not apply between the engines of p2pkv's connectors.
    """

    layout: Layout


class Opened(msgspec.Struct, frozen=True, array_like=True):
    """Response to OPEN, with the namespace ID that identifies the KV cache layout in later requests."""

    namespace: U64


class MapRegion(msgspec.Struct, frozen=True, array_like=True):
    """Request that the agent map an engine's shared memory region. The response is OK.

    The region's first file holds ``slots`` slots of ``slot_bytes`` bytes each, starting at ``offset``. ``more`` lists
    the slot count of each additional file, whose slots start at offset 0. The file descriptors are sent with the
    request, in the same order.
    """

    region: U32
    offset: U64
    slot_bytes: U64
    slots: U32
    more: Annotated[list[U32], Meta(max_length=REGION_FILES_MAX - 1)] = []

    @property
    def files(self) -> int:
        """The number of file descriptors that accompany this request."""
        return 1 + len(self.more)


class UnmapRegion(msgspec.Struct, frozen=True, array_like=True):
    """Request to unmap a shared memory region. The agent responds with OK once it has stopped accessing the region."""

    region: U32


class Store(msgspec.Struct, frozen=True, array_like=True):
    """Request to copy blocks from slots of an engine's shared memory region into the agent's cache. The response is
    DONE.

    The engine must not modify the slots until the response arrives, the deadline passes, or the engine closes the
    connection. The agent does not publish a block whose copy finished after the deadline or after the connection
    closed.

    ``before`` optionally lists blocks that directly precede ``keys`` in their prompt. It affects only eviction.
    """

    namespace: U64
    keys: Hashes
    region: U32
    slots: Slots
    deadline_ms: U32
    before: Hashes = []


class Load(msgspec.Struct, frozen=True, array_like=True):
    """An engine's request to copy local or remote KV blocks into slots of its shared memory region. The response is
    DONE.

    The engine's estimated prefill time for block ``i`` is ``prefill_us`` microseconds plus ``i * prefill_more_ns``
    nanoseconds. The agent aborts a fetch that is slower than prefilling the blocks would be. If ``prefill_us`` is 0,
    only the deadline limits the fetch.
    """

    namespace: U64
    keys: Hashes
    region: U32
    slots: Slots
    deadline_ms: U32
    prefill_us: U32 = 0
    prefill_more_ns: U32 = 0
    trace: TraceContext | None = None


class Done(msgspec.Struct, frozen=True, array_like=True):
    """Response to a STORE, LOAD or PREFETCH request.

    It has a :class:`~p2pkv.types.Status` and a ``BlockOrigin`` for each key, and the number of bytes that came from
    this node and from peers.
    """

    statuses: PerKey
    sources: PerKey
    bytes_local: U64
    bytes_peer: U64


class Pin(msgspec.Struct, frozen=True, array_like=True):
    """Request to pin blocks in the agent's arena, first fetching any missing blocks within the deadline.

    The agent responds with one or more PINNED messages. Their leases are long enough to copy the blocks. With ``hold``,
    they last until the client releases them.
    """

    namespace: U64
    keys: PackedHashes
    deadline_ms: U32
    hold: bool = False
    trace: TraceContext | None = None


class Pinned(msgspec.Struct, frozen=True, array_like=True):
    """One part of the response to PIN. ``more`` is true if another part follows.

    ``runs`` lists ranges of the request's keys as (start, stop, status). ``offsets`` has the arena offset of each block
    with status OK, as packed 64-bit integers. ``lease`` keeps these blocks pinned until ``ttl_ms`` milliseconds after
    the request reached the agent, and is 0 if there are none.
    """

    lease: U64
    ttl_ms: U32
    runs: Annotated[list[tuple[U32, U32, U32]], Meta(max_length=KEYS_MAX)]
    offsets: Annotated[bytes, Meta(max_length=8 * KEYS_MAX)]
    block_bytes: U64
    more: bool


class ReleaseLease(msgspec.Struct, frozen=True, array_like=True):
    """An engine's request to release a lease, which unpins the KV blocks of a PINNED response. The agent
    sends no response.
    """

    lease: U64


MATCH_BATCHES: Final = "match-batches"
"""Feature of an agent that needs only the last key of ``before`` in an unplaced MATCH that continues another."""


class Tail(msgspec.Struct, frozen=True, array_like=True):
    """What a request leaves in one KV cache group beyond its prompt's last block boundary.

    ``partial`` is the hash from inside a block under which the engine is about to share a page. ``resumed`` is the
    ``partial`` of the earlier prompt that the request continues. ``answer`` has the blocks that a windowed group
    may have cached at the end of the request's answer. Their ``anchor`` is the namespace and hash of the full-attention
    block that ends at the boundary.
    """

    partial: BlockHash | None = None
    anchor: tuple[U64, BlockHash] | None = None
    resumed: BlockHash | None = None
    answer: Hashes = []


class MatchKeys(msgspec.Struct, frozen=True, array_like=True):
    """An engine's request to look up which nodes hold the given KV blocks, using the agent's local block index. The
    response is MATCHED.

    The engine's estimated prefill time for block ``i`` is ``prefill_us`` microseconds plus ``i * prefill_more_ns``
    nanoseconds. ``overhead_us`` is the engine's fixed overhead per load. If ``prefill_us`` is not 0, the keys must be
    consecutive blocks of one prompt. The agent then reports remote blocks as absent if they are faster to recompute
    than to fetch. Prefill time counts ``prefill_weight`` times, because it may also delay other requests.

    An engine may omit the leading blocks of a prompt that it has already cached. ``first`` is then the position of
    ``keys[0]`` in the prompt, and ``before`` optionally lists the keys of the omitted blocks. Eviction policies and
    trace recordings need both, and skip a lookup whose ``before`` is incomplete.

    ``for_peer`` is true if the lookup is a repetition, or for another of the engine's nodes. It then does not affect
    this node's statistics or eviction policy. With ``before`` and no ``keys``, it reports a hit in the engine's own
    cache, which counts for the capacity curve and the hot prefixes unless it is ``covered``.

    ``more`` is true if the engine may look up the prompt's next blocks after a hit on all of these. The batches then
    count as one use. ``unplaced`` is true if blocks that the engine cannot name may precede ``before`` and ``keys``.
    The agent then looks for them among recent prompts. An unplaced lookup of one key is not a use of a prompt.

    ``reported`` is true if REPORT_PREFILL counts this lookup's tokens. ``covered`` is true if they count nowhere,
    because another lookup has the same tokens or the keys are not a prompt. ``synthetic`` is true for a test's prompt,
    which must also be ``covered``. Neither the lookup nor later reads of its blocks count as hits or misses.

    A request with a ``tail`` has no ``keys``, and only reports that.
    """

    namespace: U64
    keys: Hashes
    detail: bool
    prefill_us: U32 = 0
    prefill_more_ns: U32 = 0
    overhead_us: U32 = 0
    first: U32 = 0
    before: Hashes = []
    for_peer: bool = False
    more: bool = False
    unplaced: bool = False
    reported: bool = False
    covered: bool = False
    trace: TraceContext | None = None
    synthetic: bool = False
    prefill_weight: U32 = 1
    tail: Tail | None = None


class NodeMatch(msgspec.Struct, frozen=True, array_like=True):
    """The length in blocks of the prompt prefix that one node has cached, both across all storage tiers and for each
    tier (HBM, DRAM, SSD, SHARED).
    """

    node: U64
    depth: U32
    depth_hbm: U32
    depth_dram: U32
    depth_ssd: U32
    depth_shared: U32


class Matched(msgspec.Struct, frozen=True, array_like=True):
    """Response to MATCH, describing where the requested KV blocks are cached.

    ``present`` has one ``BlockOrigin`` per key: a miss, this node, or a peer. ``local`` is the length in blocks of the
    longest prefix cached on this node, and ``anywhere`` is the corresponding length for the whole cluster. ``nodes``
    optionally lists the prefix length on each node.

    ``statuses`` has OK, MISS or RECOMPUTE for each key. RECOMPUTE means that the block is cached remotely but is faster
    to recompute. ``statuses`` is empty if no key has that status.

    ``sources`` has the fastest tier that holds each key (see ``SOURCE_BY_CODE``), if the lookup was ``reported``.
    """

    present: PerKey
    local: U32
    anywhere: U32
    nodes: Annotated[list[NodeMatch], Meta(max_length=NODES_MAX)]
    statuses: PerKey = b""
    sources: PerKey = b""


PREFILL_REPORTS: Final = "prefill-reports"
"""Feature of an agent that accepts REPORT_PREFILL."""
MISSED_RUNS_MAX: Final = 1_024
CAUSES_MAX: Final = 32


class MissedBlocks(msgspec.Struct, frozen=True, array_like=True):
    """Blocks of one prompt that an engine computes because its lookup did not find them."""

    namespace: U64
    keys: Hashes


class ReportPrefill(msgspec.Struct, frozen=True, array_like=True):
    """An engine's report of the prompt tokens that it has scheduled since its last report. The response is OK.

    Each token is in one field. ``cached_tokens`` were loaded, or were in the engine's own cache. ``computed`` has the
    tokens whose cause the engine knows, by cause. The agent finds the causes for ``missed``, so the engine must report
    these blocks before it shares them.

    ``saved`` has the hits that p2pkv supplied. A connection's loads count as unconfirmed until it has sent this field,
    so an engine sends an empty report before its first load.

    ``sources`` counts whole prompts, each once, independently of the other fields. A connection's tokens count as
    unreported until it has sent this field.
    """

    cached_tokens: U64
    computed: Annotated[dict[Name, U64], Meta(max_length=CAUSES_MAX)]
    missed: Annotated[list[MissedBlocks], Meta(max_length=MISSED_RUNS_MAX)]
    saved: SavedPrefill | None = None
    sources: TokensBySource | None = None


class Prefetch(msgspec.Struct, frozen=True, array_like=True):
    """An engine's request that its agent prefetch KV blocks into the local cache at background priority, within a
    deadline. The response is DONE.
    """

    namespace: U64
    keys: Hashes
    deadline_ms: U32


class Replicate(msgspec.Struct, frozen=True, array_like=True):
    """An engine's request to replicate KV blocks to the listed nodes, which fetch the blocks at background priority.
    The response is REPLICATED.
    """

    namespace: U64
    keys: Hashes
    nodes: Annotated[list[U64], Meta(min_length=1, max_length=REPLICAS_MAX)]


class Replicated(msgspec.Struct, frozen=True, array_like=True):
    """Response to REPLICATE.

    For each target node, it gives the number of blocks already present, the number now being fetched, and the reason if
    the node rejected the request.
    """

    here: Annotated[list[U32], Meta(max_length=REPLICAS_MAX)]
    begun: Annotated[list[U32], Meta(max_length=REPLICAS_MAX)]
    reasons: Annotated[list[Text], Meta(max_length=REPLICAS_MAX)]


class Warm(msgspec.Struct, frozen=True, array_like=True):
    """A client's request to warm up the agent's cache by fetching the peers' most recently used KV blocks into free
    arena space.

    The warm-up covers at most ``top_bytes`` bytes of blocks, and ends at the deadline. The agent responds immediately
    with WARMING. If ``top_bytes`` is 0, the request only queries the progress. If ``stop`` is true, the running warm-up
    is stopped.
    """

    top_bytes: U64
    deadline_ms: U32
    stop: bool = False


class Warming(msgspec.Struct, frozen=True, array_like=True):
    """Response to WARM, with the progress of the running or most recent cache warm-up.

    ``top_bytes`` is the requested number of bytes to warm up, and ``seen_bytes`` is the number processed so far.
    ``why`` is the reason that the warm-up ended. ``complete`` is true if no work remained: all requested bytes were
    processed, the peers had no more blocks, or the arena had no free space.
    """

    running: bool
    complete: bool
    peers: U32
    top_bytes: U64
    seen_bytes: U64
    blocks_here: U64
    blocks_pulled: U64
    blocks_failed: U64
    bytes_pulled: U64
    took_ms: U64
    why: Text


class Ok(msgspec.Struct, frozen=True, array_like=True):
    """An empty response that indicates success."""


class EngineError(msgspec.Struct, frozen=True, array_like=True):
    """An agent's rejection of a request. ``code`` is "layout", "invalid", "busy", "protocol" or "draining".

    It may replace any response.
    """

    code: Name
    message: Text
    fields: FieldNames = []


CODEC: Final = Codec(
    {
        EngineType.ATTACH: Attach,
        EngineType.READY: Ready,
        EngineType.OPEN: Open,
        EngineType.OPENED: Opened,
        EngineType.MAP_REGION: MapRegion,
        EngineType.UNMAP_REGION: UnmapRegion,
        EngineType.STORE: Store,
        EngineType.LOAD: Load,
        EngineType.DONE: Done,
        EngineType.PIN: Pin,
        EngineType.PINNED: Pinned,
        EngineType.RELEASE: ReleaseLease,
        EngineType.MATCH: MatchKeys,
        EngineType.MATCHED: Matched,
        EngineType.REPORT_PREFILL: ReportPrefill,
        EngineType.REPORT_READ: ReportRead,
        EngineType.OK: Ok,
        EngineType.PREFETCH: Prefetch,
        EngineType.REPLICATE: Replicate,
        EngineType.REPLICATED: Replicated,
        EngineType.WARM: Warm,
        EngineType.WARMING: Warming,
        EngineType.DELETE: Delete,
        EngineType.DELETED: Deleted,
        EngineType.RETAIN: retention.Retain,
        EngineType.RETAINED: retention.Retained,
        EngineType.END_RETENTION: retention.EndRetention,
        EngineType.RETENTION_ENDED: retention.RetentionEnded,
        EngineType.ERROR: EngineError,
        EngineType.ASK_FABRIC: pages.AskFabric,
        EngineType.FABRIC: pages.Fabric,
        EngineType.ATTACH_WORKER: pages.AttachWorker,
        EngineType.ATTACH_POOL: pages.AttachPool,
        EngineType.PAGES_CHANGED: pages.PagesChanged,
        EngineType.UPDATE_PAGES: pages.UpdatePages,
        EngineType.EXPIRE_PAGES: pages.ExpirePages,
        EngineType.PAGES_EXPIRED: pages.PagesExpired,
        EngineType.FINISH_SAVES: pages.FinishSaves,
        EngineType.LEASE_RUNS: pages.LeaseRuns,
        EngineType.RUNS_LEASED: pages.RunsLeased,
        EngineType.DESCRIBE_POOL: pages.DescribePool,
        EngineType.POOL_DESCRIBED: pages.PoolDescribed,
        EngineType.RELEASE_PAGES: pages.ReleasePages,
        EngineType.PAGES_RELEASED: pages.PagesReleased,
        EngineType.SYNC_CATALOG: catalog.SyncCatalog,
        EngineType.CATALOG_CHANGES: catalog.CatalogChanges,
        EngineType.WATCH_DELETIONS: engine_deletions.WatchDeletions,
        EngineType.DELETIONS_DUE: engine_deletions.DeletionsDue,
    }
)
