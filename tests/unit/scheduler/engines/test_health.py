"""Tests of the backoff of an engine that fails its requests, under virtual time."""

from __future__ import annotations

from p2pkv.scheduler.engines.endpoint import STALL_S, Endpoint
from p2pkv.scheduler.engines.health import BACKOFF_MAX_S, BACKOFF_MIN_S, REPORT_S
from p2pkv.scheduler.engines.load import EngineLoad


def fail_trials(engine: Endpoint, count: int, *, widespread: bool = False) -> list[int]:
    """Fail a request whenever the engine is not ranked last, and return the times of the failures."""
    times: list[int] = []
    now = 0
    while len(times) < count:
        if not engine.paused(now):
            engine.health.failed("status 500", now, widespread=widespread)
            times.append(now)
        now += 1
    return times


def test_pause_is_no_stall() -> None:
    for is_paused in False, True:
        engine = Endpoint("http://a:1")
        engine.generation_paused = is_paused
        for now in 0.0, STALL_S:
            engine.take(EngineLoad(running=1, generated=5), now)
        assert engine.stalled != is_paused


def test_restarted_engine_gets_its_rejected_ranks_back() -> None:
    engine = Endpoint("http://a:1")
    engine.take(EngineLoad(ranks=(EngineLoad(), EngineLoad())), 0.0)
    engine.update_ranks(0.0)
    engine.reject_rank(engine.ranks[1], 0.0)
    assert engine.ranks[1].paused(1.0)
    engine.on_down()
    assert not engine.ranks[1].paused(1.0)


def test_backoff_doubles_up_to_its_limit_and_ends_with_a_success() -> None:
    engine = Endpoint("http://a:1")
    assert fail_trials(engine, 8) == [0, 2, 6, 14, 30, 62, 122, 182]
    assert engine.health.problem(183) == "failed its last 8 requests (status 500), so it is the last choice"
    engine.health.reset()
    assert not (engine.paused(183) or engine.health.failing(183) or engine.health.problem(183))


def test_a_failing_engine_gets_one_trial_at_a_time() -> None:
    engine = Endpoint("http://a:1")
    now = fail_trials(engine, 2)[-1] + BACKOFF_MAX_S
    assert not engine.paused(now)
    engine.begin(now)
    assert engine.paused(now)


def test_a_burst_of_failures_counts_once() -> None:
    engine = Endpoint("http://a:1")
    for _ in range(100):
        engine.health.failed("status 500", 0.0, widespread=False)
    assert not engine.health.failing(0.0) and not engine.paused(BACKOFF_MIN_S)


def test_widespread_failures_are_reported_without_a_longer_backoff() -> None:
    engine = Endpoint("http://a:1")
    assert fail_trials(engine, 4, widespread=True) == [0, 2, 4, 6]
    assert engine.health.problem(7) == "failed its last 4 requests (status 500)"


def test_old_failures_are_forgotten() -> None:
    engine = Endpoint("http://a:1")
    now = fail_trials(engine, 3)[-1] + REPORT_S
    assert not engine.health.problem(now) and not engine.health.failing(now)
    engine.health.failed("status 500", now, widespread=False)
    assert engine.health.problem(now) == "failed its last request (status 500)"
