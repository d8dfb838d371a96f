"""Messages that the connector's scheduler side and worker side exchange. vLLM delivers them with every step."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import chain, compress
from typing import NamedTuple

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorMetadata, KVConnectorWorkerMetadata

from p2pkv.connectors.link.checks import CheckFailed
from p2pkv.connectors.vllm.paged.use_order import PageUse
from p2pkv.types import Layout
from p2pkv.wire.engine import MatchKeys
from p2pkv.wire.trace import TraceContext


class Blocks(NamedTuple):
    """The blocks to load for one KV cache group of one shard, and their destination pages."""

    layout: Layout
    keys: list[bytes]
    pages: list[int]

    def where(self, selected: Sequence[bool]) -> Blocks:
        """Return a copy that contains only the blocks for which ``selected`` is true."""
        return Blocks(self.layout, list(compress(self.keys, selected)), list(compress(self.pages, selected)))


class Load(NamedTuple):
    """The KV blocks that the workers must load before one request can be scheduled."""

    request_id: str
    groups: list[Blocks]
    timeout_s: float
    """Timeout for the KV load in seconds, measured from when a worker receives the load request."""
    busy_pages: frozenset[int] | None = None
    """Destination GPU pages of a KV load that an earlier scheduler step may still be using. These pages are written
    last, after the earlier step has finished. None means that any destination page may be in use.
    """
    priority: int = 0
    """The request's priority. Lower is more urgent."""
    rejected: bool = False
    """Whether the workers must report a failure instead of loading. vLLM accepts failures only from them."""
    trace: TraceContext | None = None
    start: int = 0
    """The position of the first token to load."""
    recompute_s: float = math.inf
    """The time that the load may take before recomputing is cheaper, or infinity if that is unknown or ignored."""
    has_timed_out: bool = False
    """Whether an earlier load of the request has timed out, so that no worker may fetch from another shard again."""

    @property
    def pages(self) -> list[int]:
        """The destination GPU pages of the load, across all KV cache groups."""
        return list(chain.from_iterable(group.pages for group in self.groups))


class PoolUpdate(NamedTuple):
    """The changes of vLLM's block pool since the previous update, for the shards that the scheduler cannot reach."""

    number: int
    reset_layouts: Sequence[Layout] | None
    """If set, all pages were emptied before the other changes, and these are the current layouts of all shards."""
    emptied: list[int]
    filled: list[tuple[int, int, int, bytes]]
    """(page ID, generation, KV cache group, block hash) of each page that is newly shared."""
    starts_reporting: bool
    """Whether a shard whose agent is short of memory may begin to save late. ``expiring`` then has the whole lead."""
    expiring: list[int]
    """The pages that have joined the lead, after the changes above."""
    renewed: list[int]
    """The pages that requests have hit in the lead."""
    stop_order: list[int] | None
    """Set once, when the engine begins to stop: all cached pages, the least recently used first."""
    uses: list[PageUse]
    """The last use of each cached page that has been written, hit or freed since the previous update."""


class ShardSaves(NamedTuple):
    """The state of the late saves of a shard that a worker publishes."""

    applied_update: int = 0
    """The number of the latest :class:`PoolUpdate` that this state reflects."""
    saved_update: int = 0
    """The agent has confirmed the expiring pages of all updates up to this number."""
    should_start_reporting: bool = False
    is_reporting: bool = False
    keeps_up: bool = True
    """False if the shard saves late, and its agent is absent or has recently not answered in time."""


@dataclass
class Step(KVConnectorMetadata):  # type: ignore[misc]
    """The connector metadata that the scheduler sends to the workers for one step."""

    number: int
    loads: list[Load]
    tracked: bool
    """Whether the workers must notify the scheduler when the GPU has finished executing this step."""
    timed: bool = False
    """Whether workers report the step's GPU execution time. Ignored unless ``tracked`` is true."""
    fills_pages: bool = False
    """Whether pages are waiting to be shared. This implies that the engine is awake."""
    pool_update: PoolUpdate | None = None
    lookups: list[tuple[int, MatchKeys]] = field(default_factory=list)
    """The scheduler's lookups of other shards' blocks, each with the rank of its layout."""
    awaits_load: bool = False
    """Whether the engine has nothing to do until a load ends."""
    report_optional: bool = False
    """Whether a worker that tracks no step and has no fault to report may omit its report."""
    has_saved_late: bool = False
    """Whether the pages may hold blocks that have no other copy."""


@dataclass
class WorkerReport(KVConnectorWorkerMetadata):  # type: ignore[misc]
    """A worker's progress report to the scheduler, covering the time since its previous report.

    vLLM merges the reports of different workers, and successive reports of one worker.
    """

    done_by_rank: dict[int, int]
    """Maps each rank to the number of the latest step that its GPU is known to have finished. When vLLM polls workers
    during a step, some ranks may be missing.
    """
    step_s: dict[int, float]
    """GPU execution time in seconds, keyed by step number, for the measured steps that finished since the previous
    report.
    """
    unsafe: list[int]
    """GPU pages that a timed-out NIXL read may still write to. A page appears once for each affected worker."""
    safe: list[int]
    """GPU pages that were previously reported as unsafe and can now be reused, because their timed-out NIXL read has
    ended.
    """
    slow_copies: Counter[str]
    """Number of copies since the previous report that fell back to a slower method, keyed by reason."""
    node_by_rank: dict[int, int]
    """Maps each rank to the node ID of its agent, or to 0 if it has no responsive agent."""
    saves_by_shard: dict[int, ShardSaves]
    unneeded: dict[int, int]
    """The generation of each page that the agents of other shards want reused first."""
    failure: CheckFailed | None = None
    """Set if a worker has found that the engine must stop sharing."""
    declined: list[tuple[str, int]] = field(default_factory=list)
    """The request ID of each load that a worker has declined, and the token position from which to recompute."""

    @property
    def done(self) -> int:
        """The number of the latest step that every rank in this report is known to have finished."""
        return min(self.done_by_rank.values())

    def aggregate(self, other: WorkerReport) -> WorkerReport:
        """Merge this report with another worker's report, or with a later report from the same worker."""
        return WorkerReport(
            self.done_by_rank | other.done_by_rank,
            self.step_s | other.step_s,
            self.unsafe + other.unsafe,
            self.safe + other.safe,
            self.slow_copies + other.slow_copies,
            self.node_by_rank | other.node_by_rank,
            self.saves_by_shard | other.saves_by_shard,
            self.unneeded | other.unneeded,
            self.failure or other.failure,
            self.declined + other.declined,
        )
