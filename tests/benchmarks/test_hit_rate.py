"""``p2pkv bench hit-rate`` on real agents."""

import pytest

from p2pkv.bench.trace import Request
from p2pkv.errors import InvalidArgument
from p2pkv_benchmarks.hit_rate import Model, Routing, replay, run

# Each prompt has 90 shared blocks and 30 new ones.
TRACE = [Request(n, [*range(90), *range(90 + 30 * n, 120 + 30 * n)]) for n in range(60)]


@pytest.mark.long
def test_report_has_the_hits_their_prediction_and_the_misses(monkeypatch):
    monkeypatch.setattr(replay, "CURVE_DELAY_S", 0)
    report = run.run(TRACE, nodes=1, share=1, routings=[Routing.RANDOM], seconds=0)
    small, large = report.rows
    assert (large.blocks_per_node, large.hit_percent, large.miss_percent) == (
        2 * small.blocks_per_node,
        75,
        {"new": 25},
    )
    assert 0 < small.curve_percent["2x"] <= 75


@pytest.mark.parametrize("share", [0.1, float("nan")])
def test_too_little_memory_is_refused(share):
    with pytest.raises(InvalidArgument, match="each agent would hold"):
        run.run(TRACE, nodes=8, share=share, routings=[Routing.RANDOM], seconds=0)


def test_hybrid_model_hits_a_shared_prefix_from_the_third_prompt_on(monkeypatch):
    monkeypatch.setattr(replay, "CURVE_DELAY_S", 0)
    outcome = replay.replay(TRACE[:3], 1, 512, Routing.RANDOM, 0, lambda _: None, Model.RECURRENT)
    assert outcome.hit_rate == 90 / 240
