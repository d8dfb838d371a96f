"""The limits of the default queue, on the router's real request path and in virtual time."""

import asyncio
import json
import time

import pytest

from p2pkv.config import Router
from p2pkv.monitor.findings import NOTE, WARNING, as_findings
from p2pkv.scheduler.engines.load import EngineLoad
from p2pkv.scheduler.requests.routes import COMPLETIONS
from p2pkv.scheduler.routing.queue import HOLD_S
from p2pkv.scheduler.server import metrics
from p2pkv.scheduler.server.ext_proc import EndpointPicker
from p2pkv.scheduler.server.request import BODIES, RoutedRequest
from p2pkv.scheduler.server.traffic import Traffic
from tests.unit.scheduler.routing.conversations import Cell
from tests.unit.scheduler.routing.virtual_time import in_virtual_time

GATEWAY_TIMEOUT_S = 30.0


class Overloaded:
    """A router with default settings, whose engines each have a day of work."""

    def __init__(self, **settings):
        cell = Cell()
        self.engines = cell.fleet.all
        self.traffic = Traffic(cell.router, cell, cell.observer, Router(body_max="1MiB", **settings))
        for each in self.engines:
            each.asked = True
            each.pace.begin(time.monotonic(), 86_400.0)

    async def send(self, has_deadline=False, tenant="", **fields):
        async def route():
            with RoutedRequest(self.traffic) as routed:
                routed.add(json.dumps({"model": "m", "prompt": [1] * 2_000} | fields).encode())
                await routed.choose(COMPLETIONS, {"tenant": tenant}, has_deadline=has_deadline)

        task = asyncio.create_task(route())
        await asyncio.sleep(1)
        return task


@in_virtual_time
async def test_request_is_released_before_a_gateway_times_out():
    fleet = Overloaded()
    async with asyncio.timeout(GATEWAY_TIMEOUT_S):
        await (await fleet.send())
    assert 'p2pkv_router_queue_released_total{reason="timeout"} 1.0' in metrics.render(fleet.traffic)
    assert "overload" in dict(fleet.traffic.problems())


@in_virtual_time
async def test_tenant_is_charged_for_every_prompt_of_its_batches():
    fleet = Overloaded(queue_size=100, tenant_header="tenant")
    order = []
    for tenant, prompt in [("batches", [[1] * 100, *[[1] * 2_000] * 9])] * 2 + [("single", [1] * 2_000)] * 4:
        task = await fleet.send(tenant=tenant, prompt=prompt)
        task.add_done_callback(lambda _, tenant=tenant: order.append(tenant))
    for engine in fleet.engines:
        engine.pace.end(0, time.monotonic(), 0)
    await asyncio.sleep(1)
    assert order == ["batches", *["single"] * 4, "batches"]


@in_virtual_time
async def test_each_reason_is_reported():
    fleet = Overloaded()
    for priority in "0", 1:
        await (await fleet.send(priority=priority))
    assert fleet.traffic.released == {"timeout": 1, "priority": 1}
    findings = as_findings(fleet.traffic.problems())
    assert [finding.level for finding in findings if "overloaded" in finding.text] == [WARNING, NOTE]


@in_virtual_time
async def test_request_that_cannot_be_held_suspends_holding_briefly():
    fleet = Overloaded()
    await asyncio.gather(await fleet.send(), await fleet.send(has_deadline=True), await fleet.send())
    assert fleet.traffic.released == {"body_mode": 3}
    await asyncio.sleep(HOLD_S)
    assert not (await fleet.send()).done()


@in_virtual_time
async def test_request_does_not_lose_its_turn_to_other_routers():
    fleet = Overloaded()
    held = await fleet.send()
    for each in fleet.engines:
        assert not held.done()
        each.take(EngineLoad(waiting=50), 0.0)
        await asyncio.sleep(1)
    assert fleet.traffic.released == {"other_clients": 1}


@in_virtual_time
async def test_held_bodies_make_room_for_arriving_ones():
    fleet = Overloaded()
    await fleet.send()
    for _ in range(BODIES):
        RoutedRequest(fleet.traffic).__enter__().add(bytes(fleet.traffic.body_max))
        await asyncio.sleep(1)
    assert fleet.traffic.released == {"memory": 1}


@in_virtual_time
async def test_stopping_picker_releases_its_requests():
    fleet = Overloaded()
    held = await fleet.send()
    await EndpointPicker(fleet.traffic, ready=lambda: True).stop(10.0)
    await held
    assert fleet.traffic.released == {"shutdown": 1}


@pytest.mark.parametrize("paused", [False, True])
@in_virtual_time
async def test_request_is_released_to_a_paused_engine_but_not_to_a_sleeping_one(paused):
    fleet = Overloaded()
    held = await fleet.send()
    for each in fleet.engines:
        each.load, each.generation_paused = EngineLoad(asleep=True), paused
    await asyncio.wait([held])
    assert held.exception() is None if paused else held.exception().status == 503
