"""Counts the bytes that a session stores, and attributes what exceeds its needs to causes."""

from __future__ import annotations

import contextlib
import urllib.request
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple
from unittest.mock import patch

from p2pkv.launch import metrics
from p2pkv.query.kv_groups import needed_range
from p2pkv.store.base import slot_bytes_for
from p2pkv.types import Layout
from tests.cluster.agents import eventually
from tests.models.needed_bytes import needed_bytes
from tests.models.replica import Replica
from tests.models.stored_ratio import COPIES, SESSION_TOKENS

LIVE_BYTES: Final = 'p2pkv_arena_used_bytes{use="live"}'
DEADLINE_S: Final = 60.0


class Block(NamedTuple):
    """A published block: its KV cache group, and the position after its last token."""

    group: int
    end: int


@contextlib.contextmanager
def published_blocks(replica: Replica, pool: Any, *, passes_on: bool) -> Iterator[set[Block]]:
    """Collect the blocks that the connector publishes for one prompt. The agents see them only with ``passes_on``."""
    pages = replica.scheduler.kv_cache_manager.block_pool.blocks
    fill = pool.fill
    found: set[Block] = set()

    def record(blocks: Iterable[tuple[int, int, bytes]]) -> None:
        blocks = list(blocks)
        found.update(Block(group, pages[page].block_hash_num_tokens) for page, group, _ in blocks)
        if passes_on:
            fill(blocks)

    with patch.object(pool, "fill", record):
        yield found


def check_arena(http_port: int, layouts: Iterable[Layout], blocks: Iterable[Block]) -> None:
    """Wait until a real agent's arena holds exactly the bytes of these blocks in all shards."""
    counts = Counter(block.group for block in blocks)
    counted_bytes = sum(counts[layout.group] * layout.block_bytes for layout in layouts)

    def live_bytes() -> int:
        with urllib.request.urlopen(f"http://127.0.0.1:{http_port}/metrics") as response:
            return int(metrics.parse(response.read().decode(), LIVE_BYTES)[LIVE_BYTES])

    eventually(lambda: live_bytes() >= counted_bytes, DEADLINE_S, why=f"the arena holds {counted_bytes} bytes")
    assert live_bytes() == counted_bytes, f"the arena holds {live_bytes()} bytes, not {counted_bytes}"


def session_excess(replica: Replica, pool: Any, **request_options: Any) -> dict[str, float]:
    """Prefill a session without writing or saving its KV. Return what each cause adds, as a share of its needs.

    The session needs the prefix that its next turn would hit, and one checkpoint at that prefix's end.
    """
    executor = replica.model_executor
    config = executor.vllm_config
    prompt = [token % 30_011 for token in range(min(SESSION_TOKENS, config.model_config.max_model_len - 100))]
    with published_blocks(replica, pool, passes_on=False) as blocks, executor.without_kv():
        replica.prefill(prompt, **request_options)
    hit_tokens = replica.cached_tokens([*prompt, *range(99)])
    assert len(prompt) - hit_tokens <= 2 * max(layout.block_tokens for layout in pool.layouts)

    needed = needed_bytes(config)
    needed_total = needed.token * hit_tokens + needed.checkpoint
    excess: Counter[str] = Counter()
    used_token_bytes = used_checkpoint_bytes = 0.0
    for group in sorted({block.group for block in blocks}):
        layouts = [layout for layout in pool.layouts if layout.group == group]
        ends = [block.end for block in blocks if block.group == group]
        distinct_bytes = executor.distinct_page_bytes(group)
        used = _used_blocks(layouts[0], ends, hit_tokens)
        block_bytes = sum(layout.block_bytes for layout in layouts)
        assert block_bytes >= distinct_bytes, "the connector stores less than the ranks hold"
        excess[COPIES] += len(ends) * (block_bytes - distinct_bytes)
        excess["arena slots"] += len(ends) * (sum(slot_bytes_for(each.block_bytes) for each in layouts) - block_bytes)
        if layouts[0].window_tokens:
            used_checkpoint_bytes += used * distinct_bytes
            excess["further checkpoints"] += (len(ends) - used) * distinct_bytes
        else:
            used_token_bytes += used * distinct_bytes
            excess["partial block"] += (len(ends) - used) * distinct_bytes

    token_excess = used_token_bytes - needed.token * hit_tokens
    assert token_excess > -1, f"a token needs {needed.token} bytes, but pages have {used_token_bytes / hit_tokens}"
    assert used_checkpoint_bytes >= needed.checkpoint, (used_checkpoint_bytes, needed.checkpoint)
    excess["vLLM's page format"] = token_excess + used_checkpoint_bytes - needed.checkpoint
    return {cause: size / needed_total for cause, size in excess.items() if size}


def _used_blocks(layout: Layout, ends: list[int], hit_tokens: int) -> float:
    """Return how many of a group's blocks a hit uses. A partly used attention block counts as a fraction."""
    if not layout.window_tokens:
        return hit_tokens / layout.block_tokens
    used = len(needed_range(layout, hit_tokens))
    assert used <= len(ends)
    return used
