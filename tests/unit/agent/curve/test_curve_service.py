"""Real agents compute one capacity curve for their cell."""

from __future__ import annotations

import asyncio
import os

import msgspec
import pytest

from p2pkv.agent.curve import sampler, service
from p2pkv.agent.curve.members import CellSize
from p2pkv.client import AgentClient
from p2pkv.index.chain import Chain
from p2pkv.wire.causes import Cause
from p2pkv.wire.curve import CapacityCurve, Simulate
from p2pkv.wire.peer import OBSERVER, PeerError
from tests.cluster.agents import until
from tests.unit.agent.nodes import ARENA_BLOCKS, BLOCK, BLUE, PATIENCE_S, Node, Start

ARENA = ARENA_BLOCKS * BLOCK


@pytest.fixture(autouse=True)
def fast(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pkv.agent.daemon.TICK_S", 0.02)
    monkeypatch.setattr("p2pkv.agent.curve.simulator.LATE_S", -1.0)
    monkeypatch.setattr("p2pkv.agent.misses.lookups.REPEAT_S", 0)  # each connection is another request


async def cell(start: Start, count: int) -> list[Node]:
    """Start agents, and return them with the simulating ones first."""
    nodes = [await start() for _ in range(count)]
    await until(lambda: {each.plane.curve.members.size for each in nodes} == {CellSize(count * ARENA, count)})
    return sorted(nodes, key=lambda each: each.node)


def prompt(blocks: int) -> list[bytes]:
    return [os.urandom(16) for _ in range(blocks)]


async def look_up(node: Node, keys: list[bytes], stored: list[bytes] | None = None) -> None:
    def run() -> None:
        with AgentClient(str(node.config.socket_path)) as client:
            (cache := client.open(BLUE)).match(keys, deadline_ms=PATIENCE_S * 1000)
            if stored:
                cache.put(stored, [bytes(BLOCK)] * len(stored), before=keys, deadline_ms=PATIENCE_S * 1000)

    await asyncio.to_thread(run)


async def curve_with(node: Node, unlimited: float) -> CapacityCurve:
    """Wait until a node shows this hit rate for unlimited memory."""
    await until(lambda: (curve := node.plane.curve.latest()) and curve.points[-1].hit_rate == unlimited)
    curve = node.plane.curve.latest()
    assert curve is not None
    return curve


async def replayed_by(*simulating: Node) -> None:
    """Wait until each node has replayed the first lookup, which would count if it were replayed with the next."""
    await until(lambda: all(node.plane.curve._simulator._curve for node in simulating))


async def test_idle_node_shows_reuse_between_other_nodes(start: Start) -> None:
    first, second, idle = await cell(start, 3)
    assert await idle.plane.curve.refreshed() is None
    await look_up(first, keys := prompt(30))
    await replayed_by(first, second)
    await look_up(second, keys + prompt(10))
    curve = await curve_with(idle, 0.75)
    assert (curve.capacity_bytes, curve.nodes, curve.warming_up) == (3 * ARENA, 3, True)


async def test_gpu_pages_of_an_idle_node_count_until_it_leaves(start: Start) -> None:
    first, second, idle = await cell(start, 3)
    idle.plane.curve._added_hbm_bytes = lambda: ARENA
    await until(lambda: all(node.plane.curve.members.size.added_hbm_bytes for node in (first, second, idle)))
    await look_up(first, prompt(30))
    curve = await curve_with(first, 0)
    assert (curve.capacity_bytes, curve.added_hbm_bytes) == (3 * ARENA, ARENA)
    await idle.stop()
    await until(lambda: first.plane.curve.members.size == CellSize(2 * ARENA, 2))


async def test_small_or_frequent_changes_of_gpu_pages_are_not_gossiped(start: Start) -> None:
    node = await start()

    def advertised(added_bytes: int, ticks: int) -> int:
        node.plane.curve._added_hbm_bytes = lambda: added_bytes
        for _ in range(ticks):
            node.plane.curve.tick()
        return node.network.card.added_hbm_bytes

    assert advertised(1000, 1) == 1000
    assert advertised(2000, 1) == 1000
    assert advertised(1010, service.ADVERTISE_TICKS) == 1000
    assert advertised(0, 1) == 0


async def test_history_survives_the_loss_of_a_simulating_node(start: Start) -> None:
    first, second, third = await cell(start, 3)
    await look_up(third, keys := prompt(30))
    await replayed_by(second)
    await first.stop()
    await until(lambda: third.node in third.plane.curve.members.simulators)
    await look_up(third, keys)
    await curve_with(third, 1)


async def test_simulation_restarts_when_the_cell_outgrows_its_sample(start: Start) -> None:
    await look_up(node := await start(), keys := prompt(30))
    await curve_with(node, 0)
    node.plane.curve.members.size = CellSize(3 * ARENA)
    await until(lambda: node.plane.curve.latest() is None)
    await look_up(node, keys)
    assert (await curve_with(node, 0)).capacity_bytes == 3 * ARENA


async def test_blocks_stored_beyond_a_lookup_hit_later(start: Start) -> None:
    await look_up(node := await start(), head := prompt(10), tail := prompt(30))
    await curve_with(node, 0)
    await look_up(node, head + tail)
    await curve_with(node, 1)


@pytest.mark.parametrize("stored_windows", [1, 400])
async def test_conversation_needs_one_checkpoint_whatever_the_arena_holds(start: Start, stored_windows: int) -> None:
    node = await start()
    window = BLUE.replace(group=1, window_tokens=ARENA_BLOCKS // 4 * BLUE.block_tokens)
    await node.put(32)
    node.plane.curve.on_lookup(Chain.of(window.namespace, await node.put(stored_windows, window)), 0)
    await look_up(node, keys := prompt(ARENA_BLOCKS))
    assert (await curve_with(node, 0)).lookups == 1
    await look_up(node, keys)
    assert (await curve_with(node, 1)).points[1].hit_rate == pytest.approx(0.8, abs=0.01)


async def test_model_without_full_attention_keeps_what_it_has_stored(start: Start) -> None:
    node = await start()
    await node.put(32)
    await node.put(96, BLUE.replace(model="recurrent", window_tokens=1))
    await look_up(node, keys := prompt(ARENA_BLOCKS))
    await curve_with(node, 0)
    await look_up(node, keys)
    assert (await curve_with(node, 1)).points[1].hit_rate == pytest.approx(0.25, abs=0.01)


async def test_routers_do_not_take_part(start: Start) -> None:
    router, new = await cell(start, 2)
    router.network.set_card(msgspec.structs.replace(router.network.card, features=[OBSERVER]))
    await until(lambda: new.plane.curve.members.simulators == [new.node])
    await look_up(new, prompt(4))
    curve = await curve_with(new, 0)
    assert (curve.capacity_bytes, curve.nodes) == (ARENA, 1)


async def test_lost_lookups_are_counted_and_logged_once(
    start: Start, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    *simulating, node = await cell(start, 3)
    for each in simulating:
        each.network.on(Simulate, lambda *_: PeerError("busy", "too many concurrent requests"))
    chain, count = Chain.of(BLUE.namespace, await node.put(1)), 3 * service.WARN_AFTER_BATCHES
    monkeypatch.setattr(sampler, "BATCH_BYTES", 1)
    for _ in range(count):
        node.plane.curve.on_lookup(chain, 0)
    assert node.plane.curve.dropped_lookups == count - service.BATCHES_IN_FLIGHT_MAX
    await until(lambda: node.plane.curve.dropped_lookups == count)
    assert caplog.text.count("the capacity curve omits") == 1


async def test_tokens_without_a_checkpoint_hit_at_no_size(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    *simulating, node = await cell(start, 3)
    keys = prompt(32)
    await look_up(node, keys)
    await replayed_by(*simulating)
    simulators = [each.plane.curve._simulator for each in simulating]
    with monkeypatch.context() as paused:  # a running step could count the batch's report before its lookup
        paused.setattr("p2pkv.agent.curve.simulator.Simulator.tick", lambda _: None)
        await until(lambda: all(each._step is None or each._step.done() for each in simulators))
        node.plane.misses.add_computed(Cause.NO_CHECKPOINT, 8 * BLUE.block_tokens)
        await look_up(node, keys)
        await until(lambda: all(each._simulation._reported.no_checkpoint_tokens for each in simulators))
    curve = await curve_with(node, 0.75)
    assert {point.hit_rate for point in curve.points} == {0.75}


async def test_polls_and_other_ranks_are_no_hits(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pkv.agent.misses.lookups.POLL_S", PATIENCE_S)
    monkeypatch.setattr(service, "UNCOUNTED_DELAY_S", PATIENCE_S)
    node, keys, other = await start(), prompt(30), prompt(30)

    def run() -> None:
        with AgentClient(str(node.config.socket_path)) as client:
            cache = client.open(BLUE)
            for blocks, attributed in (other, False), (keys, False), (keys, True), (keys, True):
                cache.match(blocks, deadline_ms=PATIENCE_S * 1000, attributed=attributed)

    await asyncio.to_thread(run)
    assert (await curve_with(node, 0)).lookups == 1
    monkeypatch.setattr(service, "UNCOUNTED_DELAY_S", 0)
    await until(lambda: not node.plane.curve._uncounted)
    await look_up(node, other + prompt(10))
    await curve_with(node, 0.75)  # the uncounted blocks took memory
