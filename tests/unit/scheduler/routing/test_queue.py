"""The order and the bounds of the router's queue, in virtual time."""

import asyncio
from collections import Counter

import pytest

from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.routing.queue import (
    PREFETCH_AHEAD,
    Attempt,
    Dropped,
    DropReason,
    ReleaseReason,
    RequestQueue,
    Ticket,
)
from tests.unit.scheduler.routing.virtual_time import in_virtual_time


class Fleet:
    """A queue in front of engines that take as many requests per lane as a test allows."""

    def __init__(self, size=100, timeout_s=600.0, thrashing_pools=(), **more):
        self.queue = RequestQueue(size, timeout_s, **more)
        self.queue.thrashing.is_thrashing = lambda pool: pool in thrashing_pools
        self.slots = Counter()
        self.placed, self.prefetched, self.dropped, self.tasks = [], [], {}, {}

    async def send(self, name, cost_s=0.0, **ticket):
        waiter = Waiter(self, name, cost_s, ticket.get("lane", ""))

        async def wait():
            try:
                await self.queue.wait(waiter, Ticket(**ticket))
            except Dropped as dropped:
                self.dropped[name] = dropped.reason

        self.tasks[name] = asyncio.create_task(wait())
        await asyncio.sleep(0.001)
        return waiter

    async def release(self, count, lane=""):
        self.slots[lane] += count
        await asyncio.sleep(0.1)
        return self.placed


class Waiter:
    def __init__(self, fleet, name, cost_s, lane):
        self.fleet, self.name, self.cost_s, self.lane, self.prefers = fleet, name, cost_s, lane, None

    def try_place(self, deferred_s):
        if not self.fleet.slots[self.lane]:
            return Attempt.NO_CAPACITY
        if self.prefers is not None and deferred_s < 5:
            return self.prefers
        self.fleet.slots[self.lane] -= 1
        self.fleet.placed.append(self.name)
        return Attempt.PLACED

    def on_lack_of_memory(self):
        pass

    def prefill_s(self):
        return self.cost_s

    def prefetch(self):
        self.fleet.prefetched.append(self.name)


@in_virtual_time
async def test_higher_priority_goes_first_and_equals_keep_their_order():
    fleet = Fleet()
    for name, priority in ("low", -1), ("first", 0), ("second", 0), ("high", 5):
        await fleet.send(name, priority=priority)
    assert await fleet.release(4) == ["high", "first", "second", "low"]


@in_virtual_time
async def test_new_request_does_not_overtake_when_capacity_has_just_freed():
    fleet = Fleet()
    await fleet.send("old")
    fleet.slots[""] = 1
    await fleet.send("new")
    assert fleet.placed == ["old"]


@in_virtual_time
async def test_tenants_get_equal_prefill_time_however_much_they_send():
    fleet = Fleet()
    for number in range(30):
        await fleet.send(("heavy", number), 3.9, tenant="heavy")
    await fleet.release(5)
    for number in range(30):
        await fleet.send(("light", number), 0.9, tenant="light")
    shares = Counter(tenant for tenant, _ in (await fleet.release(25))[5:])
    assert shares["heavy"] in (4, 5, 6), "a late tenant has no credit, and an early one no debt"


@in_virtual_time
async def test_requests_keep_their_order_unless_their_own_pool_thrashes():
    fleet = Fleet(thrashing_pools=["another model"])
    await fleet.send("cold", 60.0)
    await fleet.send("cached")
    assert await fleet.release(2) == ["cold", "cached"]


@in_virtual_time
async def test_cached_requests_pass_a_cold_one_for_a_limited_time():
    fleet = Fleet(timeout_s=100.0, thrashing_pools=[""])
    await fleet.send("cold", 60.0)
    await asyncio.sleep(49)
    await fleet.send("early")
    await asyncio.sleep(2)
    await fleet.send("late")
    assert await fleet.release(3) == ["early", "cold", "late"]


@in_virtual_time
async def test_cached_requests_pass_a_cold_one_until_the_default_queue_releases_it():
    fleet = Fleet(timeout_s=100.0, thrashing_pools=[""], rejects=False)
    await fleet.send("cold", 60.0)
    await asyncio.sleep(98)
    await fleet.send("late")
    assert await fleet.release(2) == ["late", "cold"]


@in_virtual_time
async def test_request_moves_up_once_its_prefix_is_cached():
    fleet = Fleet(thrashing_pools=[""])
    await fleet.send("cold", 1.0)
    (await fleet.send("sibling", 1.0)).cost_s = 0.0
    await asyncio.sleep(1)
    assert await fleet.release(1) == ["sibling"]


@in_virtual_time
async def test_full_lane_blocks_no_other():
    fleet = Fleet()
    for number in range(50):
        await fleet.send(number, lane="busy model", priority=1)
    await fleet.send("other", lane="idle model")
    assert await fleet.release(1, "idle model") == ["other"]


@in_virtual_time
async def test_requests_that_wait_for_a_busy_engine_block_no_other_and_give_up():
    fleet, busy = Fleet(), Endpoint("http://busy")
    busy.begin(0.0)
    busy.pace.begin(0.0, 1_000.0)
    for number in range(40):
        (await fleet.send(number)).prefers = busy
    await fleet.send("other")
    await fleet.release(41)
    assert await fleet.release(0) == ["other"]
    await asyncio.sleep(10)
    assert len(fleet.placed) == 41


@in_virtual_time
async def test_full_queue_rejects_the_lowest_priority_and_then_the_largest_tenant():
    fleet = Fleet(size=4)
    for name in "a1", "a2", "a3", "a4":
        await fleet.send(name, tenant="a")
    await fleet.send("a5", tenant="a")
    await fleet.send("low", tenant="c", priority=-1)
    await fleet.send("b1", tenant="b")
    await fleet.send("high", tenant="a", priority=1)
    assert fleet.dropped == dict.fromkeys(["a5", "low", "a4", "a3"], DropReason.FULL)
    assert sorted(await fleet.release(9)) == ["a1", "a2", "b1", "high"]


@in_virtual_time
async def test_bodies_are_bounded():
    fleet = Fleet(bytes_max=100)
    for name in "abc":
        await fleet.send(name, size_bytes=40)
    assert fleet.dropped == {"c": DropReason.FULL}


@in_virtual_time
async def test_wait_is_bounded():
    fleet = Fleet(timeout_s=10.0)
    await fleet.send("a")
    await asyncio.sleep(9.9)
    assert not fleet.dropped
    await asyncio.sleep(0.2)
    assert fleet.dropped == {"a": DropReason.TIMEOUT} and not fleet.queue.held()


@in_virtual_time
async def test_default_queue_releases_requests_at_its_limits():
    fleet = Fleet(size=2, timeout_s=10.0, rejects=False)
    for name in "abc":
        await fleet.send(name)
    assert [task.done() for task in fleet.tasks.values()] == [False, False, True]
    assert not fleet.queue.optional_for("") and fleet.queue.optional_for("another model")
    await asyncio.gather(*fleet.tasks.values())
    assert not fleet.dropped and not fleet.queue.dropped and fleet.queue.optional_for("")


@pytest.mark.parametrize("rejects", [False, True])
@in_virtual_time
async def test_suspension_releases_one_pool_of_the_default_queue(rejects):
    fleet = Fleet(rejects=rejects)
    for name in "ab":
        await fleet.send(name, pool=name)
    fleet.queue.suspend("a", ReleaseReason.PRIORITY)
    await asyncio.sleep(1)
    assert [task.done() for task in fleet.tasks.values()] == [not rejects, False]


@pytest.mark.parametrize("wakes_first", [False, True])
@in_virtual_time
async def test_cancelled_request_takes_no_capacity(wakes_first):
    fleet = Fleet()
    await fleet.send("gone")
    await fleet.send("next")
    fleet.slots[""] = 1
    if wakes_first:
        fleet.queue.wake()
    fleet.tasks["gone"].cancel()
    assert await fleet.release(0) == ["next"] and not fleet.queue.held()


@in_virtual_time
async def test_only_the_front_of_the_queue_is_prefetched_and_only_once():
    fleet = Fleet()
    for number in range(20):
        await fleet.send(number)
    await fleet.release(0)
    assert fleet.prefetched == list(range(PREFETCH_AHEAD))
    await fleet.release(2)
    assert fleet.prefetched == list(range(PREFETCH_AHEAD + 2))


@in_virtual_time
async def test_one_pools_backlog_does_not_keep_another_from_being_prefetched():
    fleet = Fleet()
    for number in range(20):
        await fleet.send(number, pool="a", lane="a")
    await fleet.send("other", pool="b", lane="b")
    await fleet.release(0)
    assert fleet.prefetched == [*range(PREFETCH_AHEAD), "other"]


@in_virtual_time
async def test_rejected_client_is_told_the_wait_of_its_own_pool():
    fleet = Fleet(size=1)
    await fleet.send("old", pool="a", lane="a")
    await asyncio.sleep(50)
    with pytest.raises(Dropped) as rejection:
        await fleet.queue.wait(Waiter(fleet, "new", 0.0, "b"), Ticket(pool="b", lane="b"))
    assert rejection.value.retry_after_s < 1


async def send_without_room(fleet, name, **ticket):
    waiter = await fleet.send(name, **ticket)
    waiter.try_place = lambda deferred_s: Attempt.NO_ROOM


@pytest.mark.parametrize(("thrashing_pools", "passing"), [([], ["cold", "cached"]), ([""], ["cached"])])
@in_virtual_time
async def test_request_without_gpu_memory_is_passed_by_none_that_yields_or_has_less_priority(thrashing_pools, passing):
    fleet = Fleet(thrashing_pools=thrashing_pools)
    await send_without_room(fleet, "large")
    await fleet.send("cold", 1.0)
    await fleet.send("low", priority=-1)
    await fleet.send("cached")
    assert await fleet.release(3) == passing
