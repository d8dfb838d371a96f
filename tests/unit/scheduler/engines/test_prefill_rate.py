"""The router's estimate of an engine that prefills 25,000 tokens/s."""

import pytest

from p2pkv.scheduler.engines.prefill_rate import PrefillEstimator

TOKEN_S = 1 / 25_000


@pytest.mark.parametrize(("tokens", "seconds", "slowdown"), [(300, 0.045, 1.0), (20_000, 4.05, 5.0)])
def test_only_time_beyond_a_step_makes_an_engine_look_slower(tokens: int, seconds: float, slowdown: float) -> None:
    pace = PrefillEstimator()
    pace.end(pace.begin(0.0, 1.0), 1.0, 25_000)
    for turn in range(1, 60):
        pace.end(pace.begin(10.0 * turn, 1.0), 10.0 * turn + seconds, tokens)
    assert pace.token_s == pytest.approx(slowdown * TOKEN_S, rel=0.01)


def test_bypassed_streams_leave_the_queue_in_order() -> None:
    pace = PrefillEstimator()
    first, *bypassed, last = (pace.begin(0.0, seconds) for seconds in (1.0, 2.0, 4.0, 8.0))
    for number in bypassed:
        pace.stop_observing(number)
    assert (pace.queue_s(20.0), pace.sent) == (19.0 + 14.0, 4), "the overdue prefill delays them"
    pace.end(first, 20.0, 0)
    assert (pace.streamed_backlog_s(23.0), pace.sent) == (11.0, 2)
    pace.end(last, 24.0, 1_000)
    assert (pace.sent, pace.token_s) == (0, 0)
