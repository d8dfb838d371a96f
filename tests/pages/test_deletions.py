"""A deletion reaches the pages of engines, whether or not they are connected."""

import pytest

from p2pkv.connectors.link.deletions import DeletedBlocks
from tests.cluster.admin_api import OPERATOR, ask
from tests.cluster.agents import eventually, visible
from tests.cluster.blocks import new_keys
from tests.cluster.commands import command
from tests.pages.engine import LAYOUT, EngineProcess

pytestmark = pytest.mark.cluster


@pytest.fixture
def agent(cluster, tmp_path):
    (tmp_path / "tokens").write_text(f"operator alice {OPERATOR}\n")
    return cluster.start(settings={"http.tokens": tmp_path / "tokens"})[0]


def restart(agent, engine):
    """Restart an agent, and wait until the engine has published all its pages again."""
    agent.end()
    agent.launch()
    agent.ready()
    engine.compute(marker := new_keys(1), [63])
    visible(agent.open(LAYOUT), marker)


@pytest.mark.parametrize("is_cell_wide", [True, False], ids=["cell", "node"])
def test_evicted_blocks_do_not_return_when_the_agent_restarts(agent, start, is_cell_wide):
    engine = start(agent, save=True)
    engine.compute(keys := new_keys(4), range(4))
    eventually(lambda: agent.metric("p2pkv_blocks") == 4)
    assert ask(agent, "/v1/evict", OPERATOR, model=LAYOUT.model, cell=is_cell_wide)[0] == 200
    restart(agent, engine)
    assert not any(agent.open(LAYOUT).match(keys).present)


def test_deletion_takes_only_its_blocks_and_holds_until_the_engine_has_applied_it(agent, start):
    engine = start(agent)
    deletions = engine.pool.follow_deletions()
    engine.compute(keys := new_keys(4), range(4))
    visible(cache := agent.open(LAYOUT), keys)
    cache.delete(keys[2:])
    eventually(lambda: deletions.blocks)
    engine.compute(keys[3:], [4])  # by a step that was running
    assert engine.pool.published(set(range(5))) == {0, 1}
    assert deletions.take().among(keys) == [False, False, True, True]
    engine.compute(keys[2:], [2, 3])
    visible(cache, keys)


@pytest.mark.parametrize("scope", [["--cell"], []], ids=["cell", "node"])
def test_eviction_succeeds_if_only_an_engine_has_the_prompt(agent, start, scope):
    unshared, unknown = new_keys(2)
    engine = start(agent)
    engine.pool.follow_deletions(lambda deleted: any(deleted.among([unshared])))
    engine.compute(marker := new_keys(1), [0])
    visible(agent.open(LAYOUT), marker)
    evict = ("evict", "--model", LAYOUT.model, *scope, "--hashes")
    ended = command(*evict, unshared.hex(), agent=agent, P2PKV_TOKEN=OPERATOR)
    assert ended.returncode == 0 and "engines' own caches" in ended.stdout, ended
    assert command(*evict, unknown.hex(), agent=agent, P2PKV_TOKEN=OPERATOR).returncode == 1


def test_engine_ignores_other_tenants_and_earlier_evictions(agent, start):
    assert ask(agent, "/v1/evict", OPERATOR, everything=True, cell=True)[0] == 200
    engine = start(agent)
    deletions = engine.pool.follow_deletions()
    assert ask(agent, "/v1/evict", OPERATOR, tenant_id="other", cell=True)[0] == 200
    restart(agent, engine)
    assert deletions.take() == DeletedBlocks()


@pytest.mark.long
def test_eviction_is_incomplete_while_an_engine_hangs(agent, start):
    engine = start(agent, EngineProcess)
    engine.stop()
    try:
        status, response = agent.http(
            "/v1/evict", body=b'{"everything":true,"cell":true}', token=OPERATOR, timeout_s=60
        )
    finally:
        engine.go_on()
    assert status != 200 and b"its own cache" in response
