"""The capacity curve counts the pages of only those engines that can save late."""

from __future__ import annotations

import json
from contextlib import closing

from p2pkv.connectors.pages.pool import SharedPool
from tests.cluster.agents import eventually
from tests.cluster.blocks import new_keys
from tests.pages.engine import LAYOUT, PATIENCE_S


def test_curve_counts_only_the_pages_of_engines_that_save_late(cluster, start):
    [agent] = cluster.start()
    eager = start(agent, pages=64, save=True)
    workers = eager.pool._workers

    def added_bytes():
        curve = json.loads(agent.http("/v1/status")[1])["curve"]
        return curve and curve["added_hbm_bytes"]

    with closing(SharedPool(agent.socket, "late", [LAYOUT], workers, pages=16, save=True, can_save_late=True)):
        agent.open().match(new_keys(1), deadline_ms=30_000)
        assert eventually(added_bytes, PATIENCE_S) == 16 * LAYOUT.block_bytes
