"""Per-peer circuit breakers: when they open, how they back off, and how probes close them."""

from __future__ import annotations

import random

import pytest

from p2pkv.fetch import breaker
from p2pkv.fetch.breaker import JITTER, PAUSE_MAX_S, PAUSE_S, PROBE_S, Breakers, BreakerState, Fault

NODE = 7


@pytest.fixture
def breakers() -> Breakers:
    return Breakers(random.Random(1))


def test_timeout_opens_at_once_and_other_faults_when_repeated(breakers: Breakers) -> None:
    assert breakers.record_fault(1, Fault.SILENT, 0.0) and not breakers.allows(1, 0.0)
    assert [breakers.record_fault(2, Fault.FAILED, 0.0) for _ in range(3)] == [False, False, True]
    assert [breakers.record_fault(3, Fault.WRONG, 0.0) for _ in range(4)] == [False, False, False, True]
    assert all(breakers.state(node, 0.0) is BreakerState.OPEN for node in (1, 2, 3))
    assert breakers.allows(4, 0.0) and breakers.state(4, 0.0) is BreakerState.CLOSED


def test_success_resets_the_fault_count(breakers: Breakers) -> None:
    for _ in range(10):
        breakers.record_fault(NODE, Fault.FAILED, 0.0)
        breakers.record_fault(NODE, Fault.FAILED, 0.0)
        breakers.record_success(NODE)
    assert breakers.allows(NODE, 0.0)


def test_one_probe_is_allowed_after_the_backoff(breakers: Breakers) -> None:
    breakers.record_fault(NODE, Fault.SILENT, 0.0)
    later = PAUSE_S * (1 + JITTER)
    assert breakers.state(NODE, later) is BreakerState.HALF_OPEN
    assert [breakers.allows(NODE, later) for _ in range(3)] == [True, False, False]
    breakers.record_success(NODE)
    assert breakers.allows(NODE, later) and breakers.allows(NODE, later)


def test_failed_probe_doubles_the_backoff_up_to_a_limit(breakers: Breakers) -> None:
    now = 0.0
    breakers.record_fault(NODE, Fault.SILENT, now)
    pauses = []
    for _ in range(12):
        began = now
        while not breakers.allows(NODE, now):
            now += 0.01
        pauses.append(now - began)
        assert breakers.record_fault(NODE, Fault.FAILED, now), "any fault of a probe"
    for count, pause in enumerate(pauses):
        assert pause == pytest.approx(min(PAUSE_MAX_S, PAUSE_S * 2**count), rel=JITTER + 0.03)


def test_earlier_requests_do_not_extend_the_backoff(breakers: Breakers) -> None:
    breakers.record_fault(NODE, Fault.SILENT, 0.0)
    for _ in range(50):
        assert not breakers.record_fault(NODE, Fault.SILENT, 0.1)
    assert breakers.allows(NODE, PAUSE_S * (1 + JITTER))


def test_lost_probe_is_retried(breakers: Breakers) -> None:
    breakers.record_fault(NODE, Fault.SILENT, 0.0)
    assert breakers.allows(NODE, 1.0)
    assert not breakers.allows(NODE, 1.0 + PROBE_S - 0.1)
    assert breakers.allows(NODE, 1.0 + PROBE_S)


def test_heartbeat_allows_an_early_probe(breakers: Breakers) -> None:
    breakers.record_fault(NODE, Fault.SILENT, 10.0)
    breakers.on_message(NODE, 9.9)
    assert not breakers.allows(NODE, 10.1), "that was before"
    breakers.on_message(NODE, 10.1)
    assert [breakers.allows(NODE, 10.1) for _ in range(2)] == [True, False]


def test_healthy_peers_have_no_state_and_the_table_is_bounded(
    breakers: Breakers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(breaker, "NODES_MAX", 3)
    for node in range(10):
        breakers.record_fault(node, Fault.SILENT, 0.0)
    assert len(breakers._breakers) == 3
    for node in range(10):
        breakers.record_success(node)
    assert not breakers._breakers
    breakers.record_fault(NODE, Fault.SILENT, 0.0)
    breakers.forget(NODE)
    assert breakers.allows(NODE, 0.0)


def test_backoff_does_not_overflow_after_thousands_of_failed_probes(breakers: Breakers) -> None:
    for now in range(0, 200_000, 100):
        assert breakers.allows(1, now) and breakers.record_fault(1, Fault.SILENT, now)
