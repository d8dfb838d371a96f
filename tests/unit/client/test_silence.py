"""A connection tells a hung agent from a slow transfer. Uses real sockets and a scripted agent."""

import contextlib
import math
from types import SimpleNamespace

import pytest

from p2pkv.client import channel
from p2pkv.client.silence import PROBE_ID
from p2pkv.errors import Busy
from p2pkv.wire.engine import MatchKeys, Ok, Store
from p2pkv.wire.limits import KEYS_MAX
from tests.unit.client.scripted import KEY, Agent

LOOKUP, LONG_LOOKUP = (MatchKeys(0, [KEY] * count, False) for count in (1, KEYS_MAX))
TRANSFER = Store(0, [KEY], 1, [0], 1000)


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=100.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(channel, "time", clock)
    return clock


@pytest.fixture
def agent():
    with contextlib.closing(Agent()) as agent:
        yield agent


def submit(agent, message):
    return agent.live.submit(message, lambda response: None)


def test_silence_restarts_with_each_response_and_ends_with_the_last(agent, clock):
    for lookup in [submit(agent, LOOKUP), submit(agent, LOOKUP)]:
        clock.now += 5
        assert agent.live.silent_s() == 5
        agent.say(lookup, Ok())
        assert agent.live.silent_s() == 0
    clock.now += 5
    assert agent.live.silent_s() == 0


@pytest.mark.parametrize("transfers", [1, channel.IN_FLIGHT_MAX])
def test_slow_transfers_count_only_from_an_unanswered_probe(agent, clock, transfers):
    for _ in range(transfers):
        submit(agent, TRANSFER)
        agent.hear()
    agent.live.probe(started := clock.now)
    assert agent.hears_nothing()
    for silent_s in (0, 5, 10):
        clock.now += 5
        agent.live.probe(started)
        assert agent.live.silent_s() == silent_s
    assert agent.hear()[0] == PROBE_ID and agent.hears_nothing()
    agent.say(PROBE_ID, Ok())
    assert agent.live.silent_s() == 0


def test_blocking_request_keeps_waiting_while_the_agent_answers_probes(agent):
    agent.live.watch(3600)
    response = agent.threads.submit(agent.live.request, TRANSFER, Ok, deadline=math.inf)
    request_id, _ = agent.hear()
    for _ in range(2):
        assert agent.hear()[0] == PROBE_ID
        agent.say(PROBE_ID, Ok())
    agent.say(request_id, Ok())
    assert response.result() == Ok()


def test_requests_that_the_client_has_not_fully_sent_do_not_count(agent, clock):
    lookups = []
    with contextlib.suppress(Busy):
        while True:
            lookups.append(submit(agent, LONG_LOOKUP))
    clock.now += 5
    agent.live.probe(0)
    assert agent.live.silent_s() == 5, "the agent does not read its socket"
    agent.sock.recv(1 << 24)
    assert agent.live.silent_s() == 0, "the agent waits for the rest of the lookup"
    for lookup in lookups:
        agent.say(lookup, Ok())
    agent.live.pump()
    clock.now += 5
    assert agent.live.silent_s() == 0


def test_agent_that_has_exited_is_not_silent(agent, clock):
    submit(agent, LOOKUP)
    clock.now += 5
    agent.sock.close()
    assert agent.live.silent_s() == 0
