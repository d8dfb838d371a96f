"""Adds up the nodes' reports into the distinct bytes and the forwarding traffic of the cell. Performs no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from p2pkv.monitor.cluster_stats import STATS_MAX_AGE_S, StatsSample
from p2pkv.wire.peer import OBSERVER, NodeMetadata

FEATURE: Final = "distinct"
"""The feature flag of a node whose statistics include its part of the cell's distinct bytes."""


class PoolSummary(msgspec.Struct, kw_only=True):
    """The contents of the cell's arenas, and the traffic that the pool causes.

    The totals cover ``nodes``. While ``reporting_nodes`` is smaller, they are extrapolated.
    """

    nodes: Annotated[int, Meta(description="Live agents.")]
    reporting_nodes: Annotated[int, Meta(description="Those of nodes whose recent statistics have arrived.")]
    excluded_nodes: Annotated[int, Meta(description="Always 0. The commands of 1.5.0 fail without it.")] = 0
    stored_bytes: int
    distinct_bytes: Annotated[int, Meta(description="Estimate of stored_bytes with each block counted once.")]
    duplication: Annotated[float, Meta(description="stored_bytes / distinct_bytes; 1 if the arenas are empty.")]
    forwarded_bytes: Annotated[int, Meta(description="Moved before their eviction, since the agents started.")]
    returned_bytes: Annotated[int, Meta(description="New blocks handed to their homes, since the agents started.")]
    moved_bytes_per_s: Annotated[int, Meta(description="Forwarded and returned bytes, over about 30 s.")]


def summarize_pool(live: Iterable[NodeMetadata], samples: Mapping[int, StatsSample], now: float) -> PoolSummary:
    """Return the totals of the live nodes, which include this one, given the latest statistics by node ID."""
    nodes = [card.node for card in live if OBSERVER not in card.features]
    recent = (sample for node in nodes if (sample := samples.get(node)) and now - sample.at < STATS_MAX_AGE_S)
    reports = [sample.vitals.pool for sample in recent if sample.vitals.pool is not None]

    def total(values: Iterable[int]) -> int:
        return sum(values) * len(nodes) // max(1, len(reports))

    stored, distinct = total(each.stored_bytes for each in reports), total(each.distinct_bytes for each in reports)
    return PoolSummary(
        nodes=len(nodes),
        reporting_nodes=len(reports),
        stored_bytes=stored,
        distinct_bytes=distinct,
        duplication=round(stored / distinct, 3) if distinct else 1.0,
        forwarded_bytes=total(each.forwarded_bytes for each in reports),
        returned_bytes=total(each.returned_bytes for each in reports),
        moved_bytes_per_s=total(each.moved_bytes_per_s for each in reports),
    )
