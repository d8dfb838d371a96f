import contextlib

import pytest

from p2pkv.agent.placement import eviction
from p2pkv.store.eviction.advisor import ARRIVAL_TIMEOUT_S
from p2pkv_benchmarks.sim import virtual_time
from tests.unit.agent.placement.cell import Cell


def prompt_of(name, blocks):
    return [f"{name}-{number}".encode().ljust(32) for number in range(blocks)]


async def cell_with(prompt):
    """Return a cell, the prompt's home, and a node that saves late."""
    cell = Cell(1, lambda node: contextlib.nullcontext(), has_disks=False)
    home, late, _ = cell.nodes
    home.pool.on_lookup(home.chain(prompt))
    await cell.settle()
    home.put(prompt)
    late.placement.shortage.is_short = True
    late.engine.is_late = True
    await late.engine.report()
    return cell, home, late


def needed_blocks(node, prompt):
    return node.store.core.needed(node.namespace, prompt).count(1)


@pytest.mark.parametrize("lookups_ahead", [0, 3])
def test_resident_prompt_is_claimed_behind_other_lookups(monkeypatch, lookups_ahead):
    monkeypatch.setattr(eviction, "STEP_BLOCKS", 8)

    async def run():
        prompt = prompt_of("claimed", 16)
        cell, home, late = await cell_with(prompt)
        await late.engine.fill(prompt, is_reported=True)
        for number in range(lookups_ahead):
            late.pool.on_lookup(late.chain(prompt_of(number, 10)))
        late.pool.on_lookup(late.chain(prompt))
        await cell.settle()
        assert needed_blocks(home, prompt) == 0

    virtual_time.run(run())


def test_prompt_is_claimed_after_a_long_wait_for_pages():
    async def run():
        prompt = prompt_of("claimed", 16)
        cell, home, late = await cell_with(prompt)
        late.pool.on_lookup(late.chain(prompt))
        await cell.settle()
        cell.now += 2 * ARRIVAL_TIMEOUT_S
        late.pool.tick()
        assert needed_blocks(home, prompt) == len(prompt)
        await late.engine.fill(prompt, is_reported=True)
        assert needed_blocks(home, prompt) == 0

    virtual_time.run(run())
