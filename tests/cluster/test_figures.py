"""An agent's shares and figures count tenants, engines and requests once, and only while they are there."""

import pytest

from p2pkv.errors import Busy
from tests.cluster.agents import eventually
from tests.cluster.test_pool import LAYOUT
from tests.cluster.test_retention import LIMIT, stored

pytestmark = [pytest.mark.cluster]


def test_departed_tenant_has_no_share_and_no_series(cluster):
    [agent] = cluster.start(1)
    keys = stored(cache := agent.open(LAYOUT), LIMIT)
    with agent.client() as client:
        visitor = client.open(LAYOUT.replace(tenant="visitor"))
        visitor.delete(stored(visitor, 1))
        with pytest.raises(Busy, match="may retain"):
            cache.retain(keys)
        assert "visitor" in str(agent.http("/metrics")[1])
    eventually(lambda: "visitor" not in str(agent.http("/metrics")[1]))
    assert cache.retain(keys).blocks == LIMIT
