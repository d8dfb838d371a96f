"""Retains a prompt that an HTTP request names by its tokens or hashes, and lists this node's leases."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from itertools import compress
from typing import Final

from p2pkv.agent.data_plane import DataPlane
from p2pkv.agent.ops.types import HeldLease, HeldLeases, RetainedBlocks, RetainResponse
from p2pkv.errors import InvalidArgument
from p2pkv.index.hashing import KEY_BYTES, index_keys
from p2pkv.query.kv_groups import PromptKeys, first_retained, namespace_of, stored_layout
from p2pkv.types import DEFAULT_TENANT, Layout
from p2pkv.wire.limits import KEYS_MAX

LISTED_MAX: Final = 1_000

_Chains = list[tuple[Layout, list[bytes]]]


async def retain_prompt(plane: DataPlane, prompts: Sequence[PromptKeys], lease_id: str, ttl_ms: int) -> RetainResponse:
    """Retain a prompt in the caches that have it, or in all of them if it has not been computed yet.

    Raises:
        InvalidArgument: the prompt has no full block, or its hashes are truncated.
        Busy: no node has room. The parts of the prompt that were placed before stay retained.
    """
    cached = [prompt for prompt in prompts if any(plane.index.contains_any(prompt.lead[1]))] or prompts
    rows, granted_ms = [], ttl_ms
    for prompt in cached:
        lead, keys = prompt.lead
        tokens = prompt.tokens or len(keys) // KEY_BYTES * lead.block_tokens
        for layout, chain in await asyncio.to_thread(_block_hashes, prompt):
            namespace, hashes = namespace_of(layout), chain[first_retained(prompt.groups, layout, tokens) :]
            if layout.group != lead.group and not layout.window_tokens:  # SGLang stores few pages of some pools
                hashes = list(compress(hashes, plane.tiers.holders.fetchable(namespace, hashes)))
            for first in range(0, len(hashes), KEYS_MAX):
                part = hashes[first : first + KEYS_MAX]
                placed = await plane.retention.retain(layout, part, lease_id, ttl_ms)
                granted_ms = min(granted_ms, placed.ttl_ms)
                size = len(part) * layout.block_bytes
                rows.append(RetainedBlocks(f"{namespace:016x}", f"{placed.node:016x}", len(part), placed.blocks, size))
    if not rows:
        raise InvalidArgument("the prompt is shorter than one block, so nothing can be retained")
    return RetainResponse(lease_id, granted_ms / 1000, rows)


def _block_hashes(prompt: PromptKeys) -> _Chains:
    """Return the hashes under which an engine stores a prompt's blocks, for each of its layouts."""
    assert prompt.hashes is not None
    chains = [(stored_layout(layout), hashes) for layout, hashes in prompt.hashes()]
    for (layout, hashes), (_, keys) in zip(chains, prompt.stored(), strict=True):
        if index_keys(namespace_of(layout), hashes) != keys:
            raise InvalidArgument(
                "cannot retain by truncated block hashes, such as the integers in vLLM's KV events",
                hint="Pass token_ids, or the full hashes in hexadecimal.",
            )
    return chains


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
