"""Declines a load if blocks that another shard stores are faster to recompute than to fetch. Runs in the workers.

The scheduler's lookup cannot decide this. Only the agent that would fetch the blocks has measured that link, and knows
its own spare copies. Each worker asks that agent before it loads, so a fast link adds no step to a hit.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from p2pkv.connectors.link.prefill_rate import US_MAX
from p2pkv.connectors.vllm.paged.metadata import Blocks, Load
from p2pkv.types import Layout, Status
from p2pkv.wire.engine import Matched, MatchKeys
from p2pkv.wire.limits import KEYS_MAX

Match = Callable[[Layout, MatchKeys], Matched | None]


def declined_from(load: Load, fetched: Sequence[Blocks], match: Match) -> int | None:
    """Return the token position from which a load should be recomputed, or None if all of it should be loaded.

    ``fetched`` has the load's blocks that other shards store. ``match`` sends a lookup to the worker's agent.
    """
    if not load.has_timed_out and math.isinf(load.recompute_s):
        return None
    positions = []
    for blocks in fetched:
        if not blocks.layout.window_tokens and (index := _first_declined(load, blocks, match)) is not None:
            block_tokens = blocks.layout.block_tokens
            positions.append((load.start // block_tokens + index) * block_tokens)
    if positions:
        return min(positions)  # a shorter prefix needs other windows, so these do not matter
    windows = (blocks for blocks in fetched if blocks.layout.window_tokens)
    lacks_window = any(_first_declined(load, blocks, match) is not None for blocks in windows)
    return load.start if lacks_window else None


def _first_declined(load: Load, blocks: Blocks, match: Match) -> int | None:
    """Return the index of the first block that the agent should not fetch, if any."""
    layout, keys = blocks.layout, blocks.keys
    for first in range(0, len(keys), KEYS_MAX):
        block_us = 0 if load.has_timed_out else math.ceil(min(US_MAX, load.recompute_s / len(keys) * 1e6))
        query = MatchKeys(layout.namespace, keys[first : first + KEYS_MAX], False, block_us, for_peer=True)
        found = match(layout, query)
        if found is None:
            return None  # the load reports the agent's failure
        if load.has_timed_out and found.local < len(query.keys):
            return first + found.local
        if Status.RECOMPUTE in found.statuses:
            return first + found.anywhere
    return None
