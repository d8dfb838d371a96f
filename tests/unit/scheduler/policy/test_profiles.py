"""Policies with a prefill and a decode profile, in llm-d's format."""

import math

import msgspec
import pytest

from p2pkv.errors import ConfigError
from p2pkv.scheduler import plugins
from p2pkv.scheduler.policy.config_file import PickerConfig
from p2pkv.scheduler.policy.pipeline import RoutingPolicy

BY_PREFIX = {"type": "prefix-based-pd-decider", "parameters": {"nonCachedTokens": 16, "promptTokens": 100}}


def policy(*declared, filters=({"type": "prefill-filter"}, {"type": "decode-filter"}), names=("prefill", "decode")):
    scorers = ["queue-scorer", "kv-cache-utilization-scorer"]
    profiles = [
        {"name": name, "plugins": [{"pluginRef": f"filter {at % 2}"}, {"pluginRef": scorers[at % 2]}]}
        for at, name in enumerate(names)
    ]
    listed = [*declared, *({"type": each} for each in (*scorers, "weighted-random-picker"))]
    listed += [each | {"name": f"filter {at}"} for at, each in enumerate(filters)]
    config = {"apiVersion": "llm-d.ai/v1", "kind": "EndpointPickerConfig", "plugins": listed}
    return RoutingPolicy(msgspec.convert(config | {"schedulingProfiles": profiles}, PickerConfig))


def handler(kind="disagg", **parameters):
    return {"type": f"{kind}-profile-handler", "parameters": parameters}


def test_each_role_has_its_own_plugins(caplog):
    made = policy(handler(profiles={"prefill": "p", "decode": "d"}), {"type": "disagg-headers-handler"}, names="pd")
    assert [type(each.scorers[0][0]) for each in (made.prefill, made)] == [plugins.QueueDepth, plugins.KvUtilisation]
    assert type(made.picker) is type(made.prefill.picker) is plugins.WeightedRandom
    assert not caplog.text


@pytest.mark.parametrize(
    ("declared", "threshold"),
    [
        ([], None),
        ([handler(), BY_PREFIX], None),
        ([handler(deciders={"prefill": BY_PREFIX["type"]}), BY_PREFIX], (16, 100)),
        ([handler("pd"), BY_PREFIX], (16, 100)),
        ([handler(deciderPluginName="x"), {"type": BY_PREFIX["type"], "name": "x"}], (math.inf, 0)),
        ([handler(deciders={"prefill": "x"}), {"type": "always-disagg-pd-decider", "name": "x"}], (0, 0)),
        ([handler(stageOrder="prefill-first")], (0, 0)),
    ],
)
def test_decider_becomes_a_threshold(declared, threshold):
    assert policy(*declared).threshold == threshold


def by_label(key, *roles):
    selectors = ({"matchExpressions": [{"key": key, "operator": "In", "values": [role]}]} for role in roles)
    return [{"type": "label-selector-filter", "parameters": each} for each in selectors]


def test_label_filters_load_only_if_they_select_the_profiles_role():
    assert not policy(filters=by_label("llm-d.ai/role", "prefill", "decode")).filters
    for filters in by_label("zone", "prefill", "decode"), by_label("llm-d.ai/role", "decode", "prefill"):
        with pytest.raises(ConfigError, match="does not support"):
            policy(filters=filters)


@pytest.mark.parametrize("names", [("prefill", "decode", "encode"), ("a", "b"), ("decode", "decode")])
def test_other_profiles_are_rejected(names):
    with pytest.raises(ConfigError, match="one for prefill and one for decode"):
        policy(names=names)


def test_missing_decider_is_rejected():
    with pytest.raises(ConfigError, match="unknown prefill decider"):
        policy(handler(deciders={"prefill": "typo"}))
