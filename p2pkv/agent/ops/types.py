"""Request and response bodies of the operator routes."""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta, field

from p2pkv.monitor.findings import Finding
from p2pkv.monitor.miss_summary import MissSummary
from p2pkv.monitor.pool_summary import PoolSummary
from p2pkv.query.types import BlockOutcomes, Hashes, Node, NodeName, PromptQuery, Tokens
from p2pkv.wire.curve import CapacityCurve
from p2pkv.wire.limits import NAME_CHARS_MAX
from p2pkv.wire.retention import DEFAULT_TTL_S, LeaseId

WITHIN_S_MAX = 3_600


class DrainRequest(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Request body of ``POST /v1/drain``. Starts draining the node. If ``undo`` is true, cancels the drain so that the
    node accepts new blocks again.
    """

    undo: bool = False
    within_s: Annotated[float, Meta(gt=0, le=WITHIN_S_MAX, description="Timeout of the hand-over, in seconds.")] = 30
    top_bytes: Annotated[
        Annotated[int, Meta(ge=0, le=1 << 60)] | None,
        Meta(description="Maximum bytes to hand over. Default: all that peers accept in time."),
    ] = None


class DrainState(msgspec.Struct, kw_only=True):
    """The progress of a node drain. ``can_go`` is true once the node has finished handing its blocks over to peers and
    the agent can be stopped.
    """

    state: Annotated[str, Meta(description="no, handing over, or done")]
    can_go: bool
    why: str
    took_s: float
    asked: int = 0
    came: int = 0
    came_bytes: int = 0
    elsewhere: int = 0
    refused: int = 0
    left_behind: Annotated[
        dict[str, int], Meta(description="Once done: blocks that exist only on this node, by tier (hbm, dram, ssd).")
    ] = {}
    leases_left: Annotated[int, Meta(description="Once done: retention leases that no peer has taken over.")] = 0
    advice: Annotated[list[str], Meta(description="Once done: why blocks were left behind, and what to do.")] = []


class EvictRequest(PromptQuery, kw_only=True, forbid_unknown_fields=True):
    """Request body of ``POST /v1/evict``. Set exactly one of ``namespace``, ``model`` and ``everything``, or only
    ``tenant_id``. With ``model``, ``token_ids`` or ``hashes`` restrict the eviction to one prompt.
    """

    model: Annotated[str, Meta(max_length=512, description="Model name, as in the engines' layouts.")] = ""
    token_ids: Tokens | None = None
    hashes: Hashes | None = None
    namespace: Node | None = None
    everything: bool = False
    dry_run: Annotated[bool, Meta(description="Count the blocks without evicting them.")] = False
    cell: Annotated[bool, Meta(description="Evict on all nodes of the cell, not only on this one.")] = False
    background: Annotated[bool, Meta(description="With cell: respond at once. GET /v1/evict has the result.")] = False


class EvictedNamespace(msgspec.Struct):
    """The blocks of one namespace that were evicted, or would be in a dry run."""

    namespace: Node
    model: str
    blocks: int
    bytes: int
    tenant: Annotated[str | None, Meta(description="The cache's tenant, or null if it is unknown.")] = None


class UnconfirmedNode(msgspec.Struct):
    """A node that may still have blocks after a cell-wide eviction."""

    node: Node
    name: str
    address: str
    reason: str
    catches_up: Annotated[bool, Meta(description="Whether it applies the eviction when it is back.")] = False


class Evicted(msgspec.Struct, kw_only=True):
    """The blocks that were evicted, or would be in a dry run. A block counts once for each node that evicted it."""

    blocks: int
    size: int = field(name="bytes")
    dry_run: bool
    namespaces: list[EvictedNamespace]
    state: Literal["running", "complete", "incomplete"] = "complete"
    job: Annotated[str, Meta(description="The ID of a cell-wide eviction.")] = ""
    confirmed: Annotated[int, Meta(description="The number of nodes that have finished without an error.")] = 0
    unconfirmed: list[UnconfirmedNode] = []
    remains: Annotated[list[str], Meta(description="What the eviction has not removed.")] = []
    spared: Annotated[list[str], Meta(description="Unused caches whose selected blocks were not evicted.")] = []
    in_engines: Annotated[bool, Meta(description="Whether engines removed blocks from their own caches.")] = False


class RetainRequest(PromptQuery, kw_only=True, forbid_unknown_fields=True):
    """Request body of ``POST /v1/retain``. Exactly one of ``token_ids`` and ``hashes`` must be set."""

    token_ids: Tokens | None = None
    hashes: Hashes | None = None
    lease_id: Annotated[LeaseId | None, Meta(description="The lease to create or renew. Default: a random ID.")] = None
    ttl_s: Annotated[float, Meta(gt=0, le=1e12, description="Capped at retention.ttl_max_s.")] = DEFAULT_TTL_S


class RetainedBlocks(msgspec.Struct):
    """The part of a prompt that one node keeps. The blocks that are not ``protected`` yet are awaited for a minute."""

    namespace: Node
    node: Node
    blocks: int
    protected: int
    bytes: int


class RetainResponse(msgspec.Struct):
    """Response of ``POST /v1/retain``, with the duration that was granted."""

    lease_id: str
    ttl_s: float
    parts: list[RetainedBlocks]


class ReleaseRequest(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Request body of ``POST /v1/release``."""

    lease_id: LeaseId
    tenant_id: Annotated[str, Meta(max_length=NAME_CHARS_MAX)] | None = None


class ReleaseResponse(msgspec.Struct):
    """The number of blocks that were released, and of the nodes that did not respond and keep their part."""

    blocks: int
    unreachable: int


class HeldLease(msgspec.Struct, kw_only=True):
    """The blocks that one request has added to a lease on this node, and their remaining time."""

    lease_id: str
    tenant: str
    model: str
    blocks: int
    protected: Annotated[int, Meta(description="Blocks that exist on this node and are exempt from eviction.")]
    bytes: int
    ttl_s: float


class HeldLeases(msgspec.Struct):
    """Response of ``GET /v1/retention``: this node's leases, largest first. ``left_out`` counts those not listed."""

    used_bytes: int
    capacity_bytes: int
    leases: list[HeldLease]
    left_out: int


class RecordRequest(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Request body of ``POST /v1/record``. Starts recording engines' prefix lookups, or fetches the lookups recorded
    since the previous call.
    """

    recording: Annotated[str, Meta(max_length=64, description="ID from the first response; empty starts one.")] = ""
    stop: Annotated[bool, Meta(description="End the recording once all its requests have been fetched.")] = False


class RecordedRequest(msgspec.Struct):
    """One recorded lookup: its time in milliseconds since the recording began, and its block hashes (base64)."""

    ms: int
    namespace: Node
    keys: list[bytes]


class Recorded(msgspec.Struct):
    """A batch of recorded prefix lookups. ``more`` is true if further lookups are ready to be fetched. ``left_out`` is
    the number of lookups that were dropped because the buffer was full.
    """

    recording: str
    requests: list[RecordedRequest]
    more: bool
    left_out: int


class SupportResponse(msgspec.Struct):
    """Response of ``GET /v1/support``: the agent's settings and recent log lines. The settings include the paths of
    secret files, but not their contents.
    """

    settings: dict[str, Any]
    log: list[str]


class TierUse(msgspec.Struct):
    """The capacity and usage of one storage tier."""

    tier: str
    size: int = field(name="bytes")
    used_bytes: int
    pinned_bytes: int
    blocks: int


class DiskStatus(msgspec.Struct, kw_only=True):
    """The state and the wear of one directory of ``disk.path``."""

    path: str
    state: Annotated[str, Meta(description="ok, avoided (for writes), withdrawn or absent (since startup)")]
    written_bytes: Annotated[int, Meta(description="Since the agent started.")] = 0
    written_bytes_per_day: Annotated[int, Meta(description="The mean over uptime_s; extrapolated below a day.")] = 0
    file_system_bytes: int = 0


class KeptStatus(msgspec.Struct, kw_only=True):
    """What the last restart did with the memory tier, and whether the next one keeps it."""

    kept: Annotated[bool, Meta(description="True while a keeper has the memory.")]
    adopted_blocks: int
    cold_start: Annotated[str, Meta(description="Why the agent started with empty memory; empty if it adopted it.")]
    unverified_blocks: int
    fenced_slots: int


class StatusResponse(msgspec.Struct, kw_only=True):
    """Response of ``GET /v1/status``: this node's state and problems."""

    node: Node
    name: NodeName = ""
    epoch: int
    version: str
    cell: str
    state: Annotated[str, Meta(description="starting, ready or draining")]
    uptime_s: float
    address: str
    socket: str
    transports: list[str]
    engines: Annotated[list[str], Meta(description="One name per connection of an engine or a tool.")]
    engine_names: Annotated[list[str], Meta(description="One name per engine.")] = []
    tiers: list[TierUse]
    got: BlockOutcomes
    peers: dict[str, int]
    findings: list[Finding]
    shared_storage: Annotated[bool, Meta(description="True if configured. Only its leader lists it in tiers.")] = False
    lookup_tokens: Annotated[int, Meta(description="Prompt tokens that engines looked up.")] = 0
    hit_tokens: Annotated[int, Meta(description="Those of lookup_tokens that were loaded.")] = 0
    pool: PoolSummary | None = None
    memory: Annotated[KeptStatus | None, Meta(description="Null without store.keeper.")] = None
    misses: MissSummary | None = None
    curve: Annotated[CapacityCurve | None, Meta(description="Null without recent lookups.")] = None
    curve_advice: list[str] = []
    disks: list[DiskStatus] = []
    memory_short: Annotated[bool, Meta(description="True while GPU pages are saved late, to add to the arena.")] = False


class ExaminedRow(msgspec.Struct, kw_only=True):
    """The result of a diagnostic query to one node. ``why`` is the error message if the node did not respond.
    ``clock_ms`` is how far the queried node's clock is ahead of the local clock, in milliseconds. ``mtu`` is the path
    MTU to the queried node in bytes, or 0 if unknown.
    """

    node: Node
    name: NodeName = ""
    address: str
    version: str = ""
    state: str = ""
    rtt_ms: float | None = None
    clock_ms: float | None = None
    mtu: int = 0
    router: bool = False
    why: str = ""


class DoctorResponse(msgspec.Struct):
    """Response of ``GET /v1/doctor``: the nodes that this agent knows of, and the problems found on them."""

    node: Node
    nodes: list[ExaminedRow]
    findings: list[Finding]
    name: NodeName = ""
