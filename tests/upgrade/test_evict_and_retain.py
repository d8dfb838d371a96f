"""Lease reservations in a cell with an agent of a released version."""

import pytest

from tests.cluster.agents import visible
from tests.cluster.pools import LAYOUT
from tests.cluster.retained_prompts import stored
from tests.upgrade.releases import agent_of

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1200)]


def test_released_agent_takes_a_lease_and_drops_its_reservation(cluster, released):
    [new] = cluster.start()
    old = cluster.launch(seeds=[new.address], program=agent_of(released)).ready()
    cluster.connected()
    visible(cache := new.open(LAYOUT), keys := stored(old.open(LAYOUT)))
    assert cache.retain(keys, lease_id="a").blocks == 20
    assert old.metric("p2pkv_retention_leases") == 1
    assert cache.release("a") == (20, 0)
