"""Hits of ``P2PKVConnector`` that end inside a block, under vLLM's scheduler with real agents.

The scenarios check the KV of every token. The fleet's engines have the larger blocks of context parallelism.
"""

import functools
import math
import warnings

import pytest
from msgspec.structs import replace

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    from vllm.v1.request import RequestStatus

    from p2pkv.connectors.vllm.common.known_faults import HAS_KNOWN_FAULTS
    from p2pkv.connectors.vllm.paged.block_pool import PoolWatch
    from p2pkv.connectors.vllm.paged.lookup import Lookup
    from tests.vllm.schedules.cell import Cell
    from tests.vllm.schedules.generate import has_partial_hits
    from tests.vllm.schedules.run import HAS_KERNEL_CHECKPOINTS, run
    from tests.vllm.schedules.search import SeedFailed, check_seed
    from tests.vllm.sharded_fleet import CountingFleet

from p2pkv.connectors.link.prefill_rate import PrefillPace
from p2pkv.connectors.vllm.paged.partial_search import PartialSearch
from p2pkv.wire.engine_types import PrefillRate
from tests.cluster.agents import Cluster, eventually
from tests.vllm.engine import PATIENCE_MS
from tests.vllm.prompts import prompt_of
from tests.vllm.schedules.scenario import Ask, FailLoad, Finish, Reset, Scenario, Settings, Step

pytestmark = [
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.skipif(HAS_KNOWN_FAULTS, reason="vLLM 0.31 shares only whole blocks"),
]
SETTINGS = Settings(kinds=("state", "full"), match_unit=4, retention=0, pages=128)
TURNS = (7, 11, 13, 27, 33, 37, 38, 64, 65, 70, 110, 113, 127, 140)
LOADS = "loads that end inside a block"
SEEDS = [seed for seed in range(200) if has_partial_hits(seed)]


@pytest.fixture(scope="module")
def cell():
    with Cell() as started:
        yield started


def serve(replica, tokens, **more):
    return [Ask(replica, 0, tokens, **more), Finish(replica)]


def computed(cell, operations, settings=SETTINGS):
    return run(cell, Scenario(settings, operations))["computed tokens"]


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"match_unit": 1, "retention": None},
        {"asynchronous": True, "lagging": True, "drafts": 3},
        {"hosts": 2, "save": False},
        {"kinds": ("state", "full", "fine"), "pages": 512},
        {"kernel_checkpoints": True},
    ],
    ids=str,
)
def test_conversation_that_moves_computes_no_more_than_on_one_engine(cell, changes):
    settings = replace(SETTINGS, **changes)
    moving = [each for turn, tokens in enumerate(TURNS) for each in serve(turn % 2, tokens)]
    staying = [each for tokens in TURNS for each in serve(0, tokens)]
    counts = run(cell, Scenario(settings, moving))
    assert counts["computed tokens"] <= computed(cell, staying, replace(settings, connector="none"))
    assert counts[LOADS] and not counts["failed loads"] and not counts["excused reads"]
    assert bool(counts["states from inside a step"]) == (settings.kernel_checkpoints and HAS_KERNEL_CHECKPOINTS)


def test_next_turn_includes_an_answer_that_has_filled_the_page(cell):
    operations = [*serve(0, 41, outputs=20), *serve(1, 0, turn=True)]
    assert computed(cell, operations) == computed(cell, [*operations[:2], *serve(0, 0, turn=True)])


def test_page_that_was_filled_since_serves_a_state_from_its_middle(cell):
    operations = [*serve(0, 41), *serve(0, 39), *serve(1, 38)]
    assert computed(cell, operations) - computed(cell, operations[:-2]) == 2


def test_page_is_loaded_while_its_request_appends_to_it(cell):
    operations = [Ask(0, 0, 37, outputs=10), Step(0, 6), *serve(1, 47)]
    assert computed(cell, operations, replace(SETTINGS, save=False)) == 37 + 9 + 47 - 36


def test_engine_loads_nothing_that_it_has_itself(cell):
    assert not run(cell, Scenario(SETTINGS, [*serve(0, 37), *serve(0, 42), *serve(0, 42)]))[LOADS]


def test_page_comes_back_from_the_arena(cell):
    assert computed(cell, [*serve(0, 43), Reset(0), *serve(0, 47)]) == 43 + 47 - 40


def test_failed_load_is_recomputed(cell):
    assert run(cell, Scenario(SETTINGS, [*serve(0, 43), FailLoad(1), *serve(1, 47)]))["failed loads"]


def test_engines_that_share_only_whole_blocks_still_hit_beside_the_others(cell, monkeypatch):
    is_new = iter([True, False])
    monkeypatch.setattr("p2pkv.connectors.vllm.paged.scheduler.has_partial_hits", lambda *_: next(is_new))
    operations = [*serve(0, 43), *serve(1, 75), *serve(0, 79)]
    assert computed(cell, operations) == 43 + (75 - 32) + (79 - 64)


def test_fixed_seeds_pass_and_load_inside_blocks(cell):
    assert sum(check_seed(cell, seed)[LOADS] for seed in SEEDS[:6])


def first_page_of_the_block(search, number):
    """Stand in for ``last_unit``, without checking that the page reaches the prefix's end."""
    last = search.end // search._unit_tokens - 1
    block_units = search._groups[number].block_tokens // search._unit_tokens
    cached = (unit for unit in range(last - last % block_units, last) if any(search._between(number, unit, unit + 1)))
    return next(cached, last)


def shared_at_once(on_partial):
    """Return a stand-in for ``on_partial`` that does not wait until the page is written."""

    def share(watch, request, block):
        is_queued = on_partial(watch, request, block)
        if is_queued:
            watch._shared.fill([(block.block_id, watch._unwritten[block.block_id].group, block.block_hash[:-4])])
        return is_queued

    return share


@pytest.mark.long
@pytest.mark.parametrize(
    "guard",
    [
        (PartialSearch, "last_unit", first_page_of_the_block),
        (PoolWatch, "on_partial", shared_at_once(PoolWatch.on_partial)),
    ],
    ids=lambda guard: guard[1],
)
def test_seeds_find_a_removed_guard(cell, monkeypatch, guard):
    monkeypatch.setattr(*guard)
    with pytest.raises(SeedFailed, match="WrongKV"):
        for seed in SEEDS:
            check_seed(cell, seed, shrink_s=0)


# --- attention blocks of 32 tokens, state blocks of 16, and units of 4


@pytest.fixture(scope="module")
def agents():
    with Cluster() as cluster:
        yield cluster.start(2, transport="tcp")


class PartialFleet(CountingFleet):
    def engine(self, node, **options):
        return self.start([node, node], options, kinds=("state", "full"), dcp=2, prefix_match_unit=4)

    def first_turn(self):
        """Return a prompt that node 0 has, with checkpoints at 160, 176 and 184 tokens."""
        prompt = prompt_of(187)
        assert self.engine(0).computes(prompt) == 187
        self.wait_seen(prompt, 184)
        self.expect(new=184, uncacheable=3)
        return prompt


@pytest.fixture
def fleet(agents, tmp_path):
    yield (made := PartialFleet(agents, tmp_path))
    for engine in made.engines:
        engine.close()


def test_engine_query_and_hit_rate_count_the_same_tokens(fleet):
    prompt = fleet.first_turn() + prompt_of(50)
    fleet.wait_seen(prompt, 184)
    assert fleet.engine(1).computes(prompt) == 237 - 184
    fleet.expect(cached=184, new=52, uncacheable=1)
    assert fleet.sources() == {"peer": 184, "computed": 187 + 53}
    assert fleet.saved()[0] == 184


@pytest.mark.parametrize(("overhead_s", "hit"), [(20, 184), (28, 160)])
def test_last_page_is_fetched_only_if_its_own_tokens_are_worth_it(fleet, monkeypatch, overhead_s, hit):
    prompt = fleet.first_turn()
    monkeypatch.setattr(PrefillPace, "seconds", lambda *_: PATIENCE_MS / 1000)  # the lookup's timeout
    second_per_token = PrefillRate(block_us=32_000_000, overhead_us=overhead_s * 1_000_000)
    monkeypatch.setattr(PrefillPace, "of", lambda *_: second_per_token)
    assert fleet.engine(1, cost_aware=True).computes(prompt) == 187 - hit
    fleet.expect(cached=hit, slow_fetch=184 - hit, uncacheable=3)


@pytest.mark.parametrize("is_weighing", [False, True])
def test_whole_blocks_are_loaded_if_the_search_inside_a_block_times_out(fleet, monkeypatch, is_weighing):
    prompt, engine = fleet.first_turn(), fleet.engine(1, cost_aware=True)
    monkeypatch.setattr(PrefillPace, "seconds", lambda *_: PATIENCE_MS / 1000)  # the lookup's timeout
    receiver = Lookup.receiver
    late_responses = []

    def delayed(lookup, group, runs):
        deliver = receiver(lookup, group, runs)
        if lookup.partial is None or lookup.partial.is_weighing != is_weighing:
            return deliver
        lookup.until = 0
        return lambda response: late_responses.append(functools.partial(deliver, response))

    monkeypatch.setattr(Lookup, "receiver", delayed)
    monkeypatch.setattr("p2pkv.connectors.vllm.paged.lookup.REFRESH_S", math.inf)
    request = engine.add(prompt)
    find = functools.partial(engine.scheduler.connector.get_num_new_matched_tokens, request, 0)
    eventually(lambda: find() == (160, True) and late_responses)
    for deliver in late_responses:
        deliver()
    assert find() == (160, True)
    assert engine.computes() == 187 - 160
    fleet.expect(cached=160, lookup_failed=184 - 160, uncacheable=3)


def test_hit_that_vllm_shortens_is_recomputed(fleet, monkeypatch):
    prompt, engine = fleet.first_turn(), fleet.engine(1)
    find = engine.scheduler.connector.get_num_new_matched_tokens

    def shortened(*arguments):
        tokens, asynchronous = find(*arguments)
        return tokens and tokens - 4, asynchronous

    monkeypatch.setattr(engine.scheduler.connector, "get_num_new_matched_tokens", shortened)
    assert engine.computes(prompt) == 187


@pytest.mark.parametrize(("limit", "hit"), [({"max_load_tokens": 183}, 176), ({"max_load_tokens": 184}, 184)])
def test_load_stays_within_the_requests_limit(fleet, limit, hit):
    prompt, engine = fleet.first_turn(), fleet.engine(1)
    engine.add(prompt, extra_args={"kv_transfer_params": limit})
    assert engine.computes() == 187 - hit


def test_hit_leaves_two_tokens_to_kernels_that_need_them(fleet):
    prompt, engine = fleet.first_turn()[:185], fleet.engine(1)
    engine.scheduler.prefill_chunk_alignment = 4
    request = engine.add(prompt)
    assert engine.scheduler.connector.get_num_new_matched_tokens(request, 0) == (176, True)


def test_page_is_not_shared_if_its_request_may_append_tokens_that_it_keeps_private(fleet):
    engine = fleet.engine(0)
    engine.add(prompt := prompt_of(187), extra_args={"kv_transfer_params": {"max_offload_tokens": 185}})
    engine.computes()
    fleet.expect(new=184, uncacheable=3)
    fleet.first_turn()  # whose blocks are announced later
    fleet.wait_seen(prompt, 160)
    assert fleet.engine(1).computes(prompt) == 187 - 160


def test_copy_of_a_state_that_a_failed_step_has_not_written_is_not_shared(fleet):
    engine = fleet.engine(0)
    request = engine.add(prompt := prompt_of(187))
    eventually(lambda: engine.step() or request.num_computed_tokens == 184)
    [(_, copy)] = engine.scheduler.schedule().kv_cache_block_copies  # the workers never run this step
    engine.scheduler.finish_requests(request.request_id, RequestStatus.FINISHED_ABORTED)
    engine.model_executor.collective_rpc("handle_ft_command")
    assert engine.pool.blocks[copy].block_hash is None
    assert engine.computes(prompt) == 187
    fleet.wait_seen(prompt, 184)
    assert fleet.engine(1).computes(prompt) == 3
