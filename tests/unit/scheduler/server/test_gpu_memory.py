"""Placement by GPU memory, on the router's real request path. The engines are simulated, and time is virtual."""

import asyncio
import time
from unittest import mock

import pytest

from p2pkv.scheduler.engines.endpoint import ServedModel
from p2pkv.scheduler.engines.fleet import SCRAPE_INTERVAL_S
from p2pkv.scheduler.policy.profiles import Threshold
from p2pkv.scheduler.routing.placement import Engines
from p2pkv.scheduler.routing.queue import HOLD_S
from p2pkv.scheduler.server import metrics
from p2pkv.scheduler.server.held import PASSED_S
from p2pkv.types import Tier
from tests.unit.scheduler.routing.conversations import Cell, chat
from tests.unit.scheduler.server.simulated_fleet import Fleet, in_virtual_time, new_prompt


@pytest.mark.parametrize("is_foreign", [False, True])
@in_virtual_time
async def test_turn_leaves_its_full_engine_for_an_idle_one(is_foreign):
    fleet = Fleet()
    home, idle = fleet.engines
    history = new_prompt(4_000)
    fleet.cache(history, home)
    if is_foreign:
        fleet.foreign_tokens[home] = [8_000]
    else:
        await fleet.send(new_prompt(8_000), at=home)
    await asyncio.sleep(1)
    turn = await fleet.send(history + [2] * 100)
    assert turn.engine is idle
    assert "pulled=4000" in turn.why and "held" not in turn.why
    fleet.assert_memory_waits(0)


@pytest.mark.parametrize("tier", [Tier.HBM, Tier.DRAM])
@in_virtual_time
async def test_turn_stays_on_a_nearly_idle_fleet(tier):
    """The other engine could fetch the history sooner than the short prompt ahead of it is prefilled."""
    fleet = Fleet()
    home = fleet.engines[0]
    history = new_prompt(4_000)
    fleet.cache(history, home, tier)
    home.pace.begin(time.monotonic(), 0.025)
    assert (await fleet.send(history + [2] * 100)).engine is home


@pytest.mark.parametrize("settings", [{}, {"queue_size": 10}])
@pytest.mark.parametrize("freed", [0, 1])
@in_virtual_time
async def test_request_goes_to_the_first_engine_that_has_room(freed, settings):
    fleet = Fleet(**settings)
    running = await fleet.fill()
    history = new_prompt(4_000)
    fleet.cache(history, fleet.engines[0])
    turn = await fleet.send(history + [2] * 100)
    await asyncio.sleep(3)
    assert turn.engine is None
    await running[freed].end()
    assert turn.engine is fleet.engines[freed], "it is placed without waiting for a scrape or a tick"
    assert "held_for=gpu_memory" in turn.why and "memory_ms" not in turn.why
    fleet.assert_memory_waits(1)


@in_virtual_time
async def test_freed_memory_is_given_to_only_as_many_requests_as_fit():
    fleet = Fleet()
    running = await fleet.fill()
    held = [await fleet.send(new_prompt(4_000)) for _ in range(3)]
    await running[0].end()
    assert [request.engine for request in held] == [fleet.engines[0], fleet.engines[0], None]


@in_virtual_time
async def test_request_is_placed_when_other_routers_requests_end():
    fleet = Fleet()
    fleet.foreign_tokens = {engine: [8_000] for engine in fleet.engines}
    fleet.scrape()
    request = await fleet.send(new_prompt(4_000))
    assert request.engine is None
    del fleet.foreign_tokens[fleet.engines[1]]
    await asyncio.sleep(2 * SCRAPE_INTERVAL_S)
    assert request.engine is fleet.engines[1]


@pytest.mark.parametrize("settings", [{}, {"queue_size": 100}, {"queue_max_s": 1}])
@in_virtual_time
async def test_short_prompts_start_beside_long_answers(settings):
    fleet = Fleet(1, **settings)
    for _ in range(2):
        (await fleet.send(new_prompt(20))).answer_tokens = 1_000
    await asyncio.sleep(12)
    burst = [await fleet.send(new_prompt(20)) for _ in range(15)]
    assert all(request.engine is not None for request in burst)


@in_virtual_time
async def test_request_does_not_wait_for_a_busy_engine_whose_prefill_rate_differs_by_noise():
    fleet = Fleet(queue_size=10)
    busy, free = fleet.engines
    busy.pace.token_s = 1.0e-4
    free.pace.token_s = 1.4e-4
    busy.pace.begin(time.monotonic(), 1.0)
    assert (await fleet.send(new_prompt(8_000))).engine is free


@in_virtual_time
async def test_own_samples_are_not_taken_for_other_clients():
    fleet = Fleet(1)
    await fleet.fill()
    await fleet.send(new_prompt(4_000), samples=16)
    await asyncio.sleep(HOLD_S + 1)
    assert fleet.engines[0].load.waiting == 16
    held = await fleet.send(new_prompt(4_000))
    await asyncio.sleep(2)
    assert held.engine is None
    assert fleet.traffic.released == {"timeout": 1}


@in_virtual_time
async def test_backlog_is_published_by_model_in_sequences():
    fleet = Fleet(3)
    fleet.engines[2].models = {"n": ServedModel("n")}
    for engine in fleet.engines[:2]:
        await fleet.send(new_prompt(8_000), at=engine)
    await fleet.send(new_prompt(4_000), samples=4)
    await fleet.send(new_prompt(4_000))
    page = metrics.render(fleet.traffic)
    assert 'p2pkv_router_num_requests_waiting{model_name="m"} 5.0' in page
    assert 'p2pkv_router_num_requests_waiting{model_name="n"} 0.0' in page
    assert 'p2pkv_router_queue_requests{priority="0"} 2.0' in page


@in_virtual_time
async def test_requests_behind_one_without_room_count_as_held_for_memory():
    fleet = Fleet()
    running = await fleet.fill()
    held = [await fleet.send(new_prompt(4_000)) for _ in range(4)]
    await asyncio.sleep(1)
    fleet.assert_memory_waits(4)
    for request in running:
        await request.end()
    await asyncio.sleep(1)
    assert all("held_for=gpu_memory" in request.why for request in held)


@pytest.mark.parametrize("is_indexed_late", [False, True])
@in_virtual_time
async def test_request_joins_another_routers_request_with_the_same_prefix(is_indexed_late):
    fleet = Fleet()
    fleet.foreign_tokens = {engine: [6_000] for engine in fleet.engines}
    fleet.scrape()
    prefix = new_prompt(6_000)
    fleet.cache(prefix, fleet.engines[1], Tier.DRAM if is_indexed_late else Tier.HBM)
    request = await fleet.send(prefix + new_prompt(50))
    if is_indexed_late:
        assert request.engine is None
        fleet.cache(prefix, fleet.engines[1], Tier.HBM)
        await asyncio.sleep(1)
    assert request.engine is fleet.engines[1]


@in_virtual_time
async def test_prefix_in_free_pages_makes_no_room_beside_own_requests():
    fleet = Fleet()
    prefix = new_prompt(4_000)
    fleet.cache(prefix, fleet.engines[1], Tier.HBM)
    await fleet.fill(6_000)
    fleet.scrape()
    request = await fleet.send(prefix + new_prompt(50))
    assert request.engine is None


@in_virtual_time
async def test_large_fleet_is_not_searched_for_room_at_every_tick():
    fleet = Fleet(1_000)
    fleet.foreign_tokens = {engine: [8_000] for engine in fleet.engines}
    fleet.scrape()
    with mock.patch.object(Engines, "with_room", autospec=True, side_effect=Engines.with_room) as search:
        await fleet.send(new_prompt(4_000))
        await asyncio.sleep(1)
    assert 1 < search.call_count <= 3


@in_virtual_time
async def test_default_queue_releases_a_request_that_never_gets_room():
    fleet = Fleet()
    await fleet.fill()
    request = await fleet.send(new_prompt(4_000))
    await asyncio.sleep(HOLD_S + 1)
    assert "memory_ms=" in request.why and "held_for=gpu_memory" in request.why
    assert fleet.traffic.released == {"timeout": 1}


@pytest.mark.parametrize(
    ("settings", "within_s"),
    [({}, PASSED_S + 1.5), ({"queue_size": 100}, PASSED_S + 1.5)],
)
@in_virtual_time
async def test_small_requests_pass_a_large_one_only_for_a_limited_time(settings, within_s):
    fleet = Fleet(1, **settings)
    await fleet.send(new_prompt(2_000), answer_s=1.2)
    large = await fleet.send(new_prompt(9_000))
    small = []
    for _ in range(int(2 * within_s)):
        small.append(await fleet.send(new_prompt(1_500), answer_s=1.2))
        await asyncio.sleep(0.49)
    assert small[0].engine is not None and "held_for" not in small[0].why
    assert large.engine is not None and "held_for=gpu_memory" in large.why
    assert small[-1].engine is None, "no request joins the large one in the engine's queue"


@in_virtual_time
async def test_time_for_which_a_request_is_passed_ends_before_its_rejection():
    fleet = Fleet(1, queue_size=10, queue_max_s=PASSED_S)
    await fleet.fill()
    request = await fleet.send(new_prompt(4_000))
    await asyncio.sleep(0.6 * PASSED_S)
    await fleet.send(new_prompt(100))
    await asyncio.sleep(0.2 * PASSED_S)
    assert request.engine is not None


@in_virtual_time
async def test_overdue_requests_enter_a_full_engine_one_at_a_time():
    fleet = Fleet(1)
    fleet.foreign_tokens[fleet.engines[0]] = [8_000]
    fleet.scrape()
    held = [await fleet.send(new_prompt(2_500)) for _ in range(3)]
    await asyncio.sleep(PASSED_S + 2)
    assert sum(request.engine is not None for request in held) == 1


@in_virtual_time
async def test_other_routers_do_not_starve_a_request():
    """Their number of requests may stay equal while they take all memory that is freed."""
    fleet = Fleet(1, queue_size=10)
    fleet.foreign_tokens[fleet.engines[0]] = [4_000, 4_000]
    fleet.scrape()
    request = await fleet.send(new_prompt(6_000))
    await asyncio.sleep(PASSED_S / 2)
    assert request.engine is None
    await asyncio.sleep(2)
    assert request.engine is not None


@in_virtual_time
async def test_request_joins_an_engines_queue_in_which_other_routers_wait():
    fleet = Fleet(1)
    fleet.foreign_tokens[fleet.engines[0]] = [8_000, 8_000]
    fleet.scrape()
    assert (await fleet.send(new_prompt(6_000))).engine is not None


@in_virtual_time
async def test_prompt_beyond_the_context_is_not_held_and_counts_only_up_to_it():
    fleet = Fleet(1)
    [engine] = fleet.engines
    engine.context_tokens = 5_000
    await fleet.fill(3_000)
    await fleet.fill(3_000)
    assert (await fleet.send(new_prompt(7_000))).engine is engine
    assert fleet.used_tokens() == [11_000]


@in_virtual_time
async def test_memory_follows_a_retry_and_is_free_afterwards():
    fleet = Fleet()
    request = await fleet.send(new_prompt(4_000))
    request.routed.abandon()
    assert fleet.used_tokens() == [0, 0]
    other = await request.routed.retry(request.routed.order[1:])
    assert other.endpoint.memory.used_tokens == sum(fleet.used_tokens()) == 4_000
    await request.end()
    assert fleet.used_tokens() == [0, 0]


@in_virtual_time
async def test_retry_that_waits_for_memory_says_so():
    fleet = Fleet(queue_size=10)
    running = await fleet.send(new_prompt(8_000), at=fleet.engines[1])
    routed = (await fleet.send(new_prompt(4_000))).routed
    routed.abandon()
    retry = asyncio.create_task(routed.retry(routed.order[1:]))
    await asyncio.sleep(1)
    await running.end()
    await retry
    assert "held_for=gpu_memory" in dict(routed.on_response(200))["x-p2pkv-why"]


@in_virtual_time
async def test_client_that_leaves_as_its_request_is_placed_frees_the_memory():
    fleet = Fleet(1)
    [running] = await fleet.fill()
    held = await fleet.send(new_prompt(4_000))
    running.task.cancel()
    while fleet.used_tokens() != [4_000]:
        await asyncio.sleep(0)
    assert held.engine is None
    await held.end()
    assert fleet.used_tokens() == [0]


def disaggregated_fleet():
    fleet = Fleet(mode="nixl")
    fleet.engines[0].listed_as_prefiller = True
    fleet.cell.router.policy.threshold = Threshold(0)
    return fleet


@pytest.mark.parametrize("steps", [0, 1, 2])
@in_virtual_time
async def test_handoff_frees_both_engines_wherever_it_ends(steps):
    fleet = disaggregated_fleet()
    request = await fleet.send(new_prompt(4_000))
    routed = request.routed
    assert fleet.used_tokens() == [4_000, 4_000]
    if steps >= 1:
        routed.go_to(routed.prefill.handoff.decoder)
        assert fleet.used_tokens() == [4_000, 4_000]
    if steps >= 2:
        routed.end_prefill()
        assert fleet.used_tokens() == [0, 4_000]
    await request.end()
    assert fleet.used_tokens() == [0, 0]


@in_virtual_time
async def test_sidecars_prefill_does_not_count_while_the_decoder_answers():
    fleet = disaggregated_fleet()
    prefiller = fleet.engines[0]
    request = await fleet.send(new_prompt(8_000), has_sidecar=True)
    assert request.routed.prefill.delegated and prefiller.memory.used_tokens == 8_000
    fleet.foreign_tokens[prefiller] = [100]
    await asyncio.sleep(3)
    assert prefiller.memory.used_tokens == 100
    await request.end()
    assert prefiller.memory.used_tokens == 100


async def test_conversation_is_not_drawn_back_to_a_node_with_several_engines():
    cell = Cell()
    shared, neighbor, alone, _ = cell.fleet.all
    neighbor.node = shared.node
    await cell.serve(chat(0), at=0)
    assert (await cell.route(chat(1))).order[0].endpoint is shared, "its neighbor would have to load the history"
    for turn in 1, 2:
        await cell.serve(chat(turn), at=2)
    best = (await cell.route(chat(3))).order[0]
    assert best.endpoint is alone and not best.read_s
