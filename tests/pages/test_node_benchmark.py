"""`p2pkv bench node` measures the source that it names."""

import pytest

from p2pkv.bench.node import run, turns
from p2pkv.errors import InvalidArgument


@pytest.mark.cluster
@pytest.mark.parametrize("sources", [("memory", "pages"), ("disk",)])
@pytest.mark.long
def test_a_hybrid_turn_comes_from_its_source(sources, tmp_path):
    model = run.SMALL._replace(ranks=2, window_tokens=128, block_bytes=64 << 10)
    cases = [turns.Case(source, "tcp", model, 48, 3, 1) for source in sources]
    for case, row in zip(cases, turns.measure(cases, tmp_path), strict=True):
        assert row.blocks == 48 + 2
        assert row.from_source >= 1
        assert [each.value for each in run.targets({case: row})] == [row.loop_ms, row.from_source]


def test_only_the_marginal_cost_excludes_the_fixed_cost_of_a_turn():
    idle, rows = turns._Totals(agent_s=0.002, elapsed_s=1), {}
    for case in run.cases(["disk"], ["real"], quick=False):
        blocks = case.turns * case.prompt_blocks
        loop_s = 10 * idle.agent_s + 0.1 * case.turns + 0.007 * blocks * case.model.block_bytes / 1e9
        rows[case] = turns._row(case, turns._Totals(loop_s, 0, 10, blocks, blocks), [idle])
    total, marginal, _ = run.targets(run.with_marginal_costs(rows))
    assert (total.value, total.ok) == (pytest.approx(7 + 100 / 1.61, abs=0.1), False)
    assert (marginal.value, marginal.ok) == (pytest.approx(7, abs=0.1), True)


def test_an_unknown_source_is_named():
    with pytest.raises(InvalidArgument, match="unknown source 'ssd'"):
        run.run(["ssd"])
