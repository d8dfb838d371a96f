"""Tests of detecting data-parallel ranks whose ports the router was not given."""

import pytest

from p2pkv.scheduler.engines.endpoint import Endpoint, ServedModel
from p2pkv.scheduler.engines.load import read_load
from p2pkv.scheduler.engines.missing_ranks import GRACE_S, MissingRanks


def engine(*ranks, model="m", prefiller=False, of=0):
    made = Endpoint("http://engine:8000")
    lines = [f'vllm:num_requests_running{{engine="{rank}"}} 0' for rank in ranks]
    if of:
        lines += [f'vllm:p2pkv_data_parallel_ranks{{engine="{rank}"}} {of}.0' for rank in ranks]
    made.load = read_load("\n".join(lines))
    made.models = {model: ServedModel(model)}
    made.listed_as_prefiller = prefiller
    made.down = not ranks
    return made


@pytest.mark.parametrize(
    ("engines", "missing"),
    [
        ([engine(0), engine(0)], []),
        ([engine(0), engine(1), engine(0), engine(1)], []),
        ([engine(0, 1), engine(2, 3)], []),
        ([engine(0), engine(), engine(2)], []),
        ([engine(0), engine(8)], [7]),
        ([engine(0), engine(), engine(8)], [7]),
        ([engine(2, 3)], [2]),
        ([engine(0, of=8)], [7]),
        ([engine(0, of=1), engine(0, 1, of=2)], []),
        ([engine(0), engine(2), engine(1, model="other")], [1, 1]),
        ([engine(0), engine(2), engine(0, prefiller=True), engine(1, prefiller=True)], [1]),
    ],
)
def test_gaps_are_reported_once_for_each_model_and_role(engines, missing):
    ranks = MissingRanks()
    assert not ranks.update(engines, 0)
    assert [gap.ranks for gap in ranks.update(engines, GRACE_S)] == missing
    assert not ranks.update(engines, 2 * GRACE_S)
    assert [gap.ranks for gap in ranks.gaps.values()] == missing


def test_pod_that_is_briefly_absent_is_not_reported():
    ranks = MissingRanks()
    whole = [engine(0), engine(1)]
    for step, engines in enumerate([whole[1:], whole, whole[1:], whole[1:], whole]):
        assert not ranks.update(engines, step * 0.9 * GRACE_S)
