"""Cell-wide eviction and lease reservations in a cell with an agent of a released version."""

import pytest

from tests.cluster.admin_api import OPERATOR, settings  # noqa: F401
from tests.cluster.agents import visible
from tests.cluster.commands import command
from tests.cluster.pools import LAYOUT
from tests.cluster.readiness import wait_until_ready
from tests.cluster.retained_prompts import stored
from tests.upgrade.conftest import before_1_2, since_1_1
from tests.upgrade.releases import agent_of

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1200)]


@before_1_2
def test_released_agent_is_listed_as_unconfirmed_and_still_evicts_alone(cluster, released, settings):  # noqa: F811
    [new] = cluster.start(settings=settings)
    old = cluster.launch(seeds=[new.address], settings=settings, program=agent_of(released)).ready()
    cluster.connected()
    wait_until_ready(new)
    ended = command("evict", "--everything", "--cell", agent=new, P2PKV_TOKEN=OPERATOR)
    assert ended.returncode > 1 and f"{old.address}: its version has no" in ended.stdout, ended
    assert "Repeat the command" in ended.stderr
    assert command("evict", "--everything", agent=old, P2PKV_TOKEN=OPERATOR).returncode == 0


@since_1_1
def test_released_agent_takes_a_lease_and_drops_its_reservation(cluster, released):
    [new] = cluster.start()
    old = cluster.launch(seeds=[new.address], program=agent_of(released)).ready()
    cluster.connected()
    visible(cache := new.open(LAYOUT), keys := stored(old.open(LAYOUT)))
    assert cache.retain(keys, lease_id="a").blocks == 20
    assert old.metric("p2pkv_retention_leases") == 1
    assert cache.release("a") == (20, 0)
