"""Tests that third-party plugins written for version 1.0.0 keep working."""

from __future__ import annotations

import functools

import pytest

from p2pkv.scheduler import plugins
from p2pkv.scheduler.plugins import Candidate, Endpoint, Request

NAMES = """
    PLUGINS WEIGHTS Request Candidate Endpoint Filter Scorer Picker DrainFilter PredictedTtft PrefixCache QueueDepth
    RunningRequests KvUtilisation NoHitLru SessionAffinity LoraAffinity MaxScore WeightedRandom PowerOfTwo
"""
ENDPOINT_ATTRIBUTES = """
    url address node models draining active answered asked fault stalled seen_at paused_until paused waiting running
    load.waiting load.running load.kv_usage load.asleep pace.token_s pace.sent reads.peers.bytes_per_s
"""


def test_public_names_are_exported() -> None:
    assert set(NAMES.split()) <= set(plugins.__all__) <= set(vars(plugins))


def test_request_and_candidate_keep_their_fields() -> None:
    assert Request._fields[:5] == ("model", "tokens", "blocks", "session", "now")
    fields = ("endpoint", "local", "by_tier", "pulled", "read_s", "queue_s", "prefill_s", "token_s")
    assert Candidate._fields[:8] == fields and hasattr(Candidate, "ttft_s")


def test_candidate_needs_only_its_original_fields() -> None:
    assert Candidate(Endpoint("http://engine:8000"), 0, (0, 0, 0, 0), 0, 1.0, 2.0, 3.0, 0.1).ttft_s == 6.0


@pytest.mark.parametrize("path", ENDPOINT_ATTRIBUTES.split())
def test_endpoint_keeps_its_attributes(path: str) -> None:
    assert functools.reduce(getattr, path.split("."), Endpoint("http://engine:8000")) is not None
