"""A release that overtakes a router's delayed lease, on real agents."""

import pytest

from p2pkv.agent.retention import releases
from p2pkv.wire.retention import EndLease, PlaceLease, Retained, RetentionEnded
from tests.unit.agent.nodes import BLUE, PATIENCE_S

HOUR_MS = 3_600_000


@pytest.mark.parametrize("through_holder", [True, False])
async def test_release_cancels_only_the_leases_that_were_requested_before_it(start, through_holder):
    holder, other = await start(), await start()
    await other.sees(holder, keys := await holder.put(4))
    await holder.sees(other)
    agent, second = (holder, other) if through_holder else (other, holder)

    async def leases_after(lease_id, age_ms):
        await second.network.call(
            agent.node, PlaceLease(BLUE, keys, lease_id, HOUR_MS, [], age_ms), Retained, PATIENCE_S
        )
        return len(holder.plane.retention.table) + len(other.plane.retention.table)

    await agent.network.call(second.node, EndLease(BLUE.tenant, "session"), RetentionEnded, PATIENCE_S)
    assert await leases_after("session", HOUR_MS) == 0
    assert await leases_after("another", HOUR_MS) == 1
    assert await leases_after("session", 0) == 2


def test_the_oldest_release_is_forgotten(monkeypatch):
    monkeypatch.setattr(releases, "RELEASES_MAX", 2)
    recent = releases.RecentReleases()
    for lease_id in "abac":
        recent.record("blue", lease_id, 1.0)
    assert [recent.released_after("blue", each, 0.0) for each in "abc"] == [True, False, True]
    assert not recent.released_after("red", "a", 0.0)
