"""The daily write limit outlasts a restart."""

import pytest

from p2pkv.agent.placement.write_budget import DAY_S, DayUse, WriteBudget
from p2pkv.agent.placement.write_shares import Share
from p2pkv.agent.tiers.write_budget_file import FILE, WriteBudgetFile
from tests.cluster.agents import eventually


@pytest.mark.parametrize(("age_s", "left_bytes"), [(60, 40), (DAY_S, 100)])
async def test_a_restart_continues_the_day(tmp_path, age_s, left_bytes):
    before = WriteBudget(100, lambda: 0.0)
    before.restore(DayUse(age_s, 60, {"batch": 60}))
    await WriteBudgetFile(tmp_path, before).stop()
    eventually((tmp_path / FILE).exists)
    after = WriteBudget(100, lambda: 5.0)
    await WriteBudgetFile(tmp_path, after).load()
    assert after.left_bytes() == left_bytes
    assert after.holds_back(Share("batch", 0.1)) == (left_bytes < 100)


@pytest.mark.parametrize("content", [b"", b"\xff", b'{"format": 2}'])
async def test_an_unusable_file_begins_a_new_day(tmp_path, caplog, content):
    (tmp_path / FILE).write_bytes(content)
    budget = WriteBudget(100, lambda: 0.0)
    await WriteBudgetFile(tmp_path, budget).load()
    assert budget.left_bytes() == 100
    assert "begins a new day" in caplog.text
