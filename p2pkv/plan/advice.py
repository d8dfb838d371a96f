"""Says when p2pkv would gain little, and what else a plan's reader must know."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from p2pkv.plan.fleet import Engine, Fleet, Load
from p2pkv.plan.quantities import format_gib, format_size, format_speed
from p2pkv.plan.sizing import LARGE_TIER_FACTOR, Plan

WORTHWHILE_RATIO: Final = 1.25
"""A smaller rise in cached sessions is within the plan's own headroom."""
TCP_BYTES_PER_S_MAX: Final = 100e9 / 8


def reasons_for_little_gain(plan: Plan, fleet: Fleet, load: Load, doubts: Sequence[str]) -> Iterator[str]:
    """Yield each reason why p2pkv would gain little. Under each of the ``doubts``, the GPUs hold less."""
    without = plan.sessions_without_p2pkv
    if without is not None and load.sessions <= without * WORTHWHILE_RATIO:
        subject = f"Unless {' or '.join(doubts)}, the GPUs" if doubts else "The GPUs"
        held = "every session" if without >= load.sessions else "most sessions"
        yield f"{subject} already hold {held}. p2pkv helps mainly after restarts, or if sessions change engines."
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
    yield from _slow_link(plan, fleet, load)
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
    if fleet.engine is Engine.SGLANG and fleet.tp > 1:
        yield "With DP attention, --tp must be SGLang's --tp-size divided by its data-parallel size."
    if fleet.node.is_arm:
        yield "Build the image for arm64 (docs/kubernetes.md#arm-nodes). On Grace, --memory must exclude GPU memory."


def _slow_link(plan: Plan, fleet: Fleet, load: Load) -> Iterator[str]:
    link = fleet.node.link_bytes_per_s
    if link is None or fleet.nodes == 1:
        return
    is_reason_for_little_gain = load.prefill_tokens_per_s is not None and link < plan.break_even_bytes_per_s
    if link < plan.node_break_even_bytes_per_s and not is_reason_for_little_gain:
        yield (
            f"At a prefill of {plan.prefill_tokens_per_s:,} tokens/s, a node's engines need "
            f"{format_speed(plan.node_break_even_bytes_per_s)} to fetch at once. "
            f"At {format_speed(link)}, they recompute some of the hits on other nodes."
        )


def _shortfalls(plan: Plan, fleet: Fleet) -> Iterator[str]:
    if plan.sessions_without_p2pkv == 0:
        yield (
            "One session exceeds an engine's KV cache, so the engine cannot run it, even with p2pkv. "
            "Check --tokens, and the size of the GPUs' caches."
        )
    if plan.arena_bytes < plan.arena_wanted_bytes:
        yield f"Host memory limits the arena, which would otherwise have {format_size(plan.arena_wanted_bytes)}."
    if plan.sessions_with_p2pkv < plan.sessions:
        size = format_gib(plan.disk_size_wanted_bytes)
        disks = f"use disks of {size} each" if fleet.node.disks else f"give each node a disk of {size} with --disk"
        yield f"Not all sessions fit. Add nodes or memory, or {disks}."
    if fleet.node.disks and plan.disk_bytes < LARGE_TIER_FACTOR * plan.arena_bytes:
        yield "The disks hold less than twice the arena, so they add little (docs/placement.md#writes)."
