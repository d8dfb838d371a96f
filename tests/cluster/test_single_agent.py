"""An agent without peers reports what its engines still share."""

import json

import pytest

from tests.cluster.agents import Cluster

pytestmark = [pytest.mark.cluster]


def test_the_alone_finding_says_that_local_engines_share(cluster: Cluster) -> None:
    [agent] = cluster.start()
    status = json.loads(agent.http("/v1/status")[1])
    texts = {finding["name"]: finding["text"] for finding in status["findings"]}
    assert "engines share blocks with each other" in texts["alone"]
