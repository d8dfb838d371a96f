"""A faulty third-party plugin never fails a request, and is reported by name."""

import sys
from types import SimpleNamespace

import pytest

from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.plugins import Candidate, Request
from p2pkv.scheduler.policy.config_file import PickerConfig, Plugin
from p2pkv.scheduler.policy.pipeline import RoutingPolicy

REQUEST = Request("model", 100)
CANDIDATES = [Candidate(Endpoint(f"http://e{n}:80", n), 0, (0, 0, 0, 0), 0, 0.0, 0.0, 1.0, 0.01) for n in (1, 2)]


def route(monkeypatch, method, function):
    """Route a request twice with a plugin that has this method. Return the policy and the last order."""
    methods = {method: function}
    if method in ("picked", "response_headers"):
        methods["keep"] = lambda request, engines: engines
    monkeypatch.setitem(sys.modules, "custom", SimpleNamespace(Mine=lambda: SimpleNamespace(**methods)))
    policy = RoutingPolicy(PickerConfig([Plugin("custom:Mine")], "llm-d.ai/v1", "EndpointPickerConfig"))
    for _ in range(2):
        assert len(policy.keep(REQUEST, [each.endpoint for each in CANDIDATES])) == 2
        order = policy.order(REQUEST, CANDIDATES)
        policy.picked(REQUEST, order[0])
        assert policy.response_headers(REQUEST, order[0]) == []
    return policy, order


@pytest.mark.parametrize("method", ["keep", "prefer", "score", "order", "picked", "response_headers"])
@pytest.mark.parametrize("function", [lambda *_: 1 / 0, lambda: None], ids=["raises", "wrong signature"])
def test_exception_is_ignored_and_reported(monkeypatch, caplog, method, function):
    policy, order = route(monkeypatch, method, function)
    assert sorted(each.endpoint.node for each in order) == [1, 2]
    [failure] = policy.failures()
    assert f"{method}() of the policy plugin custom:Mine failed" in failure
    assert [record.getMessage() for record in caplog.records if record.exc_info] == [failure]


@pytest.mark.parametrize(
    ("method", "result"),
    [("score", 1.0), ("score", [1.0]), ("score", [float("nan"), 1]), ("keep", ["e1"]), ("order", []), ("order", [0])],
)
def test_invalid_result_is_ignored_and_reported(monkeypatch, method, result):
    policy, order = route(monkeypatch, method, lambda *_: result)
    assert len(order) == 2 and len(policy.failures()) == 1


def test_valid_result_is_used(monkeypatch):
    policy, order = route(monkeypatch, "score", lambda request, candidates: (0, 1))
    assert order == CANDIDATES[::-1] and policy.failures() == []
