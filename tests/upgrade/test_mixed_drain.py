"""Drains between a released agent and a current one, in both directions."""

import pytest

from tests.cluster.admin_api import OPERATOR, ask, drained
from tests.cluster.agents import make_layout, visible
from tests.cluster.blocks import blocks_of, new_keys
from tests.upgrade.releases import agent_of

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1200)]

SIZE = 4096
RED, BLUE = (make_layout(SIZE, tenant=name) for name in ("red", "blue"))


@pytest.mark.parametrize("leaver", ["released", "current"])
def test_drain_hands_over_only_the_receivers_tenant(cluster, released, tmp_path, leaver):
    (tmp_path / "tokens").write_text(f"operator alice {OPERATOR}\n")
    settings = {"http.tokens": tmp_path / "tokens"}
    [old] = cluster.start(1, program=agent_of(released), settings=settings)
    [new] = cluster.start(1, seeds=(old.address,), settings=settings)
    cluster.connected()
    leaving, staying = (old, new) if leaver == "released" else (new, old)
    red, blue, there = leaving.open(RED), leaving.open(BLUE), staying.open(RED)
    keys, own = new_keys(200), new_keys(1)
    for cache, stored in (there, own), (blue, keys), (red, keys):
        assert all(cache.put(stored, blocks_of(stored, SIZE), deadline_ms=30_000))
    visible(there, keys)
    visible(red, own)

    assert ask(leaving, "/v1/drain", OPERATOR)[0] == 200
    state = drained(leaving)
    leaving.kill()
    assert (state["came"], state["refused"]) == (200, 200)
    buffers = [bytearray(SIZE) for _ in keys]
    assert all(there.get_into(keys, buffers)) and buffers == blocks_of(keys, SIZE)
    assert not any(staying.open(BLUE).get_into(keys, buffers))
