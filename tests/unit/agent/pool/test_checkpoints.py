"""Windows and recurrent states on simulated nodes, which run the agent's store, policy and pool code."""

from __future__ import annotations

import asyncio

import msgspec
import pytest

from p2pkv.bench.sim.pool import Cell
from p2pkv.bench.sim.store_replay import LAYOUT
from p2pkv.errors import Busy, InvalidArgument, PeerUnavailable
from p2pkv.index.chain import Chain
from p2pkv.store.eviction.checkpoints import Checkpoint
from p2pkv.types import Layout
from p2pkv.wire.checkpoints import Attach, Attached, Attachment, OfferedCheckpoint
from p2pkv.wire.limits import KEYS_MAX
from p2pkv.wire.pool import Collect
from p2pkv_benchmarks.sim.pools import HybridCell
from tests.unit.agent.pool.conversations import BLOCKS, conversations, hashes, hit_rate, prompt
from tests.unit.agent.pool.hybrid_nodes import (
    CHAT,
    STATE,
    STATES,
    WINDOW,
    WINDOWS,
    advisor,
    chat_on_full_node,
    kept,
    owned,
    serve,
    short_of_memory,
    sweep,
)


@pytest.mark.parametrize(("layouts", "busy_nodes"), [(STATES, 4), (WINDOWS, 1)], ids=["states", "windows"])
@pytest.mark.long
def test_four_nodes_hit_almost_as_often_as_one_with_their_memory(layouts: list[Layout], busy_nodes: int) -> None:
    trace = conversations(900, 64)
    single = hit_rate(short_of_memory(HybridCell(1, 4 * BLOCKS, layouts)), trace, 1)
    assert single > 0.8  # keeping every turn's checkpoint gives at most 0.79
    assert hit_rate(short_of_memory(HybridCell(4, BLOCKS, layouts)), trace, busy_nodes) >= 0.94 * single


async def test_only_the_hit_the_branch_point_and_the_end_are_kept() -> None:
    cell = HybridCell(2, BLOCKS, WINDOWS)
    await serve(cell, CHAT[:40], 1)
    await serve(cell, CHAT[:80] + prompt(2, 10), 1)
    assert await serve(cell, CHAT[:120]) == 40
    assert kept(cell.nodes[0], WINDOW) == [39, 40, 79, 80, 119, 120]


async def test_checkpoint_of_a_long_prompt_outlives_lru(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pkv.connectors.vllm.paged.search.WINDOW_KEYS_FIRST", 4)
    cell = HybridCell(1, BLOCKS, STATES)
    await serve(cell, CHAT[:30])
    for name in range(100):
        await cell.nodes[0].save(hashes(prompt(1_000 + name, 10)))
        advisor(cell.nodes[0]).use(Chain.of(LAYOUT.namespace, hashes(CHAT[:30])), cell.now)
    assert await serve(cell, CHAT[:40]) == 30


@pytest.mark.parametrize("window_first", [True, False])
async def test_window_of_smaller_blocks_is_completed_after_a_hit_in_the_engine(window_first: bool) -> None:
    cell, small = Cell(1, BLOCKS), WINDOW.replace(block_tokens=4, window_tokens=31)
    node, blocks = cell.nodes[0], hashes(CHAT)
    node.layouts.open(small)
    for have, end in (0, 40), (40, 44):
        lookups = Chain.of(small.namespace, blocks[have:end], have), Chain.of(node.namespace, blocks[3:end:4])
        for lookup in lookups if window_first else reversed(lookups):
            node.pool.on_lookup(lookup)
        await cell.settle()
    last = advisor(node).checkpoints.get(lookups[1].unpacked[-1])
    assert last is not None
    assert last.windows[small.namespace].hashes == blocks[36:44]


async def test_model_without_attention_keeps_single_states() -> None:
    state = STATE.replace(model="mamba")
    cell = HybridCell(1, BLOCKS, [state])
    await serve(cell, CHAT[:30])
    assert await serve(cell, CHAT[:40]) == 30
    assert kept(cell.nodes[0], state) == [30, 40]


async def test_earlier_turns_are_thinned_out_without_breaking_overlapping_windows() -> None:
    cell = HybridCell(1, BLOCKS, WINDOWS)
    for end in range(2, 81):
        await serve(cell, CHAT[:end])
    assert kept(cell.nodes[0], WINDOW) == [31, 32, 63, 64, 78, 79, 80]


async def test_checkpoint_that_two_prompts_continue_is_not_thinned_out() -> None:
    cell = HybridCell(1, BLOCKS, STATES)
    for blocks in CHAT[:4], CHAT[:4] + prompt(2, 3), *(CHAT[:end] for end in range(5, 10)):
        await serve(cell, blocks)
    assert kept(cell.nodes[0], STATE) == [4, 8, 9]


async def test_forwarded_prompt_takes_its_checkpoints_along_without_a_sweep(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pkv.agent.pool.checkpoints.SWEEP_FRACTION", 1_000)
    cell = HybridCell(2, BLOCKS, STATES)
    for blocks in CHAT[:20], CHAT[:30], *(prompt(1_000 + name, 20) for name in range(35)):
        await serve(cell, blocks)
    for layout in STATES[:-1]:
        assert [owned(node, layout) for node in cell.nodes] == [[], [20, 30]]


async def test_moving_checkpoint_is_not_offered_again(monkeypatch: pytest.MonkeyPatch) -> None:
    cell, offers = await chat_on_full_node(), list[msgspec.Struct]()
    home = cell.nodes[0]

    async def request(node: int, message: msgspec.Struct) -> msgspec.Struct:
        offers.append(message)
        await asyncio.sleep(0)
        raise PeerUnavailable("the request was lost")

    monkeypatch.setattr(home, "request", request)
    follow, blocks = home.pool._checkpoints.follow, Chain.of(home.namespace, hashes(CHAT))
    for attempts in 1, 2:
        await asyncio.gather(follow(advisor(home), 1, blocks), follow(advisor(home), 1, blocks))
        assert (len(offers), kept(home, STATE)) == (attempts, [30])


async def test_reader_hands_its_checkpoints_to_the_home() -> None:
    cell = await chat_on_full_node()
    assert await serve(cell, CHAT[:40], 1) == 30
    await sweep(cell)
    for layout in STATES[:-1]:
        assert [owned(node, layout) for node in cell.nodes] == [[30, 40], []]


@pytest.mark.parametrize("lost", [Attach, Collect, None], ids=["attach", "collect", "older peer"])
async def test_reader_keeps_a_checkpoint_that_the_home_did_not_confirm(
    lost: type | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    cell = await chat_on_full_node()
    reader, send = cell.nodes[1], cell.nodes[1].request

    async def request(node: int, message: msgspec.Struct) -> msgspec.Struct:
        if type(message) is lost and getattr(message, "namespace", STATE.namespace) == STATE.namespace:
            raise PeerUnavailable("the request was lost")
        return await send(node, message)

    monkeypatch.setattr(reader, "request", request)
    monkeypatch.setattr(reader, "supports", lambda node, feature: lost is not None)
    await serve(cell, CHAT[:40], 1)
    for _ in range(2):
        await sweep(cell, after_s=10)
    assert all(40 in owned(reader, layout) and 40 in kept(reader, layout) for layout in STATES[:-1])


async def test_checkpoint_that_is_used_while_it_moves_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    cell = await chat_on_full_node()
    reader, send = cell.nodes[1], cell.nodes[1].request

    async def request(node: int, message: msgspec.Struct) -> msgspec.Struct:
        if isinstance(message, Attach):
            for checkpoint in advisor(reader).checkpoints.without_anchor():
                advisor(reader).checkpoints.add(checkpoint)
        return await send(node, message)

    monkeypatch.setattr(reader, "request", request)
    await serve(cell, CHAT[:40], 1)
    await sweep(cell)
    assert [40 in owned(node, STATE) for node in cell.nodes] == [True, True]


@pytest.mark.parametrize("sampled", [False, True])
async def test_checkpoint_is_evicted_once_its_anchor_has_surely_left(
    sampled: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    cell = HybridCell(1, BLOCKS, STATES)
    node, chain = cell.nodes[0], Chain.of(LAYOUT.namespace, hashes(CHAT[:30]))
    monkeypatch.setattr(node, "announce_all", lambda: not sampled)
    await serve(cell, CHAT[:30])
    advisor(node).release(chain, 0, cell.now)
    node.store.delete_range(node.namespace, chain.hashes)
    await sweep(cell)
    assert not advisor(node).room(STATE.namespace).queued
    await sweep(cell, after_s=2)
    assert (advisor(node).room(STATE.namespace).queued, kept(node, STATE)) == (0 if sampled else 3, [])


async def test_checkpoint_that_has_lost_a_group_is_evicted_with_its_anchor() -> None:
    cell = HybridCell(1, BLOCKS, STATES)
    node, chain = cell.nodes[0], Chain.of(LAYOUT.namespace, hashes(CHAT[:30]))
    await serve(cell, CHAT[:30])
    node.store.delete_range(STATES[1].namespace, chain.hashes)
    advisor(node).release(chain, 0, cell.now)
    node.store.delete_range(node.namespace, chain.hashes)
    for _ in range(2):
        await sweep(cell, after_s=2)
    assert (advisor(node).room(STATE.namespace).queued, kept(node, STATE)) == (2, [])


async def test_checkpoint_that_is_still_computed_waits_although_its_window_has_begun() -> None:
    cell = HybridCell(1, BLOCKS, WINDOWS)
    node = cell.nodes[0]
    await serve(cell, CHAT[:30])
    anchor = Chain.of(node.namespace, hashes(CHAT[30:31]))
    window = Chain.of(WINDOW.namespace, hashes(CHAT[29:31]))
    advisor(node).checkpoints.add(Checkpoint(anchor, {WINDOW.namespace: window}, 0, cell.now))
    for _ in range(2):
        await sweep(cell, after_s=2)
    assert 30 in owned(node, WINDOW)
    assert 31 in kept(node, WINDOW)


@pytest.mark.parametrize(("limit", "value"), [("CHECKPOINTS_MAX", 2), ("BLOCKS_MAX", 6)])
async def test_table_is_bounded(limit: str, value: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(f"p2pkv.store.eviction.checkpoints.{limit}", value)
    cell = HybridCell(1, BLOCKS, STATES)
    for name in range(1, 5):
        await serve(cell, prompt(name, 5))
    assert (len(advisor(cell.nodes[0]).checkpoints), kept(cell.nodes[0], STATE)) == (2, [])


async def test_node_takes_only_checkpoints_of_its_own_anchors() -> None:
    cell = HybridCell(2, BLOCKS, STATES)
    home, sender = cell.nodes
    await serve(cell, CHAT[:30])
    offers = [OfferedCheckpoint(home.namespace, key, [(STATE.namespace, [key])], 0) for key in hashes(CHAT[28:31])]
    outcomes = bytes([Attachment.WANTED, Attachment.OWNED, Attachment.DECLINED])
    assert await sender.request(0, Attach(offers)) == Attached(outcomes)
    large = msgspec.structs.replace(offers[0], windows=[(STATE.namespace, hashes(range(KEYS_MAX)))])
    with pytest.raises(InvalidArgument):
        await sender.request(0, Attach([large, *offers]))
    with pytest.raises(Busy, match="layout"):
        await sender.request(0, Attach([msgspec.structs.replace(offers[0], windows=[(1, hashes([1]))])]))


async def test_prompt_shrinks_from_checkpoint_to_checkpoint() -> None:
    cell = HybridCell(1, BLOCKS, STATES)
    for end in 60, 100:
        await serve(cell, CHAT[:end])
    policy = advisor(cell.nodes[0])._policy
    assert [len(policy.evict(1, cell.now)) for _ in range(3)] == [40, 60, 0]


async def test_home_evicts_a_turn_whole_before_its_checkpoint_has_arrived() -> None:
    cell = HybridCell(1, BLOCKS, STATES)
    await serve(cell, CHAT[:60])
    home = advisor(cell.nodes[0])
    home.use(Chain.of(LAYOUT.namespace, hashes(CHAT[:100])), cell.now)
    assert len(home._policy.evict(1, cell.now)) == 40


async def test_blocks_whose_anchor_is_gone_have_no_value_and_do_not_move() -> None:
    cell = HybridCell(1, BLOCKS, STATES)
    await serve(cell, CHAT[:60])
    node, home = cell.nodes[0], advisor(cell.nodes[0])
    home._tracked.queue_victims(home._leaves.evict(1, cell.now), cell.now)
    assert home._leaves.price(10, cell.now) > 0
    assert home.next_victims(10, 1, cell.now)
    node.store.delete_range(node.namespace, hashes(CHAT[59:60]))
    assert (home._leaves.price(10, cell.now), home.next_victims(10, 1, cell.now)) == (0, [])


async def test_checkpoints_that_no_peer_takes_are_limited_and_rarely_offered(monkeypatch: pytest.MonkeyPatch) -> None:
    cell, offered = await chat_on_full_node(), list[bytes]()
    reader, send = cell.nodes[1], cell.nodes[1].request

    async def request(node: int, message: msgspec.Struct) -> msgspec.Struct:
        if not isinstance(message, Attach):
            return await send(node, message)
        offered.extend(each.anchor for each in message.checkpoints)
        return Attached(bytes([Attachment.DECLINED]) * len(message.checkpoints))

    monkeypatch.setattr(reader, "request", request)
    for end in range(1, 31):
        windows = {each.namespace: Chain.of(each.namespace, hashes(CHAT[end - 1 : end])) for each in STATES[:-1]}
        anchor = Chain.of(reader.namespace, hashes(CHAT[end - 1 : end]))
        advisor(reader).checkpoints.add(Checkpoint(anchor, windows, 0, cell.now))
        for window in windows.values():
            await reader.save(window.hashes, window.namespace)
    for _ in range(20):
        await sweep(cell)
    assert kept(reader, STATE) == list(range(31 - BLOCKS // 8 // len(windows), 31))
    assert offered.count(anchor.hashes[0]) == 5
