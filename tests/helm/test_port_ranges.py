"""The chart's objects for engine pods that serve several ports."""

import pytest

from p2pkv.config import parse_addresses
from tests.helm.charts import ROUTER, one, render, render_error
from tests.unit.config.port_ranges import MISTYPED

POOL = ROUTER | {"router.pool.selector": {"app": "vllm"}, "networkPolicy.routerFrom": [{"podSelector": {}}]}


@pytest.mark.parametrize(
    ("engines", "ports"),
    [
        ("d.llm.svc:8000", [8000]),
        ("d.llm.svc:8000-8007", list(range(8000, 8008))),
        ("d:8000, d:8001-8002,8004,", [8000, 8001, 8002, 8004]),
        (["d:8000-8001", "[fd00::1]:8001-8002"], [8000, 8001, 8002]),
    ],
)
def test_router_pool_and_policy_have_the_same_ports(engines, ports):
    objects = render(POOL | {"router.engines": engines, "router.prefillers": "p:8100-8101"})
    [router] = one(objects, "Deployment")["spec"]["template"]["spec"]["containers"]
    variables = {each["name"]: each.get("value") for each in router["env"]}
    assert {port for _, port in parse_addresses(variables["P2PKV_ROUTER_DNS"], key="dns")} == set(ports)
    assert variables["P2PKV_ROUTER_PREFILL_DNS"] == "p:8100-8101"
    assert one(objects, "InferencePool")["spec"]["targetPorts"] == [{"number": port} for port in ports]
    allowed = one(objects, "NetworkPolicy", "p2pkv-router")["spec"]["egress"][0]["ports"]
    assert allowed[2:] == [{"port": port} for port in (*ports, 8100, 8101)]


def test_gke_checks_the_health_of_each_rank():
    objects = render(POOL | {"router.engines": "d:8000-8001", "router.pool.gateway": "gke"})
    check = one(objects, "HealthCheckPolicy")["spec"]["default"]["config"]["httpHealthCheck"]
    assert check == {"requestPath": "/health", "portSpecification": "USE_SERVING_PORT"}


def test_only_a_pool_is_limited_to_eight_ports():
    assert "an InferencePool takes at most 8" in render_error(POOL | {"router.engines": "d:8000-8008"})
    assert render(ROUTER | {"router.engines": "d:8000-8063"})


@pytest.mark.parametrize(("typed", "error"), [*MISTYPED, ("h", "port"), (",", "no engine")])
def test_ports_with_which_the_router_would_not_start_are_rejected(typed, error):
    printed = render_error(ROUTER | {"router.engines": typed})
    assert error in printed.partition("router.engines: ")[2]


def test_prefillers_are_checked_too():
    assert "router.prefillers: the port range" in render_error(ROUTER | {"router.prefillers": "p:2-1"})
