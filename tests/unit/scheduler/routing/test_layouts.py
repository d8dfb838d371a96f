"""Routing in a fleet whose engines have different layouts, with the real index. Engines are simulated."""

import pytest

from p2pkv.connectors.link.agent_metric import reported_layout
from p2pkv.connectors.pages.groups import as_one_cache
from p2pkv.query.kv_groups import in_layout
from p2pkv.query.types import PromptQuery
from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.engines.load import read_load
from p2pkv.scheduler.policy.profiles import Threshold
from p2pkv.scheduler.routing.placement import Engines
from p2pkv.types import Tier
from tests.unit.scheduler.routing.conversations import Cell, chat, render, tokens_of

AGENT = 'vllm:p2pkv_agent_node{node="2",cache="m",tenant=""} 1\n'


class MixedCell(Cell):
    """Engines 0 and 1 have the layout ``old``, and the others ``new``."""

    def __init__(self, **changes):
        super().__init__()
        self.layouts[0] = self.layouts[0].replace(block_bytes=1024)  # so that a pull is faster than a prefill
        self.layouts.append(self.layouts[0].replace(**(changes or {"engine_format": "new"})))
        self.old, self.new = (reported_layout([each]) for each in self.layouts)
        for engine, layout in zip(self.fleet.all, [self.old, self.old, self.new, self.new], strict=True):
            engine.layout = layout

    def keys(self, messages, layout):
        tokens = tokens_of({"prompt": render(messages)})
        return in_layout(self.observer.resolve(PromptQuery(model="m"), tokens), layout)

    def store(self, messages, layout, node):
        for _, keys in self.keys(messages, layout)[0].stored():
            self.observer.index.apply(node - 1, keys, Tier.DRAM)

    async def credits(self, messages):
        order = {each.endpoint: each for each in (await self.route(messages)).order}
        return ["local" if order[e].local else "pulled" if order[e].pulled else "" for e in self.fleet.all]


async def test_blocks_of_another_layout_are_neither_local_nor_pulled():
    cell = MixedCell()
    cell.fleet.all[2].node = 2
    cell.store(chat(0), cell.old, node=2)
    assert await cell.credits(chat(0)) == ["local", "pulled", "", ""]


async def test_shorter_prefix_of_the_own_layout_counts_in_comparable_blocks():
    cell = MixedCell(block_tokens=64)
    cell.store(chat(0), cell.old, node=2)
    cell.store(chat(0)[:1] + chat(0, seed=1)[1:], cell.new, node=4)
    [at] = [each for each in (await cell.route(chat(0))).order if each.endpoint is cell.fleet.all[2]]
    assert 1_900 < at.local == 16 * sum(at.by_tier) < 2_100


@pytest.mark.parametrize(("layout", "credit"), [(None, "local"), (0, ""), (12345, "")])
async def test_only_an_engine_that_reports_no_layout_gets_the_longest_prefix(layout, credit):
    cell = MixedCell()
    cell.fleet.all[0].layout = layout
    cell.store(chat(0), cell.new, node=2)
    assert (await cell.credits(chat(0)))[0] == credit
    assert (await cell.route(chat(0))).indexed_at(cell.fleet.all[0]) == bool(credit), "otherwise history is kept"


async def test_prompt_in_flight_is_tracked_in_its_engines_layout():
    cell = MixedCell()
    for engine in cell.fleet.all[0], cell.fleet.all[2]:
        chosen = await cell.route(chat(0))
        cell.router.picked(chosen, next(each for each in chosen.order if each.endpoint is engine))
    assert await cell.credits(chat(0)) == ["local", "", "local", ""]


async def test_later_turns_are_not_assumed_in_a_layout_that_did_not_serve_them():
    cell = MixedCell()
    for turn in range(3):
        chosen = await cell.route(chat(turn))
        at = next(each for each in chosen.order if each.endpoint is cell.fleet.all[2])
        cell.router.picked(chosen, at).until = 0  # the prefill has ended
        if not turn:
            cell.store(chat(0), cell.old, node=2)
    match = (await cell.route(chat(3))).match.of(cell.fleet.all[0])
    assert not cell.waited and match.reach == len(match.keys)


async def test_holder_is_shortlisted_among_idle_neighbors_of_another_layout():
    cell, engines = MixedCell(), [Endpoint(f"http://e{number}:1", 2) for number in range(40)]
    for each in engines:
        each.models, each.layout = cell.fleet.all[0].models, cell.new
    engines[0].layout, engines[0].active, cell.engines = cell.old, 1, Engines(engines)
    cell.store(chat(0), cell.old, node=2)
    assert (await cell.route(chat(0))).order[0].endpoint is engines[0]


async def test_handoff_through_the_cell_needs_equal_layouts():
    cell = MixedCell()
    cell.add_prefiller()
    cell.router.policy.threshold = Threshold(0, 0)
    for decoder, hands_off in (0, False), (2, True):
        cell.engines = cell.engines._replace(decoders=[cell.fleet.all[decoder]])
        chosen = await cell.route(chat(0))
        assert (chosen.handoff is not None) == hands_off
    cell.store(chat(0), cell.old, node=2)
    assert not cell.router.is_cached(chosen.prepared.prompt.reading, cell.fleet.all[3])


def test_hybrid_engines_that_differ_in_one_group_have_separate_caches():
    cell = MixedCell()
    lead = cell.layouts[0].replace(engine="vllm-pages")
    one, other = (as_one_cache([lead, lead.replace(group=1, window_tokens=1, order=tp)]) for tp in ("tp2", "tp4"))
    cell.layouts[:] = one + other
    assert [list(each.groups) for each in cell.keys(chat(0), reported_layout(other))] == [other]


@pytest.mark.parametrize(
    ("text", "layout"),
    [
        (AGENT, None),
        (AGENT + "vllm:p2pkv_layout_id 4.503599627370495e+15", (1 << 52) - 1),
        ("sglang:p2pkv_layout_id 7", 7),
        (AGENT + "vllm:p2pkv_layout_id 0", 0),
        ('vllm:p2pkv_sharing_disabled{check="x"} 1\nvllm:p2pkv_layout_id 0', 0),
        ("vllm:p2pkv_layout_id 0", None),
        ('vllm:p2pkv_layout_id{engine="0"} 7\nvllm:p2pkv_layout_id{engine="1"} 0', 7),
        ('vllm:p2pkv_layout_id{engine="0"} 7\nvllm:p2pkv_layout_id{engine="1"} 8', None),
    ],
)
def test_layout_is_read_from_the_metrics(text, layout):
    assert read_load(text).layout == layout
