from functools import partial

import pytest

from tests.cluster.keepers import keeper_thread
from tests.unit.agent.deletions.actions import disk_in
from tests.unit.agent.nodes import PATIENCE_S


@pytest.fixture
def patient_agents(monkeypatch):
    for name in "REJOIN_S", "JOIN_S":
        monkeypatch.setattr(f"p2pkv.gossip.catch_up.{name}", PATIENCE_S)
    monkeypatch.setattr("p2pkv.file_threads.SLOW_S", PATIENCE_S)
    monkeypatch.setattr("p2pkv.agent.deletions.replica.APPLY_S", PATIENCE_S)


@pytest.fixture(params=["keeper", "disk"])
async def returning(request, start, tmp_path):
    """Start the agent of a node whose blocks outlive it. It gets a new address each time."""
    with keeper_thread() as keeper:
        tier = {"keeper": keeper} if request.param == "keeper" else {"disk": disk_in(tmp_path / "disk")}
        yield partial(start, state_dir=str(tmp_path / "state"), **tier)
