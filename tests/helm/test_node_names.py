"""Tests that the chart names agents after their Kubernetes nodes."""

from __future__ import annotations

from typing import Any

from tests.helm.charts import one, render

ROUTER = {"router.replicas": 2, "router.engines": "vllm:8000"}


def name_variables(values: dict[str, Any], kind: str) -> list[dict[str, Any]]:
    """Return the ``P2PKV_PEER_NAME`` variables of a workload's first container."""
    container = one(render(values), kind)["spec"]["template"]["spec"]["containers"][0]
    return [each for each in container["env"] if each["name"] == "P2PKV_PEER_NAME"]


def test_only_agents_are_named_after_their_node() -> None:
    [variable] = name_variables(ROUTER, "DaemonSet")
    assert variable["valueFrom"] == {"fieldRef": {"fieldPath": "spec.nodeName"}}
    assert name_variables(ROUTER, "Deployment") == []


def test_configured_name_is_not_overridden() -> None:
    assert name_variables({"config.peer.name": "edge"}, "DaemonSet") == []
