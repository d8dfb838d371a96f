"""The estimate of an engine's GPU memory, from the router's own requests and from the engine's metrics."""

from __future__ import annotations

import itertools

import pytest

from p2pkv.scheduler.engines.load import EngineLoad
from p2pkv.scheduler.engines.memory import SEGMENT_TOKENS, Footprint, GpuMemory, Reservation

CAPACITY_TOKENS = 100_000
SETTLED = 30
"""The number of scrapes after which the moving averages have converged."""


class Engine:
    """An engine as the router sees it. Each scrape takes a second."""

    def __init__(self) -> None:
        self.memory = GpuMemory()
        self.now = 0.0
        self.scrape(0, running=0)

    def scrape(self, used_tokens: float, *, running: int, waiting: int = 0, times: int = 1) -> None:
        load = EngineLoad(waiting, running, kv_capacity_tokens=CAPACITY_TOKENS, kv_used_tokens=used_tokens)
        for _ in range(times):
            self.now += 1
            self.memory.on_metrics(load, self.now)

    def send(self, tokens: int, ttft_s: float = 0.1) -> Reservation:
        return self.memory.reserve(Footprint(tokens), self.now, ttft_s)

    def end(self, request: Reservation) -> None:
        self.memory.release(request, self.now, served=True)

    def fits(self, tokens: int) -> bool:
        return not self.memory.lacking_tokens(Footprint(tokens))


def test_burst_fills_the_memory_before_any_scrape() -> None:
    engine = Engine()
    first = engine.send(40_000)
    engine.send(40_000)
    assert engine.fits(10_000) and not engine.fits(40_000)
    engine.scrape(0, running=0)  # the engine is still tokenizing them
    assert not engine.fits(40_000)
    engine.end(first)
    assert engine.fits(40_000)


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
def test_shared_prefix_counts_once_until_its_last_request_ends(order: tuple[int, ...]) -> None:
    memory = Engine().memory
    prompts = [[1, 2, 3], [1, 2, 4, 5], [1]]
    requests = [memory.reserve(Footprint(len(keys) * SEGMENT_TOKENS + 7, keys), 0.0, 0.0) for keys in prompts]
    running = set(order)
    for number in order:
        segments = {key for other in running for key in prompts[other]}
        assert memory.used_tokens == len(segments) * SEGMENT_TOKENS + 7 * len(running)
        memory.release(requests[number], 1.0, served=True)
        running.remove(number)
    assert memory.used_tokens == 0


def test_request_that_shares_a_running_prompt_fits_into_a_full_engine() -> None:
    memory = Engine().memory
    prompt = Footprint(90_000, range(90_000 // SEGMENT_TOKENS))
    memory.reserve(prompt, 0.0, 0.0)
    assert not memory.lacking_tokens(prompt)


def test_empty_engine_and_one_of_unknown_size_take_any_request() -> None:
    assert Engine().fits(2 * CAPACITY_TOKENS)
    unknown = GpuMemory()
    unknown.reserve(Footprint(CAPACITY_TOKENS), 0.0, 0.0)
    assert not unknown.wait_s(Footprint(CAPACITY_TOKENS), 0.0) and not unknown.overcommitted


def test_wait_grows_with_the_lacking_memory_and_the_requests_durations() -> None:
    engine = Engine()
    requests = [engine.send(10_000) for _ in range(10)]
    small_s = engine.memory.wait_s(Footprint(15_000), engine.now)
    assert 0 < small_s < engine.memory.wait_s(Footprint(60_000), engine.now)
    assert engine.memory.wait_s(Footprint(15_000), engine.now + 600) > 10 * small_s
    engine.now += 1
    engine.end(requests[0])
    engine.send(10_000)
    assert engine.memory.wait_s(Footprint(15_000), engine.now) < small_s / 5


def test_request_that_queues_behind_an_old_one_never_shortens_the_wait() -> None:
    engine = Engine()
    engine.send(66_000)
    engine.now += 120
    waits_s = []
    for _ in range(5):
        waits_s.append(engine.memory.wait_s(Footprint(66_000), engine.now))
        engine.send(66_000)
    assert waits_s == sorted(waits_s)
    assert waits_s[-1] > 2 * waits_s[0]


def test_standing_queue_is_not_counted_twice() -> None:
    """One request runs at a time, and nine wait behind it."""
    engine = Engine()
    requests = [engine.send(95_000) for _ in range(10)]
    for duration_s in [1] + [5] * 99:
        engine.now += duration_s
        engine.end(requests.pop(0))
        requests.append(engine.send(95_000))
    assert 40 < engine.memory.wait_s(Footprint(95_000), engine.now) < 60


def test_sliding_windows_make_room_for_more_prompts_than_the_cache_has_tokens() -> None:
    engine = Engine()
    engine.send(80_000)
    engine.scrape(20_000, running=1, times=SETTLED)
    assert engine.fits(300_000) and not engine.fits(330_000)


def test_answers_and_recurrent_state_count_once_reported_but_not_for_a_new_request() -> None:
    engine = Engine()
    engine.send(100)
    engine.scrape(40_100, running=1, times=SETTLED)
    for _ in range(3):
        engine.send(100)
    assert engine.fits(55_000) and not engine.fits(60_000)
    engine.scrape(99_000, running=4)
    assert not engine.fits(100)


def test_own_sequences_are_not_taken_for_other_routers_requests() -> None:
    engine = Engine()
    engine.send(60_000)
    sent_at = engine.now
    load = EngineLoad(running=8, kv_capacity_tokens=CAPACITY_TOKENS, kv_used_tokens=61_000)
    engine.memory.on_metrics(load, sent_at + 1, extra_sequences=7)
    assert engine.memory.admitted_at == sent_at
    assert not engine.memory.may_fit(Footprint(60_000), in_pages_tokens=60_000)


def test_requests_that_wait_in_the_engine_do_not_make_prompts_look_smaller() -> None:
    engine = Engine()
    engine.send(60_000)
    engine.send(60_000)
    engine.scrape(60_000, running=1, waiting=1, times=SETTLED)
    assert engine.memory.overcommitted


def test_other_routers_requests_add_to_the_routers_own() -> None:
    engine = Engine()
    engine.send(30_000)
    engine.scrape(70_000, running=2, times=SETTLED)
    assert engine.memory.used_tokens == 70_000
    engine.send(20_000, ttft_s=5.0)
    engine.scrape(70_000, running=2, waiting=1)
    assert engine.memory.used_tokens == 90_000


def test_overestimate_is_corrected_beside_other_routers() -> None:
    engine = Engine()
    engine.send(150_000)
    engine.scrape(40_000, running=2, times=SETTLED)
    assert engine.memory.used_tokens == pytest.approx(40_000, rel=0.01)


@pytest.mark.parametrize("foreign_requests", [0, 1])
def test_one_long_answer_is_not_charged_to_all_later_requests(foreign_requests: int) -> None:
    engine = Engine()
    request = engine.send(100)
    engine.scrape(60_000, running=1, times=SETTLED)
    engine.end(request)
    engine.scrape(100 * foreign_requests, running=foreign_requests, times=SETTLED)
    for _ in range(50):
        engine.send(100)
    assert engine.fits(50_000)


def test_idle_engines_outdated_gauge_is_ignored() -> None:
    engine = Engine()
    engine.scrape(CAPACITY_TOKENS, running=0)
    assert engine.memory.used_tokens == 0


def test_response_that_only_a_slow_client_still_reads_takes_no_memory() -> None:
    engine = Engine()
    finished = engine.send(90_000)
    engine.scrape(0, running=0, times=2)
    assert engine.fits(90_000)
    engine.send(90_000)
    engine.end(finished)
    assert engine.memory.used_tokens == 90_000


def test_request_whose_end_is_not_seen_expires() -> None:
    engine = Engine()
    request = engine.memory.reserve(Footprint(90_000), engine.now, 1.5, expires=True)
    engine.scrape(1_000, running=1)
    assert not engine.fits(90_000)
    engine.scrape(1_000, running=1, times=2)
    assert engine.fits(90_000)
    engine.end(request)
    assert engine.memory.used_tokens == 1_000


def test_restarted_engine_inherits_no_calibration() -> None:
    engine = Engine()
    request = engine.send(80_000)
    engine.scrape(8_000, running=1, times=SETTLED)
    engine.memory.forget_metrics()
    engine.end(request)
    engine.scrape(0, running=0)
    engine.send(80_000)
    assert not engine.fits(80_000)
