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


def test_unobserved_stream_leaves_the_queue_as_predicted_and_is_not_measured() -> None:
    pace = PrefillEstimator()
    numbers = [pace.begin(0.0, seconds) for seconds in (1.0, 2.0, 4.0)]
    assert [pace.stop_observing(number, 0.5) for number in numbers] == [1.0, 3.0, 7.0]
    assert (pace.queue_s(4.0), pace.sent) == (3.0, 1)
    pace.end(numbers[2], 5.0, 1_000)
    assert pace.token_s == 0
