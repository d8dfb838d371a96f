"""`p2pkv bench node` measures the source that it names."""

import pytest

from p2pkv.bench.node import run, turns
from p2pkv.errors import InvalidArgument


@pytest.mark.cluster
@pytest.mark.parametrize("source", ["pages", "disk"])
def test_a_hybrid_turn_comes_from_its_source(source, tmp_path):
    case = turns.Case(source, "tcp", run.SMALL._replace(ranks=2, window_tokens=128, block_bytes=64 << 10), 48, 3, 1)
    row = turns.measure(case, tmp_path)
    assert row.blocks == 48 + 2
    assert row.from_source >= 1
    assert [each.value for each in run.targets([case], [row])] == [row.loop_ms, row.from_source]


def test_an_unknown_source_is_named():
    with pytest.raises(InvalidArgument, match="unknown source 'ssd'"):
        run.run(["ssd"])
