"""Retains a prompt that an HTTP request names by its tokens or hashes, and lists this node's leases."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final

from p2pkv.agent.data_plane import DataPlane
from p2pkv.agent.ops.types import HeldLease, HeldLeases, RetainedBlocks, RetainResponse
from p2pkv.errors import InvalidArgument
from p2pkv.query.kv_groups import PromptKeys, namespace_of
from p2pkv.query.retained_blocks import blocks_to_retain
from p2pkv.types import DEFAULT_TENANT

LISTED_MAX: Final = 1_000


async def retain_prompt(plane: DataPlane, prompts: Sequence[PromptKeys], lease_id: str, ttl_ms: int) -> RetainResponse:
    """Retain a prompt in the caches that have it, or in all of them if it has not been computed yet.

    Raises:
        InvalidArgument: the prompt has no full block, or its hashes are truncated.
        Busy: no node has room. The lease is unchanged.
    """
    parts = [part async for part in blocks_to_retain(prompts, plane.index, plane.tiers.holders.fetchable)]
    if not parts:
        raise InvalidArgument("the prompt is shorter than one block, so nothing can be retained")
    placed = await plane.retention.retain_parts(parts, lease_id, ttl_ms)
    rows = [
        RetainedBlocks(
            f"{namespace_of(layout):016x}", f"{at.node:016x}", len(keys), at.blocks, len(keys) * layout.block_bytes
        )
        for (layout, keys), at in zip(parts, placed, strict=True)
    ]
    return RetainResponse(lease_id, min(each.ttl_ms for each in placed) / 1000, rows)


def held_leases(plane: DataPlane) -> HeldLeases:
    """Return this node's retention usage, and its largest leases."""
    now, guard = time.monotonic(), plane.retention.guard
    entries = sorted(plane.retention.table, key=lambda entry: -len(entry.hashes) * entry.layout.block_bytes)
    leases = [
        HeldLease(
            lease_id=entry.lease_id,
            tenant=entry.layout.tenant or DEFAULT_TENANT,
            model=entry.layout.model,
            blocks=len(entry.hashes),
            protected=sum(guard.protected(entry.namespace, entry.hashes)),
            bytes=len(entry.hashes) * entry.layout.block_bytes,
            ttl_s=round(max(0.0, entry.expires_at - now), 1),
        )
        for entry in entries[:LISTED_MAX]
    ]
    return HeldLeases(guard.used_bytes(), guard.capacity_bytes, leases, len(entries) - len(leases))
