"""Messages between agents over TCP, one struct per message. ``CODEC`` encodes and validates them.

The connecting agent sends HELLO, and the accepting agent responds with WELCOME. Both messages include an authentication
ticket. The ticket identifies the sender's current process and proves that the sender knows the cluster's shared key.

On a ``control`` connection, the connecting agent sends requests such as PIN, RELEASE and NIXL_CONNECT. Both agents also
send gossip messages as LETTER frames, which :mod:`p2pkv.gossip` decodes.

On a ``data`` connection, the reading agent sends GET, and the agent that holds the blocks responds with GOT. A GOT
frame has one fixed-size record (:data:`GOT_RECORD`) per block. The payloads of the blocks that were found follow the
frame, in request order.
"""

from __future__ import annotations

import enum
import struct
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from p2pkv.types import BLOCK_HASH_BYTES_MAX, Layout
from p2pkv.wire import checkpoints, curve, deletions, eviction, hand_over, pages, pool, prefetch, protect, retention
from p2pkv.wire.codec import Codec, unpack
from p2pkv.wire.fields import U16, U32, U64, BlockHash, Delete, Deleted, Extent, FieldNames, Hashes, Name, Text
from p2pkv.wire.limits import KEYS_MAX, NIXL_METADATA_BYTES_MAX
from p2pkv.wire.saved import SavedPrefill
from p2pkv.wire.token_sources import TokensBySource

LAYOUTS_MAX: Final = 1_024

Ticket = Annotated[bytes, Meta(max_length=256)]
"""An encrypted token that authenticates one connection between two agent processes. See
:mod:`p2pkv.gossip.auth.sealed`.
"""


class PeerType(enum.IntEnum):
    """Frame type numbers of the messages between agents."""

    HELLO = 1
    WELCOME = 2
    LETTER = 3
    BYE = 4
    PIN = 8
    PINNED = 9
    RELEASE = 10
    RELEASED = 11
    GET = 12
    GOT = 13
    NIXL_CONNECT = 14
    NIXL_ENDPOINT = 15
    SUSPECT = 16
    SUSPECTED = 17
    HOT = 18
    HOT_KEYS = 19
    REPLICATE = 20
    REPLICATED = 21
    HOW = 22
    VITALS = 23
    EXAMINE = 24
    EXAMINED = 25
    PREPARE = 26
    PREPARED = 27
    DELETE = 28
    DELETED = 29
    ERROR = 31
    LEASE_RUNS = 120
    RUNS_LEASED = 121
    SIMULATE = 90
    SIMULATED = 91
    DESCRIBE_POOL = 34
    POOL_DESCRIBED = 35
    RELEASE_PAGES = 36
    PAGES_RELEASED = 37
    RECHECK = 38
    RECHECKED = 39
    KEEP = 40
    KEPT = 41
    ASK_PRICE = 42
    PRICE = 43
    OFFER = 44
    OFFERED = 45
    COLLECT = 46
    COLLECTED = 47
    WITHDRAW = 48
    WITHDRAWN = 49
    GRANT = 50
    GRANTED = 51
    REVOKE = 52
    REVOKED = 53
    PLACE_LEASE = 54
    RETAINED = 55
    END_LEASE = 56
    RETENTION_ENDED = 57
    PREFETCH_BLOCKS = 58
    BLOCKS_PREFETCHED = 59
    EVICT = 60
    EVICT_PROGRESS = 61
    HAND_OVER = 62
    HANDED_OVER = 63
    PROTECT = 66
    PROTECTED = 67
    ATTACH = 74
    ATTACHED = 75
    APPEND = 76
    APPENDED = 77
    SYNC_LOG = 78
    LOG_SYNCED = 79
    HELD_KEYS = 80
    CLAIM = 81
    CLAIMED = 82


class Address(msgspec.Struct, frozen=True, array_like=True):
    """The host name or IP address and the TCP port at which a node accepts peer connections."""

    host: Name
    port: U16


class NixlEndpoint(msgspec.Struct, frozen=True, array_like=True):
    """The details needed to read from a NIXL process: its agent name, UCX metadata, and arena address and size."""

    name: Name
    metadata: Annotated[bytes, Meta(max_length=NIXL_METADATA_BYTES_MAX)]
    base: U64
    arena_bytes: U64


class NodeMetadata(msgspec.Struct, frozen=True, array_like=True):
    """The metadata that a node advertises: its identity, addresses, KV layouts, transports and features.

    ``transports`` lists ``tcp``, possibly ``nixl``, and ``rdma`` if a node with NIXL can open an RDMA device.
    ``layouts`` has those in use, then the most recently used. It is empty in HELLO and WELCOME, because gossip
    distributes the layouts. A receiver truncates ``name`` and replaces its unprintable characters.
    """

    node: U64
    epoch: U32
    address: Address
    http: Name
    host_id: Name  # equal on two agents of one machine (boot id and network namespace): same-host transports apply
    layouts: Annotated[list[Layout], Meta(max_length=LAYOUTS_MAX)]
    transports: Annotated[list[Name], Meta(max_length=8)]
    instance: U64 = 0  # random at each start; distinguishes two processes with the same id and epoch
    features: Annotated[list[Name], Meta(max_length=32)] = []  # optional capabilities beyond the protocol version
    rack: Name = ""  # label shared by nodes behind the same uplink; empty if unknown
    link_mbps: U32 = 0  # speed of its network or RDMA ports; 0 if unknown
    socket: Name = ""  # unused and always empty; keeps its position in the wire format
    name: Name = ""  # for display only, and not unique
    # The namespaces of the layouts that no running engine uses, or None from a router.
    idle_namespaces: Annotated[list[U64], Meta(max_length=LAYOUTS_MAX)] | None = None
    index_room: U64 = 0  # peers' entries that fit in its index budget
    index_stride: Annotated[float, Meta(ge=1, le=1 << 32)] = 1.0  # it announces one key in this many
    samples_memory: bool = False  # the stride also applies to HBM and DRAM
    arena_bytes: U64 = 0
    # The agents' starts that bound the age of its blocks.
    oldest_starts: Annotated[list[U32], Meta(max_length=deletions.STARTS_MAX)] = []
    added_hbm_bytes: U64 = 0  # GPU pages that add to its arena when memory is short
    version: Name = ""  # of p2pkv; empty up to 1.5.0


PAD_BYTES_MAX: Final = 16 << 10
"""Maximum size in bytes of the padding in the EXAMINE and EXAMINED diagnostic messages.

The size exceeds any network's MTU, so that padded messages reveal MTU problems.
"""
UNREACHABLE_PEERS_MAX: Final = 256
DIAGNOSTICS_MAX: Final = 16
HOT_MAX: Final = 256
"""Maximum number of blocks in one HOT_KEYS or REPLICATE message. The limit bounds how long handling a request holds the
block store's lock.
"""
PULLS_MAX: Final = 32
"""Maximum number of peers for which a node statistics (VITALS) message lists the bytes pulled."""
RECHECK_MAX: Final = 64
"""Maximum number of blocks in one RECHECK message. The receiver makes one shared-storage request per block."""
SUSPECTS_MAX: Final = 64
"""Maximum number of blocks in one report of checksum failures (SUSPECT message). The receiving node has to read and
checksum every reported block.
"""


class Hello(msgspec.Struct, frozen=True, array_like=True):
    """The first frame of a peer connection, sent by the dialer. ``role`` is "control" or "data"."""

    protocol_min: U16
    protocol_max: U16
    cell: Name
    role: Name
    card: NodeMetadata
    ticket: Ticket = b""


class Welcome(msgspec.Struct, frozen=True, array_like=True):
    """Response to HELLO, with the negotiated protocol version and the responder's node metadata."""

    protocol: U16
    card: NodeMetadata
    cell: Name = ""
    ticket: Ticket = b""


class Bye(msgspec.Struct, frozen=True, array_like=True):
    """A message announcing that the sender is closing an idle control connection, so that the receiver does not treat
    the disconnect as a failure.

    If a control connection breaks without BYE, the other node is unreachable until its next gossip frame arrives.
    """


class Pin(msgspec.Struct, frozen=True, array_like=True):
    """Request to pin blocks in the owner's arena for ``ttl_ms`` and return their locations. The response is PINNED.

    If ``serve`` is true, the owner's NIXL worker process keeps polling while the blocks are pinned. Without RDMA
    hardware, NIXL reads make progress only while the owner polls.
    """

    namespace: U64
    hashes: Hashes
    ttl_ms: U32
    serve: bool = False
    packed: bool = False  # unused; keeps its position in the wire format


class Pinned(msgspec.Struct, frozen=True, array_like=True):
    """Response to PIN, with the status, arena byte range and checksum of each requested KV block.

    ``offsets`` has a little-endian uint64 per block. ``lease`` is 0 if no block was found. ``extents`` and
    ``generations`` are empty.

    A status is OK, MISS or BUSY. A busy block was not looked up, because the lease quota of this reader, or of all
    readers together, is exhausted.
    """

    lease: U64
    ttl_ms: U32
    statuses: Annotated[bytes, Meta(max_length=KEYS_MAX)]
    extents: Annotated[list[Extent], Meta(max_length=KEYS_MAX)]
    generations: Annotated[list[U64], Meta(max_length=KEYS_MAX)]
    checksums: Annotated[bytes, Meta(max_length=KEYS_MAX * 16)]
    nixl: Name  # name of the owner's NIXL process at this moment
    offsets: Annotated[bytes, Meta(max_length=KEYS_MAX * 8)] = b""
    block_bytes: U64 = 0


class Release(msgspec.Struct, frozen=True, array_like=True):
    """A request that a peer release a lease, which unpins the KV blocks that the sender has finished reading.

    On a data connection, lease ID 0 refers to the connection's current lease, and the peer sends no response.
    """

    lease: U64


class Released(msgspec.Struct, frozen=True, array_like=True):
    """Response to RELEASE. ``held`` is true if the lease never lapsed, so the blocks were pinned during the read."""

    held: bool


class Get(msgspec.Struct, frozen=True, array_like=True):
    """Request to pin blocks and send them on this data connection. The response is GOT, followed by the payloads.

    An owner at its limit of data connections closes an idle one that holds no lease, whose reader then reconnects. If
    there is none, it rejects the new connection as "busy".
    """

    namespace: U64
    hashes: Hashes
    ttl_ms: U32


class NixlConnect(msgspec.Struct, frozen=True, array_like=True):
    """A request to set up a connection between the sender's and the receiver's NIXL worker processes.

    The receiver responds with NIXL_ENDPOINT. It then polls NIXL for ``serve_ms`` milliseconds, so that the handshake
    can complete.
    """

    endpoint: NixlEndpoint
    serve_ms: U32


class NixlEndpointReply(msgspec.Struct, frozen=True, array_like=True):
    """Response to NIXL_CONNECT, with the owner's current NIXL endpoint, or None while its NIXL process is down."""

    endpoint: NixlEndpoint | None


class Suspect(msgspec.Struct, frozen=True, array_like=True):
    """A report that KV blocks read from the receiving node failed checksum verification. It asks the receiver to verify
    its stored copies.

    Sent only to nodes that advertise the ``suspect`` feature. The response is SUSPECTED, or the error "busy" while the
    receiver verifies an earlier report.
    """

    namespace: U64
    hashes: Annotated[list[BlockHash], Meta(min_length=1, max_length=SUSPECTS_MAX)]


class Suspected(msgspec.Struct, frozen=True, array_like=True):
    """Response to a report of checksum failures (SUSPECT), with one status per reported block.

    The status is OK if the responder's copy is intact. It is MISS if the responder does not have the block or has
    discarded it.
    """

    statuses: Annotated[bytes, Meta(max_length=SUSPECTS_MAX)]


class HotKeysRequest(msgspec.Struct, frozen=True, array_like=True):
    """Request for a page of the receiver's block hashes, most recently used first. The response is HOT_KEYS.

    Earlier blocks of a prompt are listed before later ones. ``after`` is the pagination cursor: a hash from the
    previous response, or empty for the first page. Sent only to nodes that advertise the ``hot`` feature.

    If the block ``after`` has been evicted, the response is the error "internal", and the sender starts over, once.
    """

    namespace: U64
    blocks_max: U32
    after: Annotated[bytes, Meta(max_length=BLOCK_HASH_BYTES_MAX)] = b""


class HotKeys(msgspec.Struct, frozen=True, array_like=True):
    """Response to HOT, with one page of recently used block hashes. An empty list marks the end."""

    hashes: Annotated[list[BlockHash], Meta(max_length=HOT_MAX)]


class Replicate(msgspec.Struct, frozen=True, array_like=True):
    """A request that the receiving node fetch KV blocks in the background from any node that holds them. The response
    is REPLICATED.

    The receiver fetches only what fits into its free memory. Sent only to nodes that advertise the ``hot`` feature.
    """

    namespace: U64
    hashes: Annotated[list[BlockHash], Meta(min_length=1, max_length=HOT_MAX)]
    leaving: bool = False  # unused; keeps its position in the wire format


class Replicated(msgspec.Struct, frozen=True, array_like=True):
    """Immediate response to REPLICATE: how many of the blocks are already present, and how many are being fetched."""

    here: U32
    begun: U32


class Prepare(msgspec.Struct, frozen=True, array_like=True):
    """Request that a node copy blocks from disk or GPU memory into its arena, so that the sender can read them.

    The response is PREPARED. Sent only to nodes that have a disk tier or have announced blocks in HBM.

    A reader sends it for blocks on disk, and after a miss in the arena of such a node. The response is the error "busy"
    if the arena has no space for any of the blocks.
    """

    namespace: U64
    hashes: Hashes
    deadline_ms: U32


class Prepared(msgspec.Struct, frozen=True, array_like=True):
    """Response to PREPARE, sent after the node has finished copying blocks into its arena.

    ``here`` is the number of requested blocks that are now in the arena.
    """

    here: U32


class Recheck(msgspec.Struct, frozen=True, array_like=True):
    """A request to check whether KV blocks still exist in shared storage.

    A node sends this request when it cannot find blocks that the receiver announced as present in shared storage. The
    response is RECHECKED. Sent only to nodes that advertise the ``shared-2`` feature.
    """

    namespace: U64
    hashes: Annotated[list[BlockHash], Meta(min_length=1, max_length=RECHECK_MAX)]


class Rechecked(msgspec.Struct, frozen=True, array_like=True):
    """Response to RECHECK, with the number of blocks confirmed missing from shared storage and no longer announced."""

    gone: U32


class NodeStatsRequest(msgspec.Struct, frozen=True, array_like=True):
    """Request for a node's statistics; the response is VITALS. Sent only to nodes with the ``vitals`` feature."""


class PulledFrom(msgspec.Struct, frozen=True, array_like=True):
    """The total bytes that the sender has pulled from one node since the sender started."""

    node: U64
    bytes: U64


class ReadRate(msgspec.Struct, frozen=True, array_like=True):
    """The sending node's estimate of the read latency and throughput of one block source.

    ``node`` is a peer's node ID, 0 for the sending node itself, or 1 for shared storage.
    """

    node: U64
    tier: U32
    first_byte_us: U64
    bytes_per_s: U64


class PoolUsage(msgspec.Struct, frozen=True, array_like=True):
    """A node's part of the cell's memory and of the pool's traffic. The parts of all nodes add up to the cell's."""

    stored_bytes: U64
    distinct_bytes: U64  # each block counts for its size divided by its number of holders
    forwarded_bytes: U64
    returned_bytes: U64
    moved_bytes_per_s: U64
    is_throttled: bool = False  # the node has the warning pool-throttled


class RecentMisses(msgspec.Struct, frozen=True, array_like=True):
    """The increase of a node's :class:`p2pkv.wire.causes.MissTotals` during the last ``window_s``."""

    window_s: U32
    prompt_tokens: U64
    computed: Annotated[dict[Name, U64], Meta(max_length=64)]  # by cause; a newer agent may have more causes
    evicted_by_age: Annotated[list[U64], Meta(max_length=64)]
    history_s: U32
    saved: SavedPrefill | None = None  # in the same window
    sources: TokensBySource | None = None
    unreported_tokens: U64 = 0


class NodeStats(msgspec.Struct, frozen=True, array_like=True):
    """A node's statistics, sent in response to a statistics request (HOW). Counters are cumulative since the agent
    started.

    ``pulls`` lists the bytes read from the most recently used peers, newest last. ``rates`` has latency and throughput
    estimates for those peers and for the node's own storage tiers.
    """

    version: Name
    uptime_ms: U64
    capacity_bytes: U64
    live_bytes: U64
    blocks: U64
    engines: U32
    local: U64  # this and the next three count the blocks that engines requested, by outcome
    peer: U64
    miss: U64
    recompute: U64
    pulls: Annotated[list[PulledFrom], Meta(max_length=PULLS_MAX)]
    draining: bool = False
    link_bytes_per_s: U64 = 0
    rates: Annotated[list[ReadRate], Meta(max_length=2 * PULLS_MAX + 2)] = []
    hbm_blocks: U64 = 0
    disk_bytes: U64 = 0
    disk_live_bytes: U64 = 0
    failing_tiers: Annotated[list[Name], Meta(max_length=8)] = []
    lookup_tokens: U64 = 0  # prompt tokens that engines looked up
    hit_tokens: U64 = 0  # those that they loaded
    pool: PoolUsage | None = None  # from nodes with the feature ``distinct``
    misses: RecentMisses | None = None  # from nodes with the feature ``misses``


class Examine(msgspec.Struct, frozen=True, array_like=True):
    """Request for a node's diagnostics and its list of unreachable peers. The response is EXAMINED.

    The request carries ``padding`` and asks for ``pad_bytes`` of padding in the response. This tests whether large
    messages get through in both directions. Sent only to nodes that advertise the ``examine`` feature.
    """

    pad_bytes: Annotated[int, Meta(ge=0, le=PAD_BYTES_MAX)] = 0
    padding: Annotated[bytes, Meta(max_length=PAD_BYTES_MAX)] = b""


class Diagnostic(msgspec.Struct, frozen=True, array_like=True):
    """A problem that a node has diagnosed: its name, severity, description and suggested action."""

    name: Name
    level: Name
    text: Text
    todo: Text


class Examined(msgspec.Struct, frozen=True, array_like=True):
    """A node's diagnostics, sent in response to EXAMINE.

    ``hears_you`` is true if the responding node considers the requester alive. ``unheard`` lists the IDs of the peers
    that the responding node cannot reach.
    """

    version: Name
    state: Name
    clock_ms: U64  # since 1970
    mtu: U32  # path MTU to the requester; 0 if unknown
    hears_you: bool
    unheard: Annotated[list[U64], Meta(max_length=UNREACHABLE_PEERS_MAX)]
    frames: U64  # gossip datagrams received since the start
    lost: U64  # lost datagrams that had to be requested again
    ailments: Annotated[list[Diagnostic], Meta(max_length=DIAGNOSTICS_MAX)]
    padding: Annotated[bytes, Meta(max_length=PAD_BYTES_MAX)] = b""


class PeerError(msgspec.Struct, frozen=True, array_like=True):
    """A peer's rejection of one request, or of the whole connection if the request ID is 0.

    ``code`` is "busy", "layout", "namespace", "protocol", "cell", "draining", "unsupported", "internal", or one of the
    following:

    * "key": the authentication ticket is invalid.
    * "stale": the peer knows a different agent process with the requester's node ID.
    * "full": the peer's cluster membership table is full.
    * "datagrams": TCP works, but UDP datagrams are lost. ``fields`` contains the node ID.
    """

    code: Name
    message: Text
    fields: FieldNames = []


CODEC: Final = Codec(
    {
        PeerType.HELLO: Hello,
        PeerType.WELCOME: Welcome,
        PeerType.BYE: Bye,
        PeerType.PIN: Pin,
        PeerType.PINNED: Pinned,
        PeerType.RELEASE: Release,
        PeerType.RELEASED: Released,
        PeerType.GET: Get,
        PeerType.NIXL_CONNECT: NixlConnect,
        PeerType.NIXL_ENDPOINT: NixlEndpointReply,
        PeerType.SUSPECT: Suspect,
        PeerType.SUSPECTED: Suspected,
        PeerType.HOT: HotKeysRequest,
        PeerType.HOT_KEYS: HotKeys,
        PeerType.REPLICATE: Replicate,
        PeerType.REPLICATED: Replicated,
        PeerType.HOW: NodeStatsRequest,
        PeerType.VITALS: NodeStats,
        PeerType.EXAMINE: Examine,
        PeerType.EXAMINED: Examined,
        PeerType.PREPARE: Prepare,
        PeerType.PREPARED: Prepared,
        PeerType.DELETE: Delete,
        PeerType.DELETED: Deleted,
        PeerType.APPEND: deletions.Append,
        PeerType.APPENDED: deletions.Appended,
        PeerType.SYNC_LOG: deletions.SyncLog,
        PeerType.LOG_SYNCED: deletions.LogSynced,
        PeerType.HELD_KEYS: deletions.HeldKeys,
        PeerType.ERROR: PeerError,
        PeerType.LEASE_RUNS: pages.LeaseRuns,
        PeerType.RUNS_LEASED: pages.RunsLeased,
        PeerType.SIMULATE: curve.Simulate,
        PeerType.SIMULATED: curve.Simulated,
        PeerType.DESCRIBE_POOL: pages.DescribePool,
        PeerType.POOL_DESCRIBED: pages.PoolDescribed,
        PeerType.RELEASE_PAGES: pages.ReleasePages,
        PeerType.PAGES_RELEASED: pages.PagesReleased,
        PeerType.RECHECK: Recheck,
        PeerType.RECHECKED: Rechecked,
        PeerType.ATTACH: checkpoints.Attach,
        PeerType.ATTACHED: checkpoints.Attached,
        PeerType.KEEP: pool.Keep,
        PeerType.KEPT: pool.Kept,
        PeerType.ASK_PRICE: pool.AskPrice,
        PeerType.PRICE: pool.Price,
        PeerType.OFFER: pool.Offer,
        PeerType.OFFERED: pool.Offered,
        PeerType.COLLECT: pool.Collect,
        PeerType.COLLECTED: pool.Collected,
        PeerType.CLAIM: pool.Claim,
        PeerType.CLAIMED: pool.Claimed,
        PeerType.WITHDRAW: pool.Withdraw,
        PeerType.WITHDRAWN: pool.Withdrawn,
        PeerType.EVICT: eviction.Evict,
        PeerType.EVICT_PROGRESS: eviction.EvictProgress,
        PeerType.GRANT: retention.Grant,
        PeerType.GRANTED: retention.Granted,
        PeerType.REVOKE: retention.Revoke,
        PeerType.REVOKED: retention.Revoked,
        PeerType.PLACE_LEASE: retention.PlaceLease,
        PeerType.RETAINED: retention.Retained,
        PeerType.END_LEASE: retention.EndLease,
        PeerType.RETENTION_ENDED: retention.RetentionEnded,
        PeerType.PREFETCH_BLOCKS: prefetch.PrefetchBlocks,
        PeerType.BLOCKS_PREFETCHED: prefetch.BlocksPrefetched,
        PeerType.PROTECT: protect.Protect,
        PeerType.PROTECTED: protect.Protected,
        PeerType.HAND_OVER: hand_over.HandOver,
        PeerType.HANDED_OVER: hand_over.HandedOver,
    }
)

_cards: Final = msgspec.msgpack.Decoder(NodeMetadata, strict=True)


def unpack_node_metadata(data: bytes) -> NodeMetadata:
    """Decode node metadata written by :func:`p2pkv.wire.codec.pack`. Raise RemoteProtocolError if it is malformed."""
    return unpack(data, _cards, "card")


GOT_RECORD: Final = struct.Struct("<B3xIQ16s")
"""Binary layout of the 32-byte record that describes each KV block in a peer's GOT response.

The fields are the status (u8), 3 zero bytes, the payload length (u32), the arena slot's reuse counter (u64) and a
16-byte xxh3_128 checksum. The parser in p2pkv/native/transfer.cpp must match this layout.
"""


OBSERVER: Final = "observer"
"""Feature flag that a router advertises in its node metadata. It marks a cluster member that has no engines or blocks.
"""
