"""Computes the arena, the disk tier and the break-even link speed of a fleet."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from p2pkv.errors import InvalidArgument
from p2pkv.gpu_costs import HOST_SHARE
from p2pkv.plan.fleet import Engine, Fleet, Load, Node
from p2pkv.plan.kv_sizes import KvSizes
from p2pkv.plan.quantities import GIB, format_size

HEADROOM: Final = 1.25
"""For copies and uneven load."""
ADDED_GPU_SHARE: Final = 0.9
"""The share of the GPUs' caches that late saves add to the arenas."""
SESSIONS_PER_ARENA_MIN: Final = 10
"""Prompts move between nodes whole, so larger ones lower the hit rate."""
LARGE_TIER_FACTOR: Final = 2
"""The agent writes blocks to a disk as they arrive only if it holds this many arenas."""
DISK_SHARE_MAX: Final = 0.9
"""Leaves room for the file system."""
AGENT_BYTES: Final = 2 * GIB
INDEX_BYTES: Final = 4 * GIB
BOOKKEEPING_SHARE: Final = 2 / 256
"""Page tables and block metadata, as in the chart's memory limit."""
REFERENCE_TOKENS_PER_S: Final = 10_000
"""Without a measured prefill rate, the break-even speed is stated for this one."""


@dataclass(frozen=True, kw_only=True)
class Plan:
    """The result, whose fields are those of ``--json``. Arena, disk and host memory are those of one node.

    ``disk_wanted_bytes`` is a tier that holds every session, and ``disk_size_wanted_bytes`` each disk's size for that.
    """

    bytes_per_token: int
    bytes_per_checkpoint: int
    bytes_per_session: int
    engines: int
    sessions: int
    sessions_without_p2pkv: int | None
    sessions_in_memory: int
    sessions_with_p2pkv: int
    prefill_tokens_per_s: int
    break_even_bytes_per_s: int
    node_break_even_bytes_per_s: int
    arena_bytes: int
    arena_wanted_bytes: int
    overhead_bytes: int
    host_memory_bytes: int
    disk_bytes: int
    disk_wanted_bytes: int
    disk_size_wanted_bytes: int


def make_plan(sizes: KvSizes, fleet: Fleet, load: Load, engine_cache_bytes: int) -> Plan:
    """Size a fleet. ``engine_cache_bytes`` is the KV cache on all GPUs of one engine, or 0 if that is unknown."""
    session = sizes.session(load.tokens)
    session_bytes = session.stored
    sessions_per_engine = engine_cache_bytes / session.on_gpus
    sessions_on_gpus = math.floor(sessions_per_engine) * fleet.engines

    # These amounts are those of one node, in the arena's format.
    bytes_per_cached_session = session_bytes * HEADROOM / fleet.nodes
    demand = load.sessions * bytes_per_cached_session
    gpu_caches = sessions_per_engine * fleet.engines * session_bytes / fleet.nodes
    saves_late = fleet.engine is Engine.VLLM
    added = gpu_caches * ADDED_GPU_SHARE if saves_late else 0
    # The arena takes over the GPUs' caches when engines stop, but never needs room for more than all sessions.
    room_for_gpu_caches = min(demand, gpu_caches if saves_late else 2 * gpu_caches)
    room_for_prompts = SESSIONS_PER_ARENA_MIN * session.on_hosts / fleet.nodes_per_engine

    arena_wanted = _round_up(max(demand - added, room_for_gpu_caches, room_for_prompts))
    arena = min(arena_wanted, _largest_arena(fleet.node))
    sessions_in_memory = max(sessions_on_gpus, _whole((arena + added) / bytes_per_cached_session))

    # A disk also has the blocks that are in memory, so the two do not add up.
    wants_disk = bool(fleet.node.disks) or sessions_in_memory < load.sessions
    disk_wanted = _round_up(max(demand, LARGE_TIER_FACTOR * arena)) if wants_disk else 0
    disk = _disk_tier(fleet.node, disk_wanted)

    prefill_rate = load.prefill_tokens_per_s or REFERENCE_TOKENS_PER_S
    engine_speed = session.on_hosts * prefill_rate / load.tokens
    overhead = AGENT_BYTES + _round_up(arena * fleet.node.gpus * HOST_SHARE)
    return Plan(
        bytes_per_token=sizes.token.stored,
        bytes_per_checkpoint=sizes.checkpoint.stored,
        bytes_per_session=session_bytes,
        engines=fleet.engines,
        sessions=load.sessions,
        sessions_without_p2pkv=sessions_on_gpus if engine_cache_bytes else None,
        sessions_in_memory=sessions_in_memory,
        sessions_with_p2pkv=max(sessions_in_memory, _whole(disk / bytes_per_cached_session)),
        prefill_tokens_per_s=prefill_rate,
        break_even_bytes_per_s=round(engine_speed / fleet.nodes_per_engine),
        node_break_even_bytes_per_s=round(engine_speed * fleet.engines / fleet.nodes),
        arena_bytes=arena,
        arena_wanted_bytes=arena_wanted,
        overhead_bytes=overhead,
        host_memory_bytes=arena + round(arena * BOOKKEEPING_SHARE) + overhead + INDEX_BYTES,
        disk_bytes=disk,
        disk_wanted_bytes=disk_wanted,
        disk_size_wanted_bytes=_disk_size(fleet.node, disk_wanted),
    )


def _largest_arena(node: Node) -> int:
    fixed_bytes = AGENT_BYTES + INDEX_BYTES + GIB  # the overhead is rounded up by less than 1 GiB
    cost_per_byte = 1 + BOOKKEEPING_SHARE + node.gpus * HOST_SHARE
    arena = _round_down((node.memory_bytes - fixed_bytes) / cost_per_byte)
    if arena < GIB:
        hint = f"Raise --memory, or lower --reserve. A plan leaves {format_size(fixed_bytes)} to the agent."
        raise InvalidArgument("no memory is left for an arena", left=format_size(node.memory_bytes), hint=hint)
    return arena


def _disk_tier(node: Node, wanted_bytes: int) -> int:
    """Return the size of the tier on all of a node's disks, with the same whole number of GiB on each."""
    if not node.disks:
        return 0
    per_disk = _round_up(wanted_bytes / len(node.disks))
    if node.disk_bytes is not None:
        per_disk = min(per_disk, _round_down(node.disk_bytes * DISK_SHARE_MAX))
    if per_disk == 0:
        raise InvalidArgument("--disk-size is too small for a disk tier", hint="Give the size of one disk, as 3.84TB.")
    return per_disk * len(node.disks)


def _disk_size(node: Node, tier_bytes: int) -> int:
    """Return the size that each disk needs for a tier. A node without disks is to get one."""
    disks = max(1, len(node.disks))
    per_disk = _round_up(tier_bytes / disks)
    return _round_up(per_disk / DISK_SHARE_MAX)


def _round_up(size_bytes: float) -> int:
    return math.ceil(size_bytes / GIB) * GIB


def _round_down(size_bytes: float) -> int:
    return math.floor(size_bytes / GIB) * GIB


def _whole(sessions: float) -> int:
    """Round down, but lose no session to a floating-point error."""
    return math.floor(round(sessions, 6))
