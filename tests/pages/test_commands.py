"""Operator commands report the blocks that are only in engines' pages."""

import pytest

from p2pkv.connectors.link.deletions import DeletionWatch
from tests.cluster.admin_api import OPERATOR, ask, drained
from tests.cluster.agents import visible
from tests.cluster.blocks import new_keys
from tests.cluster.commands import command
from tests.pages.engine import LAYOUT

pytestmark = pytest.mark.cluster


def test_evict_explain_and_drain_name_blocks_in_hbm(cluster, start, tmp_path, monkeypatch):
    monkeypatch.setattr(DeletionWatch, "start", lambda watch: None)  # as in an engine of 1.5.0
    (tmp_path / "tokens").write_text(f"operator alice {OPERATOR}\n")
    (agent,) = cluster.start(settings={"http.tokens": tmp_path / "tokens"})
    start(agent).compute(keys := new_keys(4), range(4))
    visible(agent.open(LAYOUT), keys)
    hashes = [key.hex() for key in keys]
    [plan] = ask(agent, "/v1/plan", model=LAYOUT.model, hashes=hashes)[1]
    assert [(each["tier"], each["blocks"]) for each in plan["sources"]] == [("hbm", 4)]
    said = command("evict", "--model", LAYOUT.model, "--hashes", ",".join(hashes), agent=agent, P2PKV_TOKEN=OPERATOR)
    assert "keeps the blocks in its own cache" in said.stderr
    assert "in its own cache" in command("evict", "--everything", agent=agent, P2PKV_TOKEN=OPERATOR).stderr
    ask(agent, "/v1/drain", OPERATOR)
    assert drained(agent)["left_behind"] == {"hbm": 4}
    ask(agent, "/v1/drain", OPERATOR, undo=True)
    agent.open(LAYOUT).put(keys[:1], [bytes(LAYOUT.block_bytes)])
    ask(agent, "/v1/drain", OPERATOR)
    state = drained(agent)
    assert state["left_behind"] == {"hbm": 3, "dram": 1} and "drain again" in state["advice"][-1]
    assert ask(agent, "/v1/evict", OPERATOR, model=LAYOUT.model, cell=True)[0] == 200
    assert agent.open(LAYOUT).match(keys).anywhere == 0
