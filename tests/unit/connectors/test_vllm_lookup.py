"""Tests of the tier's table of lookup results. They do not need vLLM."""

from __future__ import annotations

import pytest

from p2pkv.connectors.vllm.tier.lookup import DEFERRALS_MAX, LOADS_MAX, RECHECK_S, STALE_S, LookupState, LookupTable

KEYS = [bytes([i]) * 8 for i in range(6)]
POSITIONS = {key: 16 * (i + 1) for i, key in enumerate(KEYS)}


@pytest.fixture
def table() -> LookupTable:
    return LookupTable(deadline_s=0.05, requests_max=4, queries_max=3)


def ask(table: LookupTable, key: bytes, *, question: int, now: float, request: str = "a") -> list[bytes]:
    keys = table.keys_to_query(request, key, POSITIONS, 0)
    table.query_sent(request, keys, question, now)
    return keys


def test_first_query_covers_the_key_and_all_later_ones(table: LookupTable) -> None:
    assert ask(table, KEYS[2], question=1, now=0.0) == KEYS[2:]


def test_second_query_covers_a_group_that_is_scanned_backward(table: LookupTable) -> None:
    assert ask(table, KEYS[5], question=1, now=0.0) == KEYS[5:]
    assert sorted(ask(table, KEYS[4], question=2, now=0.0)) == KEYS[:5]


def test_key_without_a_position_is_queried_alone(table: LookupTable) -> None:
    assert table.keys_to_query("a", b"unknown-", POSITIONS, 0) == [b"unknown-"]


def test_results_are_per_key_and_may_have_gaps(table: LookupTable) -> None:
    ask(table, KEYS[0], question=1, now=0.0)
    assert table.check("a", KEYS[3], 0.01) is LookupState.PENDING
    assert table.record_response(1, ["local", None, "peer", None, "local", None], 0.02) == pytest.approx(0.02)
    found = [table.check("a", key, 0.03) for key in KEYS]
    assert found == [
        LookupState.LOCAL,
        LookupState.MISS,
        LookupState.PEER,
        LookupState.MISS,
        LookupState.LOCAL,
        LookupState.MISS,
    ]


def test_results_are_per_request(table: LookupTable) -> None:
    ask(table, KEYS[0], question=1, now=0.0)
    table.record_response(1, ["local"] * 6, 0.0)
    assert table.check("b", KEYS[0], 0.0) is LookupState.UNKNOWN


def test_timed_out_query_stays_a_miss(table: LookupTable) -> None:
    ask(table, KEYS[0], question=1, now=0.0)
    assert table.check("a", KEYS[0], 0.049) is LookupState.PENDING
    assert table.check("a", KEYS[0], 0.05) is LookupState.MISS
    assert table.timeouts == 6
    assert table.record_response(1, ["local"] * 6, 0.06) is None
    assert table.check("a", KEYS[0], 0.06) is LookupState.MISS


def test_timeout_of_one_query_does_not_affect_another(table: LookupTable) -> None:
    ask(table, KEYS[3], question=1, now=0.0)
    ask(table, KEYS[0], question=2, now=0.04)
    assert table.check("a", KEYS[3], 0.05) is LookupState.MISS
    assert table.check("a", KEYS[0], 0.05) is LookupState.PENDING


def test_a_failed_load_stays_a_miss_even_after_rescheduling(table: LookupTable) -> None:
    ask(table, KEYS[0], question=1, now=0.0)
    table.record_response(1, ["local"] * 6, 0.0)
    table.load_failed("a", [KEYS[1]])
    table.scheduled("a")
    assert table.check("a", KEYS[1], 0.0) is LookupState.MISS
    assert table.check("a", KEYS[0], 0.0) is LookupState.UNKNOWN
    assert KEYS[1] not in table.keys_to_query("a", KEYS[0], POSITIONS, 0)


def test_scheduling_drops_results_and_finishing_drops_all_state(table: LookupTable) -> None:
    ask(table, KEYS[0], question=1, now=0.0)
    table.record_response(1, ["local"] * 6, 0.0)
    table.scheduled("a")
    assert len(table) == 0
    table.loading("a")
    table.load_failed("a", KEYS)
    table.finished("a")
    assert len(table) == 0


def test_response_for_a_finished_request_is_dropped(table: LookupTable) -> None:
    ask(table, KEYS[0], question=1, now=0.0)
    table.finished("a")
    assert table.record_response(1, ["local"] * 6, 0.0) is None
    assert table.lost(1) == 0
    assert len(table) == 0


def test_lost_query_is_a_miss(table: LookupTable) -> None:
    ask(table, KEYS[0], question=1, now=0.0)
    assert table.lost(1) == 6
    assert table.check("a", KEYS[5], 0.0) is LookupState.MISS


def test_unsent_query_is_a_miss_until_the_request_is_scheduled(table: LookupTable) -> None:
    table.query_not_sent("a", KEYS)
    assert table.check("a", KEYS[0], 0.0) is LookupState.MISS
    table.scheduled("a")
    assert table.check("a", KEYS[0], 0.0) is LookupState.UNKNOWN


def test_requests_and_queries_are_bounded(table: LookupTable) -> None:
    for i in range(10):
        ask(table, KEYS[0], question=i, now=0.0, request=f"r{i}")
    assert len(table) == 4
    # The oldest queries were dropped: their responses are ignored, and their requests time out.
    assert table.record_response(6, ["local"] * 6, 0.0) is None
    assert table.record_response(9, ["local"] * 6, 0.0) is not None


def test_evicted_block_is_counted_and_reloaded_a_bounded_number_of_times(table: LookupTable) -> None:
    for _ in range(LOADS_MAX):
        assert table.may_load("a", KEYS[0]) and table.may_load("a", KEYS[0])
        table.loaded("a", KEYS[:1])
    assert not table.may_load("a", KEYS[0])
    assert table.evicted == LOADS_MAX


def test_recheck_that_finds_a_block_drops_only_the_misses(table: LookupTable) -> None:
    ask(table, KEYS[0], question=1, now=0.0)
    table.record_response(1, ["local"] + [None] * 5, 0.0)
    assert not table.recheck_is_due("a", RECHECK_S)
    assert table.recheck_is_due("a", STALE_S)
    table.recheck_sent("a", 2, STALE_S)
    assert table.confirm_misses("a", STALE_S), "a request with recent answers keeps its place in the queue"
    table.record_response(2, ["peer"], STALE_S)
    assert not table.confirm_misses("a", STALE_S)
    assert ask(table, KEYS[1], question=3, now=STALE_S) == KEYS[1:]
    assert table.check("a", KEYS[0], STALE_S) is LookupState.LOCAL


def test_waits_for_rechecks_are_bounded_in_time_and_number(table: LookupTable) -> None:
    table.query_not_sent("a", KEYS)
    for number in range(DEFERRALS_MAX + 1):
        table.recheck_sent("a", number, now := 10.0 * number)
        assert table.confirm_misses("a", now) is (number == DEFERRALS_MAX)
        assert table.confirm_misses("a", now + 0.06)
        table.record_response(number, [None], now + 0.06)


def test_lookup_timeout_is_bounded_by_prefill_time(table: LookupTable) -> None:
    table.query_sent("a", KEYS[:1], 1, 0.0, 0.01)
    assert table.check("a", KEYS[0], 0.009) is LookupState.PENDING
    assert table.check("a", KEYS[0], 0.011) is LookupState.MISS
