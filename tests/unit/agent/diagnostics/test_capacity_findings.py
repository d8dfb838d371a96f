"""Real agents say why they cannot use memory."""

from p2pkv.agent.diagnostics.node import own_findings
from p2pkv.config.settings import Disk, Store
from tests.unit.agent.nodes import ARENA_BLOCKS, BLOCK, BLUE


def texts(node, name):
    return [each.text for each in own_findings(node.plane, node.diagnostics.history) if each.name == name]


async def test_peers_with_other_tiers_are_named(start, tmp_path):
    await (node := await start()).sees(await start())
    assert not texts(node, "pool-split")
    await node.sees(await start(disk=Disk(path=(str(tmp_path),), capacity="64MiB")))
    assert "with 1 of 2 peers" in texts(node, "pool-split")[0]


async def test_full_arena_without_eviction_blames_no_reader(start):
    node = await start(store=Store(capacity=f"{ARENA_BLOCKS * BLOCK}", eviction="none"))
    await node.put(ARENA_BLOCKS)
    node.plane.tiers.blocks.reserve_range(BLUE.namespace, [bytes(16)])
    assert texts(node, "arena-full")[0].endswith("store.eviction is none")
