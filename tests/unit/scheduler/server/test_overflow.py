"""Where the default queue sends the requests that it can hold no longer, on the router's real request path."""

import asyncio
import math
import time
from collections import Counter

import pytest

from p2pkv.scheduler.plugins import Request
from p2pkv.scheduler.routing.overflow import ANSWER_S, WAIT_MAX_S, overflow_engines
from p2pkv.scheduler.routing.placement import Engines
from p2pkv.scheduler.routing.queue import HOLD_S
from p2pkv.scheduler.server import metrics
from p2pkv.types import Tier
from tests.unit.scheduler.server.simulated_fleet import Fleet, in_virtual_time, new_prompt

ENGINES = 5
PROMPT_TOKENS = 8_000
SLOW_TOKEN_S = (WAIT_MAX_S / 2.5 - ANSWER_S) / PROMPT_TOKENS
"""A prefill time at which three waiting prompts fill an overflow engine."""


async def full_fleet(thrashes=True, token_s=1e-4, **settings):
    """Return a fleet without GPU memory. If it ``thrashes``, that lasts, and most of its requests count as cached."""
    fleet = Fleet(ENGINES, **settings)
    await fleet.fill()
    if thrashes:
        fleet.traffic.queue.thrashing.is_thrashing = lambda pool: True
        fleet.traffic.queue.thrashing.cached_share = lambda pool: 0.8
    for engine in fleet.engines:
        engine.pace.token_s = token_s
    return fleet


async def hit_once(fleet, prompts):
    """Have the router see prompts as cached, and evict them."""
    for prompt in prompts:
        fleet.cache(prompt, fleet.engines[0])
        await (await fleet.send(prompt)).end()
        fleet.cache(prompt, fleet.engines[0], Tier.GONE)
    return prompts


async def engines_of(fleet, prompts, **arguments):
    """Send prompts, and return how many each engine has after the longest hold."""
    requests = [await fleet.send(prompt, **arguments) for prompt in prompts]
    await asyncio.sleep(HOLD_S + 1)
    return Counter(request.engine for request in requests)


def uncached_prompts():
    return [new_prompt(PROMPT_TOKENS) for _ in range(4 * ENGINES)]


def assert_overflows(fleet, count):
    assert f"p2pkv_router_queue_overflows_total {count}.0" in metrics.render(fleet.traffic)
    is_reported = any("exceed the caches" in message for _, message in fleet.traffic.problems())
    assert is_reported == bool(count)
    assert sum("overflow=1" in request.why for request in fleet.requests) == count


@in_virtual_time
async def test_uncached_prompts_queue_at_a_subset_of_a_thrashing_fleet():
    fleet = await full_fleet()
    expected = set(fleet.engines[:2])
    fleet.engines.reverse()  # another router may have discovered them in any order
    assert set(await engines_of(fleet, uncached_prompts())) == expected
    assert_overflows(fleet, 20)


@in_virtual_time
async def test_sessions_that_return_evicted_overflow():
    fleet = await full_fleet(thrashes=False)
    evicted = await hit_once(fleet, uncached_prompts())
    assert set(await engines_of(fleet, evicted)) == set(fleet.engines[:2])


@in_virtual_time
async def test_burst_of_new_prompts_after_an_overload_uses_all_engines():
    fleet = await full_fleet(thrashes=False)
    for prompt in await hit_once(fleet, uncached_prompts()[:ENGINES]):
        await (await fleet.send(prompt)).end()
    assert fleet.traffic.queue.thrashing.is_thrashing("m")
    assert await engines_of(fleet, uncached_prompts()) == dict.fromkeys(fleet.engines, 4)
    assert_overflows(fleet, 0)


@in_virtual_time
async def test_batch_of_evicted_prompts_uses_all_engines_if_no_cached_turn_needs_them():
    fleet = await full_fleet(thrashes=False)
    evicted = await hit_once(fleet, uncached_prompts())
    await asyncio.sleep(400)
    assert await engines_of(fleet, evicted) == dict.fromkeys(fleet.engines, 4)
    assert fleet.traffic.queue.thrashing.is_thrashing("m")
    assert_overflows(fleet, 0)


@in_virtual_time
async def test_requests_with_a_priority_release_the_others_only_if_they_could_fill_all_engines():
    fleet = await full_fleet()
    held = await fleet.send(new_prompt(PROMPT_TOKENS))
    for engine in 2 * fleet.engines:
        request = await fleet.send(new_prompt(100), priority=1, at=engine)
        assert request.engine is not None
        await request.end()
    assert not fleet.traffic.released
    for engine in [*fleet.engines, fleet.engines[0]]:
        assert held.engine is None
        await fleet.send(new_prompt(100), priority=1, at=engine)
    assert held.engine is not None


@in_virtual_time
async def test_cached_turn_starts_while_uncached_prompts_wait():
    fleet = await full_fleet()
    running = list(fleet.requests)
    await engines_of(fleet, uncached_prompts())
    prompt = new_prompt(PROMPT_TOKENS)
    fleet.cache(prompt, fleet.engines[0])
    turn = await fleet.send(prompt)
    for request in running:
        await request.end()
    await asyncio.sleep(1)
    assert turn.engine in fleet.engines[2:]
    assert "memory_ms" not in turn.why


@in_virtual_time
async def test_fleet_that_does_not_thrash_uses_all_engines():
    fleet = await full_fleet(thrashes=False)
    fleet.traffic.queue.thrashing.cached_share = lambda pool: 0.8
    assert set(await engines_of(fleet, uncached_prompts())) == set(fleet.engines)
    assert_overflows(fleet, 0)


@pytest.mark.parametrize("pause_s", [0, 60], ids=["within one scrape", "slowly"])
@in_virtual_time
async def test_next_engine_takes_the_overflow_when_waits_reach_their_limit(pause_s):
    fleet = await full_fleet(token_s=SLOW_TOKEN_S)
    for _ in range(10):
        await fleet.send(new_prompt(PROMPT_TOKENS))
        await asyncio.sleep(pause_s)
    await asyncio.sleep(HOLD_S + 1)
    assert [engine.load.waiting for engine in fleet.engines] == [3, 3, 3, 1, 0]


@in_virtual_time
async def test_long_answers_count_toward_the_limit():
    fleet = await full_fleet()
    for engine in fleet.engines:
        engine.memory.duration_s = WAIT_MAX_S / 2.5
    prompts = [new_prompt(PROMPT_TOKENS) for _ in range(9)]
    assert await engines_of(fleet, prompts) == dict.fromkeys(fleet.engines[:3], 3)


@in_virtual_time
async def test_backlog_beyond_all_limits_is_spread_evenly_and_later_prompts_overflow_again():
    fleet = await full_fleet(token_s=SLOW_TOKEN_S)
    assert await engines_of(fleet, uncached_prompts()) == dict.fromkeys(fleet.engines, 4)
    assert_overflows(fleet, 15)
    for request in fleet.requests[ENGINES:]:
        await request.end()
    fleet.scrape()
    [engine] = await engines_of(fleet, [new_prompt(PROMPT_TOKENS)])
    assert engine in fleet.engines[:2]
    assert_overflows(fleet, 16)


@in_virtual_time
async def test_wait_counts_other_routers_requests_at_the_length_of_the_queued_prompts():
    fleet = await full_fleet(token_s=SLOW_TOKEN_S)
    fleet.foreign_tokens = {engine: [PROMPT_TOKENS] * 3 for engine in fleet.engines[:2]}
    fleet.scrape()
    shorter = Request("m", PROMPT_TOKENS // 10, now=time.monotonic())
    assert overflow_engines(Engines(fleet.engines), fleet.engines, shorter, 0.8) == [fleet.engines[2]]


@in_virtual_time
async def test_overflow_requests_give_up_their_bodies_before_the_queue_is_suspended():
    fleet = await full_fleet(body_max="128KiB")
    await engines_of(fleet, [new_prompt(PROMPT_TOKENS)])
    assert not fleet.requests[-1].routed.memory_is_short
    await engines_of(fleet, [new_prompt(PROMPT_TOKENS) for _ in range(9)])
    assert fleet.requests[-1].routed.memory_is_short
    assert not fleet.requests[0].routed.memory_is_short
    assert fleet.traffic.released == {"timeout": 10}


@in_virtual_time
async def test_short_prompt_does_not_queue_behind_long_ones():
    fleet = await full_fleet()
    await engines_of(fleet, [new_prompt(2_500)])
    assert fleet.traffic.released == {"timeout": 1}
    assert_overflows(fleet, 0)


@in_virtual_time
async def test_cached_prompt_starts_no_queue_at_another_engine():
    fleet = await full_fleet()
    prompt = new_prompt(PROMPT_TOKENS)
    fleet.cache(prompt, fleet.engines[-1])
    [engine] = await engines_of(fleet, [prompt])
    assert engine in fleet.engines[:2]


@in_virtual_time
async def test_cached_prompts_count_toward_the_limit_in_full():
    fleet = await full_fleet(token_s=SLOW_TOKEN_S)
    prompts = [new_prompt(PROMPT_TOKENS) for _ in range(9)]
    for prompt in prompts:
        fleet.cache(prompt, fleet.engines[0])
    assert await engines_of(fleet, prompts) == dict.fromkeys(fleet.engines[:3], 3)


@in_virtual_time
async def test_pool_with_prefillers_has_no_overflow_engines():
    fleet = await full_fleet()
    request = Request("m", PROMPT_TOKENS, now=time.monotonic())
    flat = Engines(fleet.engines)
    disaggregated = Engines(fleet.engines[1:], fleet.engines[:1])
    assert overflow_engines(flat, flat.decoders, request, 0.8) == fleet.engines[:2]
    assert not overflow_engines(disaggregated, disaggregated.decoders, request, 0.8)


@in_virtual_time
async def test_requests_that_cannot_be_held_use_all_engines():
    fleet = await full_fleet()
    assert set(await engines_of(fleet, uncached_prompts(), has_deadline=True)) == set(fleet.engines)


@in_virtual_time
async def test_one_failing_overflow_engine_starts_no_queue_at_another():
    fleet = await full_fleet()
    fleet.engines[0].failed(time.monotonic(), pause_s=math.inf)
    assert set(await engines_of(fleet, uncached_prompts())) == {fleet.engines[1]}


@in_virtual_time
async def test_failing_and_draining_engines_are_replaced():
    fleet = await full_fleet()
    failing, draining, healthy, *_ = fleet.engines
    failing.failed(time.monotonic(), pause_s=math.inf)
    draining.draining = True
    assert set(await engines_of(fleet, uncached_prompts())) == {healthy}


@in_virtual_time
async def test_other_engines_remain_as_fallbacks():
    fleet = await full_fleet()
    await engines_of(fleet, uncached_prompts())
    order = [candidate.endpoint for candidate in fleet.requests[-1].routed._chosen.order]
    assert set(order[:2]) == set(fleet.engines[:2])
    assert set(order[2:]) == set(fleet.engines[2:])
