"""``router.queue_max_s`` without a queue rejects only on measurements. The router's request path is real."""

import asyncio
import time

import pytest

from p2pkv.scheduler.engines.load import EngineLoad, Prefills
from p2pkv.scheduler.server.request import CONFIRM_S
from tests.unit.scheduler.server.simulated_fleet import Fleet, in_virtual_time, new_prompt

LIMIT_S = 5


async def is_rejected(fleet, tokens=4_000):
    request = await fleet.send(new_prompt(tokens))
    await asyncio.sleep(CONFIRM_S)
    if request.is_open:
        assert request.engine is not None
        return False
    assert request.task.exception().status == 429
    return True


@pytest.mark.parametrize(("running_for_s", "rejects"), [(0, False), (2 * LIMIT_S, True)])
@in_virtual_time
async def test_wait_for_memory_counts_once_requests_are_known_to_take_that_long(running_for_s, rejects):
    fleet = Fleet(queue_max_s=LIMIT_S)
    await fleet.fill()
    await asyncio.sleep(running_for_s)
    assert await is_rejected(fleet) == rejects


@in_virtual_time
async def test_burst_is_limited_once_the_metrics_show_it():
    fleet = Fleet(1, queue_max_s=LIMIT_S)
    fleet.engines[0].memory.duration_s = 60.0
    await fleet.fill()
    assert await is_rejected(fleet)


@pytest.mark.parametrize(("limit_s", "has_deadline"), [(0.2, False), (LIMIT_S, True)])
@in_virtual_time
async def test_wait_for_a_confirmation_exceeds_neither_the_limit_nor_a_gateways_deadline(limit_s, has_deadline):
    fleet = Fleet(1, queue_max_s=limit_s)
    fleet.engines[0].pace.begin(time.monotonic(), 60.0)
    request = await fleet.send(new_prompt(4_000), has_deadline=has_deadline)
    await asyncio.sleep(0.2)
    assert request.engine is not None


@in_virtual_time
async def test_prompts_that_take_less_memory_than_counted_cause_no_rejection():
    """With sliding windows, the router's count is too high until the metrics have corrected it."""
    fleet = Fleet(1, queue_max_s=LIMIT_S)
    fleet.engines[0].memory.duration_s = 60.0
    [running] = await fleet.fill(9_000)
    running.tokens = 1_000
    assert not await is_rejected(fleet, 8_000)


@pytest.mark.parametrize(("token_s", "rejects"), [(0.0, False), (1e-3, True)])
@in_virtual_time
async def test_queued_prefills_count_once_the_prefill_rate_is_measured(token_s, rejects):
    fleet = Fleet(1, queue_max_s=LIMIT_S)
    fleet.engines[0].pace.token_s = token_s
    fleet.engines[0].pace.begin(time.monotonic(), 60.0)
    assert await is_rejected(fleet) == rejects


@pytest.mark.parametrize(("mean_tokens", "rejects"), [(100, False), (8_000, True)])
@in_virtual_time
async def test_other_clients_requests_count_at_the_engines_mean_prefill(mean_tokens, rejects):
    fleet = Fleet(1, queue_max_s=LIMIT_S)
    prefills = Prefills(10, 10 * mean_tokens * 1e-4, 10 * mean_tokens)
    fleet.scrape = lambda: fleet.engines[0].take(EngineLoad(waiting=20, prefills=prefills), time.monotonic())
    fleet.scrape()
    assert await is_rejected(fleet, 8_000) == rejects
