"""Tests of the estimator for prefill time and load overhead."""

from __future__ import annotations

import random

import pytest

from p2pkv.connectors.link.prefill_rate import REQUESTS_MAX, PrefillPace
from p2pkv.wire.engine_types import PrefillRate


class Engine:
    """A simulated engine that prefills one request at a time. Block ``i`` takes ``first_s + i * more_s``."""

    def __init__(self, first_s: float, more_s: float, noise: float = 0.0) -> None:
        self.pace = PrefillPace()
        self.now = 100.0
        self._first_s, self._more_s = first_s, more_s
        self._rng = random.Random(0)
        self._noise = noise
        self._requests = 0

    def takes(self, first: int, last: int) -> float:
        return sum(self._first_s + i * self._more_s for i in range(first, last))

    def prefill(self, blocks: int, chunk: int = 1000, first: int = 0) -> None:
        """Run a chunked prefill. Each chunk is offered in the step after it was computed."""
        self._requests += 1
        name = f"r{self._requests}"
        self.pace.stepped(self.now)
        self.pace.scheduled(name, self.now)
        for begin in range(first, blocks, chunk):
            end = min(blocks, begin + chunk)
            self.now += self.takes(begin, end) * (1.0 + self._noise * (2 * self._rng.random() - 1))
            self.pace.stepped(self.now)
            self.pace.computed(name, begin, end - begin, self.now + 0.004)
        self.now += 0.016
        self.pace.stepped(self.now)
        self.pace.finished(name)
        self.now += 1.0

    def says(self, first: int, last: int) -> float:
        pace = self.pace.of(first)
        return sum(pace.block_us / 1e6 + i * pace.more_ns / 1e9 for i in range(last - first))


def test_rate_is_unknown_without_samples() -> None:
    engine = Engine(0.1, 0.0)
    assert engine.pace.of(0) == PrefillRate()
    engine.prefill(4)
    assert engine.pace.of(0) == PrefillRate(), "one sample is none"


@pytest.mark.parametrize("chunk", [1000, 8])
@pytest.mark.parametrize(("first_s", "more_s"), [(0.1, 0.0), (0.1, 0.01), (0.0005, 0.00001)])
def test_linear_model_is_fitted(first_s: float, more_s: float, chunk: int) -> None:
    engine = Engine(first_s, more_s)
    for blocks in (1, 2, 4, 8, 16, 32, 3, 20):
        engine.prefill(blocks, chunk)
    for first, last in ((0, 1), (0, 8), (0, 32), (16, 32), (31, 32)):
        assert engine.says(first, last) == pytest.approx(engine.takes(first, last), rel=0.03, abs=1e-5)


def test_one_slow_sample_does_not_make_the_first_block_free() -> None:
    """A line through two nearby samples would predict zero time, and nothing would be fetched."""
    engine = Engine(0.8, 0.0)
    engine.prefill(4)
    slow = Engine(1.6, 0.0)
    slow.pace, slow.now = engine.pace, engine.now
    slow.prefill(4, first=3)
    assert engine.says(0, 2) > 1.2


def test_prompts_of_equal_length_give_their_measured_rate() -> None:
    engine = Engine(0.1, 0.01, noise=0.1)
    for _ in range(20):
        engine.prefill(8)
    assert engine.says(0, 8) == pytest.approx(engine.takes(0, 8), rel=0.1)


def test_cached_blocks_are_not_counted_as_computed() -> None:
    engine = Engine(0.1, 0.01)
    for blocks, first in ((8, 0), (32, 24), (16, 0), (20, 12)):
        engine.prefill(blocks, first=first)
    assert engine.says(0, 16) == pytest.approx(engine.takes(0, 16), rel=0.05)


def test_concurrent_prefills_share_the_elapsed_time() -> None:
    """Otherwise a burst would make the engine seem slower, and fetches over slow links seem worthwhile."""
    pace, now = PrefillPace(), 100.0
    for burst in range(10):
        names = [f"r{burst}-{i}" for i in range(6)]
        pace.stepped(now)
        for name in names:
            pace.scheduled(name, now)
        now += 6 * 4 * 0.1
        pace.stepped(now)
        for name in names:
            pace.computed(name, 0, 4, now + 0.001)
        now += 0.01
        pace.stepped(now)
        for name in names:
            pace.finished(name)
    assert pace.of(0).block_us == pytest.approx(100_000, rel=0.05)


def test_decoded_blocks_are_not_sampled() -> None:
    engine = Engine(0.1, 0.0)
    for number in range(10):
        engine.prefill(4)
        name = f"r{number}"
        engine.pace.set_prompt_blocks(name, 2)
        engine.pace.scheduled(name, engine.now)
        engine.now += 0.2
        engine.pace.stepped(engine.now)
        engine.pace.computed(name, 0, 2, engine.now)
        engine.now += 5.0
        engine.pace.stepped(engine.now)
        engine.pace.computed(name, 2, 1, engine.now)
        engine.pace.stepped(engine.now)
        engine.pace.finished(name)
    assert engine.says(0, 4) == pytest.approx(0.4, rel=0.02)


def test_estimate_follows_a_change_in_load() -> None:
    engine = Engine(0.1, 0.0)
    for _ in range(30):
        engine.prefill(4)
    engine._first_s = 0.5
    for _ in range(30):
        engine.prefill(4)
    assert engine.says(0, 4) == pytest.approx(2.0, rel=0.1)


def test_the_slope_never_makes_a_block_free_or_cheaper_than_one_before_it() -> None:
    engine = Engine(0.1, 0.0, noise=0.9)
    for blocks in (1, 30, 2, 20, 5, 1, 30):
        engine.prefill(blocks)
        pace = engine.pace.of(0)
        assert pace == PrefillRate() or (pace.block_us > 0 and pace.more_ns >= 0)


def test_delay_between_load_and_scheduling_is_overhead() -> None:
    engine = Engine(0.1, 0.0)
    for _ in range(40):
        waited(engine, 0.03)
    assert engine.pace.of(0).overhead_us == pytest.approx(30_000, rel=0.05)


def waited(engine: Engine, seconds: float) -> None:
    """Finish a load, and schedule its request after a delay."""
    engine.pace.loaded("x", engine.now)
    engine.now += seconds
    engine.pace.stepped(engine.now)
    engine.pace.scheduled("x", engine.now)
    engine.pace.finished("x")
    engine.prefill(4)


def test_queueing_behind_other_requests_is_not_overhead() -> None:
    """Counting queueing as overhead would prevent loads, and make the queue even longer."""
    engine = Engine(0.1, 0.0)
    for _ in range(50):
        engine.pace.scheduled("other", engine.now)
        waited(engine, 30.0)
        engine.pace.finished("other")
    assert engine.pace.of(0).overhead_us == 5_000


def test_engine_pause_does_not_inflate_overhead() -> None:
    engine = Engine(0.1, 0.0)
    for _ in range(20):
        for _ in range(3):
            waited(engine, 30.0)
        waited(engine, 0.02)
        assert engine.pace.of(0).overhead_us in (0, 5_000, 20_000)


def test_overhead_expires_without_new_loads() -> None:
    engine = Engine(0.1, 0.0)
    for _ in range(50):
        waited(engine, 0.3)
    assert engine.pace.of(0).overhead_us == pytest.approx(300_000, rel=0.05)
    engine.now += 3_600.0
    engine.pace.stepped(engine.now)
    assert engine.pace.of(0).overhead_us == pytest.approx(5_000, rel=0.05), "no load was tried meanwhile"


def test_tracked_requests_are_bounded() -> None:
    pace = PrefillPace()
    for i in range(2 * REQUESTS_MAX):
        pace.scheduled(f"r{i}", 0.0)
        pace.loaded(f"r{i}", 0.0)
    assert len(pace._begun) == len(pace._loaded) == REQUESTS_MAX


GPU_BLOCK_S = 16 / 25_000


def test_small_batches_do_not_make_a_gpu_look_slow() -> None:
    pace = PrefillPace()
    for _ in range(5):
        pace.sample(256, GPU_BLOCK_S, 512)
        for _ in range(9):
            pace.sample(256, 0.020 / 4, 4)  # 64 tokens in a step of 20 ms
    assert pace.seconds(0, 512) < 2 * 512 * GPU_BLOCK_S


def test_noise_among_short_prompts_is_not_extrapolated_to_a_long_one() -> None:
    rng, pace, inflated = random.Random(0), PrefillPace(), 0
    for step in range(500):
        pace.sample(rng.uniform(10, 60), GPU_BLOCK_S * rng.uniform(0.7, 1.3))
        inflated += step > 10 and pace.seconds(0, 12_500) > 2 * 12_500 * GPU_BLOCK_S
    assert inflated < 25


def test_linear_model_is_fitted_for_a_long_gpu_prompt() -> None:
    engine = Engine(GPU_BLOCK_S, 190e-9, noise=0.03)
    engine.prefill(12_500, chunk=512)
    assert engine.says(0, 12_500) == pytest.approx(engine.takes(0, 12_500), rel=0.05)
    assert engine.says(0, 512) == pytest.approx(engine.takes(0, 512), rel=0.25)
