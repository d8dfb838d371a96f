"""The record of block order covers all that the arena holds, and little else."""

import random

import pytest

from p2pkv.index.chain import Chain
from p2pkv.index.key_map import KeyMap
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.index.prompt_walk import PromptWalk
from p2pkv.store.dram import DramStore
from tests.unit.engine_shapes import BASE, SHAPES, hashes_of, record


def put(store, layout, hashes):
    slots, _ = store.reserve_range(store.register(layout), hashes, 0.0)
    store.commit_range(slots, bytes(16 * len(slots)), 0.0)


@pytest.mark.parametrize("first_stored", [0, 30])
def test_oldest_held_chat_keeps_its_order_and_evicted_ones_are_forgotten(first_stored):
    store = DramStore(4_096 * BASE.block_bytes)
    order = PromptOrder(store, recent_blocks=200)
    chats = [Chain.of(BASE.namespace, hashes_of(BASE, number, 1920)) for number in range(300)]
    for number, chat in enumerate(chats):
        for end in range(30, 121, 30):
            order.record(chat[:end])
        if number < 200:  # the others are only looked up
            put(store, BASE, chat.hashes[first_stored:])
    held = [chat for chat in chats if 1 in store.present(chat.namespace, chat.hashes[-1:])]
    assert len(held) >= 30
    assert all(order.complete(chat[-1:]).hashes == chat.hashes for chat in held)
    assert sum(map(len, order._ranges)) <= 2 * sum(map(len, held))


def test_absent_beginnings_cannot_outgrow_the_arena():
    store = DramStore(4_096 * BASE.block_bytes)
    order = PromptOrder(store, recent_blocks=200)
    for number in range(300):
        record(order, [BASE], number, 1920)
        put(store, BASE, hashes_of(BASE, number, 1920)[-10:])
        assert sum(map(len, order._ranges)) <= 600 + 3.75 * store.stats().blocks_live


def test_window_with_smaller_blocks_moves_with_its_prompt():
    window, full, _ = layouts = SHAPES["hybrid"][:3]
    store = DramStore(4_096 * BASE.block_bytes)
    for layout in layouts:
        store.register(layout)
    order = PromptOrder(store, recent_blocks=200)
    hashes = hashes_of(window, "a", 1920)
    record(order, [full], "a", 1920)
    order.record_window(Chain.of(window.namespace, hashes[50:], first=50))
    put(store, full, hashes_of(full, "a", 1920))
    put(store, window, hashes[-4:])
    for number in range(20):
        record(order, [full], number, 1920)
    [prompt] = PromptWalk(order, store.layouts).prompts(full.namespace, hashes[-1:])
    *_, last_stripe = prompt.stripes(1)
    assert dict(last_stripe)[window.namespace] == hashes[-4:]


def test_key_map_finds_its_keys_after_growing_to_many_shards():
    parts = [random.Random(seed).randbytes(8 * 20_000) for seed in range(10)]
    table = KeyMap()
    for part in parts:
        table.assign(part, part)
    table.discard(parts[0])
    for part in parts:
        backwards = memoryview(part).cast("Q")[::-1].tobytes()  # in the order of insertion, keys need no probes
        assert table.runs(backwards) == [(range(20_000), None if part is parts[0] else part)]
