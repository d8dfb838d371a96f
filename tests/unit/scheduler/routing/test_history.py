"""The router's history of which prefixes it sent where, and its report of using it."""

from __future__ import annotations

import json

import pytest

from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.requests.body import RequestBody
from p2pkv.scheduler.requests.routes import COMPLETIONS
from p2pkv.scheduler.routing import history
from p2pkv.scheduler.routing.fallbacks import RECENT_S, Cause, Fallback, Fallbacks
from p2pkv.scheduler.routing.history import GENERATION_S, PrefixHistory, PrefixKeys, prefix_keys

A, B = Endpoint("http://a:8000"), Endpoint("http://b:8000")


def keys(prompt: str, **fields: object) -> PrefixKeys:
    return prefix_keys(RequestBody(COMPLETIONS, "", json.dumps({"model": "m", "prompt": prompt} | fields).encode()))


def test_each_engine_has_the_share_of_a_prompt_that_it_received() -> None:
    sent = PrefixHistory()
    sent.add(keys("x" * 10_000), A, 0.0)
    sent.add(keys("x" * 30_000), B, 0.0)
    shares = sent.shares(keys("x" * 30_000 + "y" * 10_000, temperature=1), 0.0)
    assert 0.25 * 8 / 9 <= shares[A] <= 0.25 and 0.75 * 8 / 9 <= shares[B] <= 0.75


@pytest.mark.parametrize("field", ["model", "cache_salt", "reasoning_effort", "tools", "system"])
def test_requests_that_differ_before_the_prompt_share_nothing(field: str) -> None:
    sent = PrefixHistory()
    sent.add(keys("x" * 10_000), A, 0.0)
    assert not sent.shares(keys("x" * 10_000, **{field: "other"}), 0.0)


def test_removing_a_request_keeps_what_earlier_ones_sent() -> None:
    sent, longer = PrefixHistory(), keys("x" * 40_000)
    sent.add(keys("x" * 10_000), A, 0.0)
    before = sent.shares(longer, 0.0)
    sent.remove(sent.add(longer, A, 0.0), A)
    assert sent.shares(longer, 0.0) == before != {}


def test_old_prefixes_are_forgotten_by_age_and_by_number(monkeypatch: pytest.MonkeyPatch) -> None:
    sent, prompt = PrefixHistory(), keys("x" * 10_000)
    sent.add(prompt, A, 0.0)
    assert sent.shares(prompt, GENERATION_S) and not sent.shares(prompt, 2 * GENERATION_S)
    monkeypatch.setattr(history, "KEYS_MAX", 100)
    for each in prompt, *(keys(f"{number}" * 10_000) for number in range(10)):
        sent.add(each, A, 2 * GENERATION_S)
    assert not sent.shares(prompt, 2 * GENERATION_S)


def test_a_cause_is_counted_always_logged_once_and_reported_while_recent(caplog: pytest.LogCaptureFixture) -> None:
    fallbacks = Fallbacks()
    for now in range(5):
        fallbacks.record(Fallback(Cause.HASHES_UNKNOWN, "a\nname"), now)
    assert fallbacks.counts[Cause.HASHES_UNKNOWN] == 5
    assert [each[-6:] for each in caplog.messages] == ["a?name"]
    assert [kind for kind, _ in fallbacks.recent(10.0)] == ["hashes_unknown"] and not fallbacks.recent(5 + RECENT_S)
