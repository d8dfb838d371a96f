"""The curve predicts the real store's hit rate from a sample, in virtual time."""

from __future__ import annotations

import random
from collections import OrderedDict

import msgspec
import pytest

from p2pkv.agent.curve.checkpoint_share import CheckpointShare
from p2pkv.agent.curve.members import CellSize
from p2pkv.agent.curve.sampler import Sampler
from p2pkv.agent.curve.simulation import WARM_S, WINDOW_S, Simulation
from p2pkv.bench.sim import store_replay
from p2pkv.bench.trace import Request
from p2pkv.errors import InvalidArgument
from p2pkv.index.hashing import pack_keys
from p2pkv.store.eviction.reuse import ReuseAware
from p2pkv.types import Layout
from p2pkv.wire.curve import SAMPLE_BYTES_MAX, SCALES, CapacityCurve, Simulate
from p2pkv.wire.frame import FrameDecoder
from p2pkv.wire.peer import CODEC
from tests.unit.agent.curve.prompts import prompt
from tests.unit.agent.nodes import BLOCK, BLUE


class Cell:
    """A simulation that gets one lookup every 0.1 s."""

    def __init__(self, blocks: int, *, learns: bool = True, hbm_blocks: int = 0) -> None:
        self.size = CellSize(blocks * BLOCK, added_hbm_bytes=hbm_blocks * BLOCK)
        self.now = 0.0
        self.simulation = Simulation(self.size, 0, learns=learns)

    def batch(self, keys: bytes, at: float, sent_at: float, layout: Layout = BLUE, start: int = 0) -> Simulate:
        (sampler := Sampler()).add(layout, keys, start, self.size.stride_bytes, at)
        return sampler.take(sent_at)

    def look_up(self, keys: bytes, layout: Layout = BLUE, start: int = 0) -> CapacityCurve:
        self.now += 0.1
        assert self.simulation.add(self.batch(keys, self.now, self.now, layout, start), self.now)
        return self.simulation.advance(self.now, self.size)


def rates(curve: CapacityCurve) -> list[float]:
    return [point.hit_rate for point in curve.points]


def chats(count: int) -> list[Request]:
    rng, active, trace = random.Random(1), [[0] for _ in range(150)], []
    for number in range(1, count + 1):
        chat = rng.randrange(len(active))
        active[chat] = (active[chat] if rng.random() < 0.8 else [0]) + list(range(8 * number, 8 * number + 8))
        trace.append(Request(number / 10, active[chat]))
    return trace


@pytest.mark.parametrize(("split", "one_in", "learns"), [(1, 1, True), (64, 8, True), (64, 8, False)])
@pytest.mark.long
def test_each_size_matches_the_real_store(split: int, one_in: int, learns: bool) -> None:
    trace, cell = chats(1500), Cell(2048 * split, learns=learns)
    keys = {block: pack_keys(range(block * split, (block + 1) * split)) for block in range(8 * 1501)}
    *_, curve = (cell.look_up(b"".join(map(keys.get, each.chain))) for each in trace)
    asked, policy = sum(len(each.chain) for each in trace[750:]), ReuseAware if learns else None
    real = [store_replay.hits(trace, policy, int(2048 * s), 750, lambda _: None) / asked for s in (*SCALES, 8)]
    assert real[2] > real[1] + 0.15
    assert rates(curve) == pytest.approx(real, abs=0.03)
    assert (curve.lookups, curve.sample_one_in, curve.warming_up) == (750, one_in, False)


@pytest.mark.parametrize("learns", [False, True])
def test_only_the_learned_order_hits_in_a_loop_that_does_not_fit(learns: bool) -> None:
    cell = Cell(400, learns=learns)
    *_, curve = (cell.look_up(prompt(number % 60, 10)) for number in range(600))
    assert (rates(curve)[1] > 0.3) == learns


def test_system_prompt_counts_whether_or_not_it_is_sampled() -> None:
    for system in range(3):
        cell = Cell(1 << 22)
        *_, curve = (cell.look_up(prompt(system, 300) + prompt((system, n), 100)) for n in range(2000))
        assert (rates(curve)[1], curve.sample_one_in) == (pytest.approx(0.75, abs=0.03), 256)


@pytest.mark.parametrize("blocks", [64, 16_384])
def test_blocks_of_different_sizes_compete_by_their_bytes(blocks: int) -> None:
    large, cell = BLUE.replace(block_bytes=16 * BLOCK, block_tokens=256), Cell(14 * blocks, learns=False)
    for number in range(20):
        cell.look_up(prompt(number % 10, blocks))
        curve = cell.look_up(prompt(("large", number % 10), blocks // 16), large)
    assert rates(curve) == pytest.approx([0, 0, 1, 1, 1], abs=0.03)


def test_hits_in_the_engine_count_at_every_size() -> None:
    assert rates(Cell(8).look_up(prompt(0, 100), start=75)) == [0.75] * 5


def test_batches_are_replayed_in_the_order_of_their_lookups_whatever_the_clocks() -> None:
    cell = Cell(20, learns=False)
    for name, at, sent_at in ("a", 501, 504), ("a", 503, 504), ("b", 72, 74):
        cell.simulation.add(cell.batch(prompt(name, 10), at, sent_at), 4)
    assert cell.simulation.advance(0.5, cell.size) is None
    assert rates(cell.simulation.advance(4, cell.size))[0] == 0


def test_window_forgets_old_lookups_and_the_caches_do_not() -> None:
    cell = Cell(1 << 13)
    assert cell.look_up(prompt(0, 2000)).warming_up
    assert cell.simulation.advance(WINDOW_S + 1, cell.size) is None
    cell.now = WARM_S
    assert cell.look_up(prompt(0, 10)).warming_up
    curve = cell.look_up(prompt(0, 2000))
    assert (rates(curve), curve.warming_up) == ([1] * 5, False)


def test_caches_follow_the_size_of_the_cell() -> None:
    cell = Cell(1000)
    cell.size = CellSize(500 * BLOCK)
    *_, curve = (cell.look_up(prompt(0, 1000)) for _ in range(2))
    assert rates(curve) == pytest.approx([0.25, 0.5, 1, 1, 1], abs=0.01)
    assert [cell.simulation.suits(CellSize(n * BLOCK)) for n in (200, 300, 2000, 2100)] == [False, True, True, False]


def test_gpu_pages_add_to_every_size_and_only_the_arenas_scale() -> None:
    cell = Cell(200, hbm_blocks=100)
    cell.look_up(prompt(0, 1000))
    curve = cell.look_up(prompt(0, 1000))
    assert rates(curve) == pytest.approx([0.2, 0.3, 0.5, 0.9, 1], abs=0.01)
    assert [point.capacity_bytes // BLOCK for point in curve.points[:-1]] == [100, 200, 400, 800]


def test_gpu_pages_do_not_count_again_as_hits_in_the_engine() -> None:
    cell = Cell(200, hbm_blocks=100)
    cell.look_up(prompt(0, 1000))
    assert rates(cell.look_up(prompt(0, 1000), start=100))[1] == pytest.approx(0.3, abs=0.01)


def test_sample_stays_bounded_beside_gpus_much_larger_than_the_arenas() -> None:
    cell = Cell(1 << 10, hbm_blocks=1 << 22)
    assert cell.look_up(prompt(0, 10_000)).sample_one_in == 256
    assert not Cell(1 << 10).simulation.suits(cell.size)


def test_simulation_that_knows_only_the_arenas_accepts_the_sample() -> None:
    batch = Cell(1 << 16, hbm_blocks=1 << 18).batch(prompt(0, 100), 0, 0)
    assert Cell(1 << 16).simulation.add(batch, 0)


def test_curve_warms_up_again_after_the_cell_has_lost_gpus() -> None:
    cell = Cell(600, hbm_blocks=300)
    curves = [cell.look_up(prompt(number, 100)) for number in range(40)]
    assert not curves[-1].warming_up
    cell.size = CellSize(600 * BLOCK)
    assert cell.look_up(prompt(0, 100)).warming_up


def test_sparser_sample_is_refused() -> None:
    assert not Cell(1 << 16).simulation.add(Cell(1 << 18).batch(prompt(0, 100), 0, 0), 0)


@pytest.mark.parametrize(("at", "blocks"), [(2.0, bytes(8)), (1.0, bytes(7))])
def test_malformed_batch_is_refused(at: float, blocks: bytes) -> None:
    with pytest.raises(InvalidArgument):
        Cell(8).simulation.add(Simulate(1, 1, 0, [(at, 1, 16, 16, 0, blocks)]), 0)


def test_queue_and_steps_are_bounded() -> None:
    cell, batch = Cell(8), Simulate(0, 1, 0, [(0, 1, 16, 16, 0, bytes(SAMPLE_BYTES_MAX))])
    assert not all(cell.simulation.add(batch, 0) for _ in range(200))
    assert cell.simulation.advance(1, cell.size, budget_s=0).lookups == 1
    assert cell.simulation.add(batch, 0)


@pytest.mark.parametrize("blocks", [1, 100_000])
def test_full_batch_is_a_valid_message(blocks: int) -> None:
    sampler, keys = Sampler(), prompt(0, blocks)
    while not sampler.full:
        sampler.add(BLUE, keys, 0, 1, 0.0)
    (frame,) = FrameDecoder().feed(CODEC.encode(batch := sampler.take(0.0)))
    assert CODEC.decode(frame) == batch


def test_unlimited_memory_remembers_a_prompt_from_its_last_use() -> None:
    cell = Cell(8_192, learns=False)
    for number in range(130):  # two million blocks pass through the table of seen blocks
        cell.look_up(prompt(number, 16_000))
        if number < 125:
            cell.look_up(prompt("hot", 100))
    cell.now += 2 * WINDOW_S
    assert rates(cell.look_up(prompt("hot", 100)))[-2:] == [0, 1]


def test_curve_warms_up_again_after_the_cell_has_lost_memory() -> None:
    cell = Cell(900)
    assert not [cell.look_up(prompt(number, 100)) for number in range(40)][-1].warming_up
    cell.size = CellSize(600 * BLOCK)
    first, *_, last = (cell.look_up(prompt(number, 100)) for number in range(40))
    assert (first.warming_up, last.warming_up) == (True, False)


def test_checkpoints_take_their_share_of_the_gpu_pages_too() -> None:
    cell = Cell(256, hbm_blocks=256)
    keys = prompt("hybrid", 512)
    for now in 1, 2:
        batch = msgspec.structs.replace(cell.batch(keys, now, now), checkpoint_share=0.5)
        cell.simulation.add(batch, now)
        curve = cell.simulation.advance(now, cell.size)
    assert rates(curve)[1] == pytest.approx(0.5, abs=0.01)


def turns(count: int) -> list[tuple[int, int]]:
    """Return each turn's conversation and its length in blocks."""
    rng = random.Random(1)
    active = [(name, 0) for name in range(60)]
    trace = []
    for number in range(len(active), len(active) + count):
        slot = rng.randrange(len(active))
        name, blocks = active[slot] if rng.random() < 0.8 else (number, 0)
        active[slot] = (name, blocks + 8)
        trace.append(active[slot])
    return trace


def hybrid_hit_rate(trace: list[tuple[int, int]], capacity_blocks: float, checkpoint_blocks: int) -> float:
    """Replay turns in an LRU cache of whole conversations with one checkpoint each. Only the second half counts."""
    cached: OrderedDict[int, int] = OrderedDict()
    hits = []
    for name, blocks in trace:
        hits.append(cached.pop(name, 0))
        cached[name] = blocks
        while sum(cached.values()) + len(cached) * checkpoint_blocks > capacity_blocks:
            cached.popitem(last=False)
    half = len(trace) // 2
    return sum(hits[half:]) / sum(blocks for _, blocks in trace[half:])


@pytest.mark.parametrize("checkpoint_blocks", [0, 16, 64], ids=["dense", "state", "window"])
def test_each_size_matches_a_cache_with_one_checkpoint_per_conversation(checkpoint_blocks: int) -> None:
    trace = turns(1_500)
    cell = Cell(3_000, learns=False)
    conversations = CheckpointShare()
    for now, (name, blocks) in enumerate(trace):
        keys = prompt(name, 1_000)[: 8 * blocks]
        conversations.add(keys, BLOCK, checkpoint_blocks * BLOCK, cell.size.capacity_bytes)
        batch = msgspec.structs.replace(cell.batch(keys, now / 10, now / 10), checkpoint_share=conversations.share)
        cell.simulation.add(batch, now / 10)
        curve = cell.simulation.advance(now / 10, cell.size)
    expected = [hybrid_hit_rate(trace, 3_000 * scale, checkpoint_blocks) for scale in (*SCALES, 1_000)]
    assert rates(curve) == pytest.approx(expected, abs=0.03)
