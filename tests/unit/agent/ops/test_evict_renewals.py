"""A node confirms its part of a cell-wide eviction only when its renewals cannot restore an object any more."""

import pytest

from p2pkv.agent.ops import evict
from p2pkv.config.settings import Shared
from p2pkv.errors import Busy
from p2pkv.index.hashing import index_keys
from p2pkv.wire.eviction import Selection
from tests.unit.agent.nodes import BLUE


@pytest.mark.parametrize("of_prompt", [False, True])
async def test_eviction_waits_for_a_running_renewal(start, tmp_path, monkeypatch, of_prompt):
    monkeypatch.setattr(evict, "WRITE_WAIT_S", 0)
    node = await start(shared=Shared(url=str(tmp_path)))
    keys = await node.put(1)
    selection = Selection(prompt=[(BLUE, index_keys(BLUE.namespace, keys))]) if of_prompt else Selection()
    node.plane.store.fences[1] = lambda layout: True
    eviction = evict.OperatorEviction(node.plane, dry_run=False)
    await eviction.find_layouts(with_shared=False)
    with node.plane.tiers.lower.shared.store.rewrites.rewriting(BLUE.namespace, keys[0]), pytest.raises(Busy):
        await eviction.evict(selection)
    await eviction.evict(selection)
