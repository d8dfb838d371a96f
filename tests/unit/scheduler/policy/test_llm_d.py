"""Tests that each of llm-d's plugin types behaves as in llm-d, is logged as ignored, or is rejected."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import msgspec
import pytest

from p2pkv.errors import ConfigError
from p2pkv.scheduler.engines.endpoint import Endpoint, ServedModel
from p2pkv.scheduler.engines.load import EngineLoad
from p2pkv.scheduler.plugins import PLUGINS, Candidate, Request, session_hash
from p2pkv.scheduler.policy import llm_d
from p2pkv.scheduler.policy.config_file import PickerConfig
from p2pkv.scheduler.policy.pipeline import RoutingPolicy
from p2pkv.scheduler.routing.placement import ordered
from p2pkv.scheduler.routing.predict import NO_MATCH

REQUEST = Request("m", 1000, 10)


def policy(*plugins: str | dict[str, Any], profile: list[str] | None = None, **sections: Any) -> RoutingPolicy:
    config = {
        "apiVersion": "llm-d.ai/v1",
        "kind": "EndpointPickerConfig",
        "plugins": [{"type": each} if isinstance(each, str) else each for each in plugins],
        "schedulingProfiles": profile and [{"name": "one", "plugins": [{"pluginRef": each} for each in profile]}],
    }
    return RoutingPolicy(msgspec.convert(config | sections, PickerConfig))


def plugin(kind: str, **parameters: Any) -> dict[str, Any]:
    return {"type": kind, "parameters": parameters}


def candidate(number: int, *, local: int = 0, queue_s: float = 0.0, active: int = 0, **load: Any) -> Candidate:
    endpoint = Endpoint(f"http://engine-{number}:8000")
    endpoint.load, endpoint.active = EngineLoad(**load), active
    endpoint.models = {"m": ServedModel("m"), "adapter": ServedModel("/adapter", "m")}
    return Candidate(endpoint, local, (0, local // 100, 0, 0), 0, 0.0, queue_s, (1000 - local) * 1e-3, 1e-3)


def scores(of: RoutingPolicy, candidates: list[Candidate], request: Request = REQUEST) -> Any:
    return pytest.approx(of.scorers[0][0].score(request, candidates))


def test_load_scorers_use_their_own_signal_and_scale() -> None:
    queues = [candidate(0), candidate(1, waiting=5), candidate(2, waiting=64)]
    assert scores(policy("load-aware-scorer"), queues) == [0.5, 0.5 * 123 / 128, 0.25]
    assert scores(policy(plugin("load-aware-scorer", threshold=10)), queues) == [0.5, 0.25, 0]
    assert scores(policy("running-requests-size-scorer"), [queues[2], candidate(3, running=1)]) == [1, 0]
    busy = [candidate(0, active=2, running=99), candidate(1, active=4), candidate(2, active=8)]
    assert scores(policy(plugin("active-request-scorer", idleThreshold=2, maxBusyScore=0.5)), busy) == [1, 0.25, 0]
    loaded = [candidate(0, local=800), candidate(1), candidate(2, queue_s=9.0)]
    assert scores(policy(plugin("token-load-scorer", queueThresholdTokens=2000)), loaded) == [0.9, 0.5, 0]
    by_length = plugin("prefix-cache-scorer", matchLengthWeight=1, matchLengthScaleTokens=1600)
    assert scores(policy(by_length), loaded) == [0.25, 0, 0]


def test_an_adapter_is_preferred_where_it_was_used_recently() -> None:
    lora, engines, request = policy("lora-affinity-scorer"), [candidate(0), candidate(1)], Request("adapter", 1)
    lora.picked(request, engines[1])
    lora.picked(REQUEST, engines[0])
    assert scores(lora, engines, request) == [0.8, 1]
    assert scores(lora, engines, request._replace(now=600.0)) == [0.8, 0.8]
    assert scores(lora, engines) == [0.8, 0.8], "a base model has no affinity"


def test_filters_decide_before_scores_and_leave_the_rest_as_fallbacks() -> None:
    cold, warm = candidate(0), candidate(1, local=900, waiting=3, queue_s=2.0)
    assert policy("prefix-cache-affinity-filter", "queue-scorer").order(REQUEST, [cold, warm]) == [warm, cold]
    for parameters in {"maxTTFTPenaltyMs": 1000}, {"affinityThreshold": 0.95}, {"explorationProbability": 1}:
        relaxed = policy(plugin("prefix-cache-affinity-filter", **parameters), "queue-scorer")
        assert relaxed.order(REQUEST, [cold, warm]) == [cold, warm]
    limit = plugin("utilization-filter", conditions=[{"metric": "waiting-queue", "maxValue": 2}])
    assert policy(limit, "prefix-cache-scorer").order(REQUEST, [warm, cold]) == [cold, warm]
    assert policy(limit, "prefix-cache-scorer").order(REQUEST, [warm]) == [warm]
    with pytest.raises(ConfigError, match="parameter=conditions"):
        policy("utilization-filter")


@pytest.mark.parametrize(
    "plugins", [("queue-scorer", "random-picker"), ("session-affinity-scorer", "weighted-random-picker")]
)
def test_a_declared_random_picker_is_the_default_and_reaches_every_engine(plugins: tuple[str, str]) -> None:
    engines = [candidate(i, waiting=i).endpoint for i in range(14)]
    random = policy(*plugins, profile=[plugins[0]])
    assert {ordered(random, engines, REQUEST, NO_MATCH)[0].endpoint for _ in range(500)} == set(engines)


@pytest.mark.parametrize("kind", ["session-affinity-scorer", "session-affinity-filter"])
def test_a_session_token_works_on_another_router_and_selects_only_usable_engines(kind: str) -> None:
    [(name, token)] = policy(kind).response_headers(REQUEST, candidate(7))
    assert name == "x-session-token" and "engine" not in token
    other, engines = policy(kind), [candidate(i).endpoint for i in range(20)]

    def firsts(token: str, engines: list[Endpoint]) -> set[Endpoint]:
        request, found = REQUEST._replace(headers={name: token}, session=session_hash(token)), set()
        for _ in range(30):
            other.picked(request, first := ordered(other, engines, request, NO_MATCH)[0])
            found.add(first.endpoint)
        return found

    assert firsts(token, engines) == {engines[7]}
    assert len(firsts(token, engines[:7])) > 1, "the sessions of a lost engine spread out"
    assert len(firsts("chosen by the client", engines)) == 1, "any other value is a session ID"
    assert firsts("http://elsewhere:8000", engines[:2]) <= set(engines[:2])
    engines[7].failed(0.0)
    assert engines[7] not in firsts(token, engines)


def test_session_ids_come_from_the_configured_sources_and_expire(caplog: pytest.LogCaptureFixture) -> None:
    config = {"sources": [{"header": "X-Chat"}, {"attribute": "agent-identity"}], "evictionTtlSeconds": 10}
    sessions = policy(
        plugin("agent-identity", additionalSessionHeaders=["X-Agent"]),
        plugin("session-affinity-scorer", strategy="session_id", sessionIdConfig=config),
    )
    engines = [candidate(0), candidate(1)]
    assert not caplog.text and not sessions.response_headers(REQUEST, engines[0])
    for header in "x-chat", "x-agent", "session-id":
        request = REQUEST._replace(headers={header: f"by {header}"})
        assert scores(sessions, engines, request) == [0, 0]
        sessions.picked(request, engines[1])
        assert scores(sessions, engines, request) == [0, 1]
        assert scores(sessions, engines, request._replace(now=11.0)) == [0, 0]


def test_the_default_session_scorer_also_follows_x_session_id() -> None:
    sessions, engines = policy("session-affinity-scorer"), [candidate(0), candidate(1)]
    request = REQUEST._replace(headers={"x-session-id": "a"}, session="hash of a")
    sessions.picked(request, engines[1])
    assert scores(sessions, engines, request._replace(now=1e6)) == [0, 1]


def test_everything_that_is_ignored_is_logged_by_name(caplog: pytest.LogCaptureFixture) -> None:
    ignored = [
        "fcfs-ordering-policy", "program-aware-fairness", "concurrency-detector", "latency-slo-admitter",
        "openai-parser", "agent-identity", "token-producer", "decode-filter", "slo-headroom-tier-filter",
        "data-parallel-profile-handler", "mm-embeddings-cache-scorer", "context-length-aware",
    ]  # fmt: skip
    loaded = policy(
        *ignored,
        "label-selector-filter",
        "queue-scorer",
        plugin("load-aware-scorer", threshold=-1, colour="red"),
        profile=[*ignored, "load-aware-scorer"],
        flowControl={"maxBytes": "1Gi"},
        requestHandler={"parsers": []},
    )
    assert scores(loaded, [candidate(0, waiting=64)]) == [0.25]
    for name in *ignored, "label-selector-filter", "queue-scorer", "threshold", "colour", "flowControl", "requestH":
        assert name in caplog.text


@pytest.mark.parametrize(
    "refused",
    [*map(plugin, llm_d.REFUSED), plugin("context-length-aware", enableFiltering=True), plugin("multicluster-x")],
    ids=lambda each: each["type"],
)
def test_unenforceable_restriction_is_rejected(refused: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=f"does not support this policy plugin .type={refused['type']}, reason=it "):
        policy("queue-scorer", refused)


def test_the_manual_lists_every_type() -> None:
    page = (Path(__file__).parents[4] / "docs/router-policy.md").read_text(encoding="utf-8")
    listed = set(re.findall(r"`\*?([a-z-]+)`", page))
    assert {*PLUGINS, *llm_d.IMPLEMENTED, *llm_d.REFUSED} <= listed
