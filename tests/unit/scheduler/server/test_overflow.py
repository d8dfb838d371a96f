"""Where the default queue sends the requests that it can hold no longer, on the router's real request path."""

import asyncio
import math
import time
from types import SimpleNamespace

import pytest

from p2pkv.scheduler.routing.queue import HOLD_S
from p2pkv.wire.causes import Cause
from p2pkv.wire.peer import RecentMisses
from tests.unit.scheduler.server.test_gpu_memory import Fleet, in_virtual_time, new_prompt

ENGINES = 5
PROMPT_TOKENS = 8_000
THRASHING = {Cause.EVICTED: 600, Cause.NEW: 400}


async def full_fleet(computed):
    """Return a fleet without GPU memory, whose agents have recently computed tokens for the given causes."""
    fleet = Fleet(ENGINES)
    await fleet.fill()
    for engine in fleet.engines:
        engine.pace.token_s = 1e-4
        engine.agent_stats = SimpleNamespace(misses=RecentMisses(900, 10_000, computed, [], 900))
    return fleet


async def engines_of(fleet, prompts, **arguments):
    """Send prompts, and return the engines that have them after the longest hold."""
    requests = [await fleet.send(prompt, **arguments) for prompt in prompts]
    await asyncio.sleep(HOLD_S + 1)
    return {request.engine for request in requests}


def uncached_prompts(tokens=PROMPT_TOKENS):
    return [new_prompt(tokens) for _ in range(4 * ENGINES)]


def reports_thrashing(fleet):
    return any("exceed the caches" in message for _, message in fleet.traffic.problems())


@in_virtual_time
async def test_uncached_prompts_queue_at_a_part_of_a_thrashing_fleet():
    fleet = await full_fleet(THRASHING)
    expected = set(fleet.engines[:2])
    fleet.engines.reverse()  # another router may have discovered them in any order
    assert await engines_of(fleet, uncached_prompts()) == expected
    assert reports_thrashing(fleet)


@pytest.mark.parametrize("computed", [{}, {Cause.EVICTED: 100, Cause.NEW: 900}])
@in_virtual_time
async def test_burst_of_new_prompts_uses_all_engines(computed):
    fleet = await full_fleet(computed)
    assert await engines_of(fleet, uncached_prompts()) == set(fleet.engines)
    assert not reports_thrashing(fleet)


@in_virtual_time
async def test_short_prompt_does_not_queue_behind_long_ones():
    fleet = await full_fleet(THRASHING)
    [engine] = await engines_of(fleet, [new_prompt(2_500)])
    assert engine is not None
    assert not reports_thrashing(fleet)


@in_virtual_time
async def test_mostly_cached_prompt_does_not_queue_behind_uncached_ones():
    fleet = await full_fleet(THRASHING)
    prompt = new_prompt(PROMPT_TOKENS)
    home = fleet.engines[-1]
    fleet.cache(prompt[:4_500], home)
    assert await engines_of(fleet, [prompt]) == {home}


@in_virtual_time
async def test_requests_that_cannot_be_held_use_all_engines():
    fleet = await full_fleet(THRASHING)
    assert await engines_of(fleet, uncached_prompts(), has_deadline=True) == set(fleet.engines)


@in_virtual_time
async def test_failing_and_draining_engines_are_replaced():
    fleet = await full_fleet(THRASHING)
    failing, draining, healthy, *_ = fleet.engines
    failing.failed(time.monotonic(), pause_s=math.inf)
    draining.draining = True
    assert await engines_of(fleet, uncached_prompts()) == {healthy}


@in_virtual_time
async def test_other_engines_remain_as_fallbacks():
    fleet = await full_fleet(THRASHING)
    await engines_of(fleet, [new_prompt(PROMPT_TOKENS)])
    decision = fleet.requests[-1].routed._chosen
    assert {candidate.endpoint for candidate in decision.order} == set(fleet.engines)
