"""Says when p2pkv would gain little, and what else a plan's reader must know."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from p2pkv.plan.fleet import Engine, Fleet, Load
from p2pkv.plan.quantities import format_size, format_speed
from p2pkv.plan.sizing import LARGE_TIER_FACTOR, Plan

WORTHWHILE_RATIO: Final = 1.25
"""A smaller rise in cached sessions is within the plan's own headroom."""
TCP_BYTES_PER_S_MAX: Final = 100e9 / 8


def reasons_for_little_gain(plan: Plan, fleet: Fleet, load: Load) -> Iterator[str]:
    """Yield each reason why p2pkv would gain little."""
    without = plan.sessions_without_p2pkv
    if without is not None and without >= load.sessions:
        yield "The GPUs already hold every session. p2pkv helps only after restarts, or if sessions change engines."
    elif without is not None and plan.sessions_with_p2pkv <= without * WORTHWHILE_RATIO:
        yield "The nodes have too little memory to hold many more sessions than their GPUs do."

    link = fleet.node.link_bytes_per_s
    if link is None or load.prefill_tokens_per_s is None or fleet.nodes == 1:
        return
    if link < plan.break_even_bytes_per_s:
        yield f"Recomputing is faster than fetching at {format_speed(link)}, so only hits on the same node help."


def notes(plan: Plan, fleet: Fleet, load: Load) -> Iterator[str]:
    """Yield the plan's shortfalls, the inputs that it lacks, and the steps that it cannot take."""
    yield from _shortfalls(plan, fleet)
    if plan.sessions_without_p2pkv is None:
        yield "The GPUs' caches count as empty. Pass --engine-log or --gpu-cache to count them."
    if load.prefill_tokens_per_s is None:
        yield "The link speed is proportional to the prefill rate. Pass yours with --prefill-rate."
    if fleet.node.disks and fleet.node.disk_bytes is None:
        yield "Check that the disks have this much space, or pass --disk-size."
    if (fleet.node.link_bytes_per_s or 0) > TCP_BYTES_PER_S_MAX:
        yield "Above 100 Gb/s, use RDMA: give Helm presets/rdma.yaml after these values."
    if fleet.engine is Engine.SGLANG:
        yield "The sizes are those of vLLM's formats. SGLang's can differ, especially for checkpoints."
    if fleet.node.is_arm:
        yield "Build the image for arm64 (docs/kubernetes.md#arm-nodes). On Grace, --memory must exclude GPU memory."


def _shortfalls(plan: Plan, fleet: Fleet) -> Iterator[str]:
    if plan.arena_bytes < plan.arena_wanted_bytes:
        yield f"Host memory limits the arena, which would otherwise have {format_size(plan.arena_wanted_bytes)}."
    if plan.sessions_with_p2pkv < plan.sessions:
        disk = format_size(plan.disk_wanted_bytes)
        yield f"Not all sessions fit. Add nodes or memory, or give each node {disk} of disk with --disk."
    elif fleet.node.disks and plan.disk_bytes < LARGE_TIER_FACTOR * plan.arena_bytes:
        yield "The disks hold less than twice the arena, so they add little (docs/placement.md#writes)."
