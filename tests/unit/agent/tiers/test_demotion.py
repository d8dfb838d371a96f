"""Which blocks are written to a tier that is small or paused, and how the others are counted."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from p2pkv._native import PageTable
from p2pkv.agent.cache.delete import delete_local
from p2pkv.agent.placement.arena_pressure import ArenaPressure
from p2pkv.agent.placement.late_pages import LatePages
from p2pkv.agent.tiers import demotion as demotion_module
from p2pkv.agent.tiers.demotion import Demotion
from p2pkv.agent.tiers.lower_tiers import LowerTiers
from p2pkv.agent.tiers.tier_order import TierOrder
from p2pkv.index.chain import Chain
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.store.base import BlockRange, BlockState
from p2pkv.store.dram import DramStore
from p2pkv.store.quotas import Quotas
from p2pkv.store.tier import WriteOutcome
from p2pkv.types import Layout
from tests.cluster.agents import until
from tests.unit.agent.cache.parts import tier_placement

SIZE = 1 << 20
MEMORY = 16
LAYOUT = Layout(model="m", revision="r", kv_dtype="bf16", block_tokens=16, block_bytes=SIZE)
KEYS = [bytes([i]) * 16 for i in range(3 * MEMORY)]
SMALL = [
    {"capacity_bytes": 8 * SIZE},
    {"capacity_bytes": 64 * SIZE, "quotas": Quotas(["default=8MiB"], 64 * SIZE, key="disk.quotas")},
]


class Node:
    """Memory for ``MEMORY`` blocks, and a tier that keeps the last eight that were written."""

    paused = full = write_failing = False

    def __init__(self, write: Any = "through", store: DramStore | None = None, **options: Any) -> None:
        self.writes: list[bytes] = []
        self.store = store or DramStore(MEMORY * SIZE)
        self.store.register(LAYOUT)
        arena: Any = SimpleNamespace(capacity_bytes=0, view=lambda offset, length: None)
        tier: Any = self
        limits = {name: options.pop(name) for name in ("write_max", "capacity_bytes", "quotas") if name in options}
        writes = tier_placement(self.store).writes_to(tier, write, **limits)
        self.demotion = Demotion(self.store, arena, tier, writes, stop_s=10, **options)

    def register(self, layout: Layout) -> bool:
        return True

    def has_copies(self, blocks: BlockRange) -> bytes:
        return self.present(blocks.namespace, blocks.hashes())

    def present(self, namespace: int, keys: Sequence[bytes]) -> bytes:
        return bytes(key in self.writes[-8:] for key in keys)

    def write_range(self, blocks: BlockRange, *_: object) -> bytes:
        self.writes += blocks.hashes()
        return bytes([WriteOutcome.WRITTEN]) * len(blocks)

    def commit(self, keys: Sequence[bytes]) -> None:
        self.store.commit_range(self.store.reserve_range(LAYOUT.namespace, keys, 0.0)[0], bytes(16 * len(keys)), 0.0)

    async def put(self, keys: Sequence[bytes]) -> None:
        for key in keys:
            self.commit([key])
            self.demotion.offer(ArenaPressure(self.store).take_cold_blocks())
            self.demotion.stored(LAYOUT.namespace, [key])
            await until(lambda: self.full or not self.demotion.waiting)

    async def resume(self) -> None:
        self.full = False
        self.demotion.offer([])
        await until(lambda: not self.demotion.waiting)


@pytest.fixture(autouse=True)
def sweep_always(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(demotion_module, "SWEEP_S", 0.0)


@pytest.mark.parametrize("limits", SMALL)
async def test_a_small_tier_is_written_through_once(limits: dict[str, Any]) -> None:
    node = Node(**limits)
    await node.put(KEYS)
    assert node.demotion._queue.tracked <= MEMORY
    await node.demotion.stop()
    assert node.writes == KEYS and node.demotion.missed_blocks == 0


async def test_a_large_tier_gets_a_lost_block_again() -> None:
    node = Node(capacity_bytes=64 * SIZE)
    await node.put(KEYS)
    assert node.writes.count(KEYS[MEMORY]) == 2


@pytest.mark.parametrize("limits", SMALL)
async def test_a_stop_leaves_the_hottest_blocks_in_a_small_tier(limits: dict[str, Any]) -> None:
    node = Node("reused", **limits)
    await node.put(KEYS)
    await node.demotion.stop()
    assert sorted(node.writes) == KEYS[-8:]


async def test_each_lost_block_is_missed_once() -> None:
    node = Node()
    node.full = True
    await node.put(KEYS)
    assert node.demotion.waiting <= MEMORY
    await node.resume()
    assert node.demotion.missed_blocks == node.demotion.missed_while_paused == len(KEYS) - MEMORY
    assert sorted(node.writes) == KEYS[-MEMORY:], "every block that is still in memory is written"


@pytest.mark.parametrize("how", ["queued", "required", "in flight"])
async def test_blocks_that_move_before_their_write_are_written(monkeypatch: pytest.MonkeyPatch, how: str) -> None:
    moved: list[bytes] = []
    store = DramStore(MEMORY * SIZE, extent_bytes=8 * SIZE, copy=lambda block, slot: moved.append(block.key))
    node = Node("reused" if how == "required" else "through", store, batch_bytes_min=MEMORY * SIZE)
    large = store.register(LAYOUT.replace(block_bytes=2 * SIZE))
    kept = KEYS[:MEMORY:2]
    has_moved = threading.Event()
    overtaken = Mock()

    def write(blocks: BlockRange, *_: object) -> bytes:
        assert has_moved.wait(60)
        is_live = blocks.in_state(BlockState.LIVE)
        Node.write_range(node, blocks.select(is_live))
        return bytes(WriteOutcome.WRITTEN if live else WriteOutcome.EVICTED for live in is_live)

    monkeypatch.setattr(node, "write_range", write)
    monkeypatch.setattr(node.demotion._backlog, "on_overtaken", overtaken)
    node.commit(KEYS[:MEMORY])
    store.delete_range(LAYOUT.namespace, KEYS[1:MEMORY:2])
    node.full = how != "in flight"
    (node.demotion.write_now if how == "required" else node.demotion.stored)(LAYOUT.namespace, kept)
    assert store.reserve_range(large, KEYS[:1], 0.0)[0].count == 1
    has_moved.set()
    await node.resume()
    assert moved and sorted(node.writes) == kept
    assert not overtaken.called and node.demotion.missed_blocks == 0


async def test_moves_within_the_tier_count_against_the_daily_limit() -> None:
    node = Node(write_max=100 * SIZE, take_moved_bytes=lambda: 3 * SIZE)
    await node.put(KEYS[:1])
    assert node.demotion.budget.left_bytes() == 96 * SIZE


async def test_deleted_blocks_are_not_missed() -> None:
    node = Node()
    node.full = True
    await node.put(KEYS[:4])
    blocks: Any = SimpleNamespace(
        store=node.store,
        lower=LowerTiers(node),
        announcer=SimpleNamespace(on_deleted_in_pages=lambda keys: None),
        publish=lambda: None,
    )
    await delete_local(blocks, LatePages(PageTable()), LAYOUT.namespace, KEYS[:4], [])
    await node.resume()
    assert node.demotion.missed_blocks == 0 and not node.writes


async def test_a_storage_error_is_not_blamed_on_the_block_size(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    node = Node()
    monkeypatch.setattr(node, "register", lambda layout: not node.write_failing)
    node.write_failing = True
    await node.put(KEYS[:1])
    node.write_failing = False
    await node.put(KEYS[1:MEMORY])
    assert "too small" not in caplog.text and KEYS[0] in node.writes and node.demotion.missed_blocks == 0


async def test_a_write_that_fails_at_shutdown_is_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node("reused")
    await node.put(KEYS[:1])

    def fail_once(blocks: BlockRange, *_: object) -> bytes:
        node.write_failing = not node.write_failing
        return bytes([WriteOutcome.FAILED]) if node.write_failing else Node.write_range(node, blocks)

    monkeypatch.setattr(node, "write_range", fail_once)
    await node.demotion.stop()
    assert node.writes == KEYS[:1]


async def test_a_new_turn_marks_the_whole_conversation_as_used_from_its_end() -> None:
    touched: list[bytes] = []
    order = TierOrder(prompts := PromptOrder(), lambda namespace, keys: touched.extend(reversed(keys)), 600.0)
    prompts.record(Chain.of(1, KEYS[:4]))
    prompts.record(Chain.of(1, KEYS[:8]))
    for key in KEYS[4:8]:
        order.on_used(1, [key])
    await order.stop()
    assert touched == KEYS[:8][::-1]


async def test_writes_get_ahead_of_eviction(monkeypatch: pytest.MonkeyPatch) -> None:
    """Memory evicts two blocks during each write."""
    monkeypatch.setattr(demotion_module, "BATCH_BLOCKS_MAX", 1)
    monkeypatch.setattr(demotion_module, "THREADS", 1)
    node, left = Node(), list(KEYS)

    def store(count: int) -> list[bytes]:
        keys, left[:count] = left[:count], []
        node.commit(keys)
        return keys

    def write(block: BlockRange, *_: object) -> bytes:
        loop.call_soon_threadsafe(node.demotion.stored, block.namespace, store(2))
        if not any(block.in_state(BlockState.LIVE)):
            return bytes([WriteOutcome.EVICTED])
        return Node.write_range(node, block) if left else bytes([WriteOutcome.WRITTEN])

    loop = asyncio.get_running_loop()
    monkeypatch.setattr(node, "write_range", write)
    node.demotion.stored(LAYOUT.namespace, store(MEMORY))
    await until(lambda: not node.demotion.waiting)
    assert node.writes


async def test_postponed_blocks_keep_their_order_and_their_daily_allowance(monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node(write_max=5 * SIZE, batch_bytes_min=MEMORY * SIZE)
    monkeypatch.setattr(
        node, "write_range", lambda blocks, *_: Node.write_range(node, blocks[:1]) + bytes(len(blocks) - 1)
    )
    node.commit(KEYS[:8])
    node.demotion.stored(LAYOUT.namespace, KEYS[:8])
    await until(lambda: len(node.writes) >= 5 and not node.demotion.is_writing(LAYOUT.namespace))
    assert node.writes == KEYS[:5] and node.demotion.write_limit_reached


async def test_a_use_does_not_reach_beyond_the_shared_prefix_of_another_prompt() -> None:
    touched: list[bytes] = []
    order = TierOrder(prompts := PromptOrder(), lambda namespace, keys: touched.extend(keys), 600.0)
    prompts.record(Chain.of(1, KEYS[:8]))
    prompts.record(Chain.of(1, KEYS[:2] + KEYS[8:12]))
    order.on_used(1, [KEYS[3], KEYS[5], KEYS[4], KEYS[20]])
    order.on_used(1, [KEYS[10]])
    await order.stop()
    assert touched == [*KEYS[:2], *KEYS[8:11], *KEYS[2:6], KEYS[20]]


async def test_touches_are_bounded_and_span_recorded_ranges(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pkv.agent.tiers.tier_order.STEP_BLOCKS", 4)
    steps: list[list[bytes]] = []
    order = TierOrder(prompts := PromptOrder(), lambda namespace, keys: steps.append(list(keys)), 600.0)
    for end in 7, 8, 12:
        prompts.record(Chain.of(1, KEYS[:end]))
    order.on_used(1, [KEYS[9]])
    await order.stop()
    assert steps == [KEYS[8:10], KEYS[4:8], KEYS[:4]]


async def test_writes_make_pending_uses_urgent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pkv.agent.tiers.tier_order.IDLE_S", 600.0)
    touched: list[bytes] = []
    order = TierOrder(PromptOrder(), lambda namespace, keys: touched.extend(keys), 0.0)
    order.on_used(1, KEYS[-1:])
    await Node(order=order, capacity_bytes=64 * SIZE).put(KEYS[:1])
    await until(lambda: KEYS[-1] in touched)
    await order.stop()
