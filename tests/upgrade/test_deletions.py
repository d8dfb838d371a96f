"""Kept memory and deletions across an upgrade, a rollback and a mixed cell."""

import signal
import subprocess
import sys

import pytest

from tests.cluster.admin_api import OPERATOR, settings  # noqa: F401
from tests.cluster.agents import alive_peers, eventually, visible
from tests.cluster.commands import command
from tests.cluster.kept_blocks import LAYOUT, WAIT, assert_served, restart, store
from tests.cluster.readiness import wait_until_ready
from tests.upgrade.conftest import since_1_2, since_1_3
from tests.upgrade.releases import ROOT, agent_of, running_in

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1200)]


@since_1_2
@pytest.mark.usefixtures("lenient_client")
@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGKILL])
def test_kept_memory_and_its_leases_survive_an_upgrade_and_a_rollback(cluster, released, tmp_path, how):
    socket = cluster.directory / "released-keeper.sock"
    run = running_in(released, f"from p2pkv.cli import main; main(['keeper', '--socket', {str(socket)!r}])")
    with subprocess.Popen([sys.executable, *run]) as keeper:
        try:
            eventually(socket.exists, 60)
            kept = {"store.keeper": socket, "state_dir": tmp_path / "state"}
            [agent] = cluster.start(program=agent_of(released), settings=kept)
            cache, stored, deleted = agent.open(LAYOUT), [], []
            for site in ROOT, released, ROOT:
                stored += store(cache, 10)
                deleted += store(cache, 1)
                cache.retain(stored, lease_id="a", ttl_s=3600)
                assert cache.delete(deleted[-1:], **WAIT) == [True]
                agent.program = agent_of(site)
                assert_served(cache := restart(agent, how), stored)
                assert not any(cache.match([key], **WAIT).anywhere for key in deleted)
            assert cache.release("a").blocks == 30 and "Traceback" not in agent.log()
        finally:
            keeper.kill()


@pytest.mark.parametrize("source", ["1.2.0"], indirect=True)
@pytest.mark.usefixtures("lenient_client")
def test_deletions_that_1_2_0_has_kept_for_a_stopped_node_survive_the_upgrade(cluster, released, tmp_path):
    test_deletion_reaches_a_stopped_node_of_the_other_version(cluster, released, tmp_path, "old new old new")


@pytest.mark.parametrize("versions", ["new new old old", "new new old new", "old old new new", "old new old old"])
def test_deletion_reaches_a_stopped_node_of_the_other_version(cluster, released, tmp_path, versions):
    """The versions are those of the deleting agent before and after its restart, and then those of the absent one."""
    programs = [agent_of(ROOT if each == "new" else released) for each in versions.split()]
    [deleter] = cluster.start(keeper=True, program=programs[0], settings={"state_dir": tmp_path / "a"})
    [away] = cluster.start(
        keeper=True, program=programs[2], seeds=(deleter.address,), settings={"state_dir": tmp_path / "b"}
    )
    cluster.connected()
    visible(cache := deleter.open(LAYOUT), keys := store(away.open(LAYOUT), 10))
    assert cache.delete(keys[8:], **WAIT) == [True, True]
    assert away.terminate() == 0
    eventually(lambda: not alive_peers(deleter), 60)
    cache.delete(keys[5:8], **WAIT)
    deleter.program, away.program = programs[1], programs[3]
    cache = restart(deleter, signal.SIGTERM)
    away.arguments += ["--seed", deleter.address]
    away.launch()
    own = away.ready().open(LAYOUT)
    eventually(lambda: own.match(keys, **WAIT).local == 5, 60)
    visible(cache, keys[:5])
    assert_served(cache, keys[:5])


@since_1_3
@pytest.mark.usefixtures("lenient_client")
def test_log_in_the_state_directory_opens_whole_after_an_upgrade_and_a_rollback(cluster, released, tmp_path):
    [deleter] = cluster.start(program=agent_of(released), settings={"state_dir": tmp_path / "a"})
    [away] = cluster.start(
        keeper=True, program=agent_of(released), seeds=(deleter.address,), settings={"state_dir": tmp_path / "b"}
    )
    cluster.connected()
    keys = store(away.open(LAYOUT), 10)
    assert away.terminate() == 0
    cache = deleter.open(LAYOUT)
    for key, site in zip(keys[7:], (ROOT, released, ROOT), strict=True):
        cache.delete([key], **WAIT)
        deleter.program = agent_of(site)
        cache = restart(deleter, signal.SIGTERM)
        assert "cannot read" not in deleter.log()
    away.program = agent_of(ROOT)
    away.arguments += ["--seed", deleter.address]
    away.launch()
    own = away.ready().open(LAYOUT)
    eventually(lambda: [own.match([key], **WAIT).local for key in keys] == [1] * 7 + [0] * 3, 60)


def test_no_new_entry_is_a_gap_for_a_released_agent(cluster, released, settings):  # noqa: F811
    [new] = cluster.start(settings=settings)
    [old] = cluster.start(program=agent_of(released), seeds=(new.address,))
    cluster.connected()
    wait_until_ready(new)
    cache = old.open(LAYOUT)
    keys = store(cache, 4)
    cache.retain(keys[:3], lease_id="a", ttl_s=3600)
    new.open(LAYOUT.replace(tenant="t" * 300)).release("a")
    store(old.open(LAYOUT.replace(tenant="other")), 1)
    assert command("evict", "--tenant", "other", "--cell", agent=new, P2PKV_TOKEN=OPERATOR).returncode == 0
    new.open(LAYOUT).delete(keys[3:], **WAIT)
    eventually(lambda: cache.match(keys, **WAIT).local == 3, 60)
    assert cache.release("a").blocks == 3 and "emptying" not in old.log()
