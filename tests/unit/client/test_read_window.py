"""A long read keeps several requests in flight, so that the agent fetches while the caller copies."""

import threading
import time

import pytest

from p2pkv.client import Status
from p2pkv.client.gets import REQUESTS_MAX, get_through_agent
from p2pkv.wire.engine import Pinned, ReleaseLease
from tests.unit.client.scripted import BLOCK, KEY, LAYOUT, LONG_S, Agent, got

REQUEST_KEYS = 16


@pytest.fixture
def agent():
    made = Agent()
    yield made
    made.close()


def start_read(agent, requests, copy=lambda part: ()):
    keys = [KEY] * requests * REQUEST_KEYS
    arguments = agent.live, LAYOUT.namespace, keys, BLOCK, copy, time.monotonic() + LONG_S
    return agent.threads.submit(get_through_agent, *arguments, request_keys=REQUEST_KEYS, needs_all=True)


def test_the_next_request_is_sent_before_the_copy(agent):
    may_copy = threading.Event()
    read = start_read(agent, 2, lambda part: () if may_copy.wait(2 * LONG_S) else [0])
    agent.say(agent.asked()[0], got(*range(REQUEST_KEYS)))
    second, _ = agent.asked()
    may_copy.set()
    agent.say(second, got(*range(REQUEST_KEYS), lease=2))
    assert set(read.result()) == {Status.OK}


def test_slow_blocks_hold_up_no_others_within_a_limit(agent):
    copied = []
    read = start_read(agent, REQUESTS_MAX + 1, lambda part: copied.extend(part.blocks()) or ())
    slow = []
    for _ in range(REQUESTS_MAX):
        slow.append(agent.asked()[0])
        agent.say(slow[-1], got(*range(1, REQUEST_KEYS), first=1, lease=len(slow), more=True))
    assert [agent.hear()[1] for _ in range(2)] == [ReleaseLease(REQUESTS_MAX - 1), ReleaseLease(REQUESTS_MAX)]
    assert agent.hears_nothing()
    for request_id in reversed(slow):
        agent.say(request_id, got(0))
    agent.say(agent.asked()[0], got(*range(REQUEST_KEYS)))
    positions = range(len(read.result()))
    assert sorted(copied) == [(position, position % REQUEST_KEYS * BLOCK) for position in positions]
    assert agent.live.in_flight == 0


def test_nothing_is_requested_after_a_miss(agent):
    read = start_read(agent, 2)
    agent.say(agent.asked()[0], Pinned(0, 0, [(0, REQUEST_KEYS, Status.MISS)], b"", BLOCK, False))
    assert Status.OK not in read.result()
    assert agent.hears_nothing()


def test_a_failed_copy_releases_the_leases_of_all_requests(agent):
    read = start_read(agent, 2, lambda part: 1 // 0)
    agent.say(agent.asked()[0], got(*range(REQUEST_KEYS), lease=1))
    second, _ = agent.asked()
    assert isinstance(read.exception(), ZeroDivisionError)
    agent.say(second, got(*range(REQUEST_KEYS), lease=2))
    agent.live.pump()
    assert [agent.hear()[1] for _ in range(2)] == [ReleaseLease(1), ReleaseLease(2)]
