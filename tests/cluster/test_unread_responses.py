"""Requests whose responses nobody waits for must not use up a client's connection."""

import select

import pytest

from p2pkv.client import traced, tracing
from p2pkv.client.channel import IN_FLIGHT_MAX
from tests.cluster.blocks import blocks_of, new_keys
from tests.cluster.collector import new_trace
from tests.cluster.traced_layout import BLOCK, LAYOUT

pytestmark = pytest.mark.cluster


def test_traced_local_reads_leave_room_for_other_requests(collector, cluster, caplog):
    [agent] = cluster.start()
    cache, keys = agent.open(LAYOUT), new_keys(1)
    assert all(cache.put(keys, blocks_of(keys, BLOCK)))
    tracing._warn_of_lost_reports.cache_clear()
    agent.stop_tree()
    with traced(new_trace()):
        assert all(cache.get_into(keys, [bytearray(BLOCK)]) == [True] for _ in range(IN_FLIGHT_MAX))
    for _ in range(IN_FLIGHT_MAX // 2):
        cache.submit_match(keys)
    assert caplog.text.count("have no span") == 1


def test_blocking_call_reads_waiting_responses_before_it_reports_busy(cluster):
    [agent] = cluster.start()
    cache, keys = agent.open(LAYOUT), new_keys(1)
    for _ in range(IN_FLIGHT_MAX):
        cache.submit_match(keys)
    assert select.select([cache._client.connection_now()._sock], [], [], 30)[0]
    assert cache.match(keys).anywhere == 0
