"""Response types of ``/v1/cell``."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta, field

from p2pkv.monitor.miss_summary import MissSummary
from p2pkv.monitor.pool_summary import PoolSummary
from p2pkv.query.types import BlockOutcomes, MemberRow, Node
from p2pkv.wire.curve import CapacityCurve


class FlowRow(msgspec.Struct):
    """The current throughput of KV block transfers from a source node to a reader node."""

    source: Node
    reader: Node
    bytes_per_s: float


class NodeStatsRow(msgspec.Struct):
    """The statistics that a node last reported. ``said_ms`` is the age of the report in milliseconds. The counters are
    totals since the node's agent started, ``uptime_s`` seconds before the report.
    """

    said_ms: float
    uptime_s: float
    version: str
    arena_bytes: int
    live_bytes: int
    hbm_blocks: int
    blocks: int
    engines: int
    got: BlockOutcomes
    disk_bytes: int
    disk_live_bytes: int
    draining: bool
    failing_tiers: Annotated[list[str], Meta(description="ssd, shared")]
    lookup_tokens: Annotated[int, Meta(description="Prompt tokens that engines looked up.")] = 0
    hit_tokens: Annotated[int, Meta(description="Those of lookup_tokens that were loaded.")] = 0
    hit_rate: Annotated[float | None, Meta(description="As in misses.prompts, for this node's engines.")] = None
    hit_rate_complete: Annotated[bool, Meta(description="If false, hit_rate omits some or all clients.")] = False


class PeerEstimateRow(msgspec.Struct):
    """A peer's estimated transfer performance, measured from this node's pulls. ``failing`` is the fraction of blocks
    that were not delivered or were corrupt. ``answers`` is false while the peer's circuit breaker is open.
    """

    bytes_per_s: float
    first_byte_ms: float
    failing: float
    answers: bool


class NodeRow(MemberRow, kw_only=True):
    """One node of the cell, as shown on the dashboard.

    ``vitals`` holds the node's statistics, and is null until the node has reported any. ``pace`` holds the node's
    estimated transfer performance, and is null until the agent serving this response has fetched KV blocks from the
    node. ``pulls_bytes_per_s`` is the node's total inbound throughput, and ``gives_bytes_per_s`` is its total outbound
    throughput.
    """

    me: bool = field(name="self")
    router: Annotated[bool, Meta(description="Whether the node is a router, which stores no blocks.")] = False
    rack: str
    pulls_bytes_per_s: float
    gives_bytes_per_s: float
    pace: PeerEstimateRow | None
    vitals: NodeStatsRow | None


class HistoryRow(msgspec.Struct):
    """This node's hit and miss counters as of ``ago_s`` seconds ago."""

    ago_s: float
    got: BlockOutcomes


class PrefixRow(msgspec.Struct):
    """A prompt prefix that this node's engines look up often. ``asked`` is the exponentially decayed lookup count.
    ``holders`` is the number of nodes that have the prefix's last KV block.
    """

    model: str
    namespace: Node
    hash: Annotated[str, Meta(description="Hash of the prefix's last block.")]
    blocks: int
    tokens: int
    asked: float
    holders: int


class CellResponse(msgspec.Struct):
    """Response of ``GET /v1/cell``: the state of the cell as seen from one node. ``flows`` lists the 100 node-to-node
    transfers with the highest throughput. ``flowing_bytes_per_s`` is the total throughput of all transfers.
    """

    cell: str
    version: str
    ready: bool
    nodes: list[NodeRow]
    flows: list[FlowRow]
    flowing_bytes_per_s: float
    history: list[HistoryRow]
    prefixes: list[PrefixRow]
    models: list[str]
    pool: PoolSummary
    misses: MissSummary
    curve: Annotated[CapacityCurve | None, Meta(description="Null without recent lookups.")]
    curve_advice: list[str]
    prefixes_need_token: Annotated[bool, Meta(description="If true, prefixes is empty for this client.")] = False
