"""A real agent tells an evicted checkpoint from a branch, and only the former makes its memory short."""

from __future__ import annotations

import asyncio
import os
import time

import pytest

from p2pkv.client import AgentClient
from p2pkv.query.kv_groups import PAGED_ENGINE
from p2pkv.wire.engine import Matched, MatchKeys, Ok, ReportPrefill
from tests.unit.agent.nodes import ARENA_BLOCKS, BLOCK, BLUE, PATIENCE_S, Start

ATTENTION = BLUE.replace(model="hybrid", engine=PAGED_ENGINE)
BLOCKS = 40
TOKENS = BLOCKS * ATTENTION.block_tokens


@pytest.mark.parametrize("window_blocks", [0, 3], ids=["state", "window"])
@pytest.mark.parametrize(("had_checkpoint", "cause"), [(True, "evicted"), (False, "no_checkpoint")])
async def test_only_an_evicted_checkpoint_makes_memory_short(
    start: Start, window_blocks: int, had_checkpoint: bool, cause: str
) -> None:
    node = await start()
    layout = ATTENTION.replace(group=1, window_tokens=max(1, window_blocks * ATTENTION.block_tokens))
    keys = [os.urandom(16) for _ in range(BLOCKS)]
    checkpoint = keys[-max(1, window_blocks) :]

    def run() -> None:
        with AgentClient(str(node.config.socket_path)) as client:
            attention = client.open(ATTENTION)
            windowed = client.open(layout)
            if had_checkpoint:
                assert all(windowed.put(checkpoint, [bytes(BLOCK)] * len(checkpoint), deadline_ms=PATIENCE_S * 1000))
            for _ in range(2 * ARENA_BLOCKS // 64):
                others = [os.urandom(16) for _ in range(64)]
                assert all(attention.put(others, [bytes(BLOCK)] * 64, deadline_ms=PATIENCE_S * 1000))
            assert all(attention.put(keys, [bytes(BLOCK)] * BLOCKS, deadline_ms=PATIENCE_S * 1000))
            deadline = time.monotonic() + PATIENCE_S
            connection = client.connection(deadline)
            connection.request(MatchKeys(ATTENTION.namespace, keys, False, reported=True), Matched, deadline=deadline)
            connection.request(ReportPrefill(0, {"no_checkpoint": TOKENS}, []), Ok, deadline=deadline)

    await asyncio.to_thread(run)
    computed = node.plane.misses.totals().computed
    assert {name: tokens for name, tokens in computed.items() if tokens} == {cause: TOKENS}
    node.plane.placement.shortage.update()
    assert node.plane.placement.shortage.is_short == had_checkpoint
