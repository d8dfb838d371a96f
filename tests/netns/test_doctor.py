"""On a broken network, ``p2pkv doctor --cluster`` reports the fault and the affected node."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from p2pkv_benchmarks.harness.netns import run, unavailable_reason
from tests.cluster.agents import eventually
from tests.netns.hosts import Hosts

pytestmark = [pytest.mark.root, pytest.mark.cluster, pytest.mark.timeout(120)]

LONG_BYTES = 1_000


@pytest.fixture(scope="module", autouse=True)
def _namespaces() -> None:
    if why := unavailable_reason():
        pytest.skip(f"NO NETWORK NAMESPACES ({why}): doctor is not tested on broken networks")


@pytest.fixture
def hosts(request: pytest.FixtureRequest) -> Iterator[Hosts]:
    with Hosts(3, **{"peer.silence_ms": 1_000, "peer.heartbeat_ms": 50}) as made:
        request.node.clusters = [made.cluster]
        made.start_all()
        made.wait_converged()
        yield made


def problems(hosts: Hosts, at: int) -> list[Any]:
    """Return the doctor findings of a host's agent, excluding notes."""
    findings = json.loads(hosts.agent(at).http("/v1/doctor", timeout_s=60.0)[1])["findings"]
    return [each for each in findings if each["level"] != "note"]


def test_one_way_link_is_reported(hosts: Hosts) -> None:
    assert problems(hosts, 0) == []
    hosts.network.cut(0, 2)
    receiver, sender = hosts.agent(2).node, hosts.agent(0).node
    eventually(lambda: hosts.others(2)[sender]["state"] == "unreachable", 20)
    links = eventually(lambda: [each for each in problems(hosts, 1) if each["name"] == "one-way-link"], 40)
    assert receiver in links[0]["text"] and sender in links[0]["text"], links


def test_smaller_path_mtu_is_reported(hosts: Hosts) -> None:
    """Large packets are dropped silently while heartbeats still arrive."""
    drops = f'iifname "eth0" meta length > {LONG_BYTES} drop;'
    rules = ["table inet way {", "chain input {", "type filter hook input priority 0;", drops, "}", "}"]
    run(*hosts.network.prefix(2), "nft", "\n".join(rules))
    errors = eventually(lambda: [each for each in problems(hosts, 0) if each["name"] == "mtu-differs"], 40)
    assert hosts.agent(2).node in errors[0]["text"] and "ping -M do" in errors[0]["todo"]


def test_datagram_loss_is_reported_during_updates(hosts: Hosts) -> None:
    hosts.network.loss(0.1)

    def loss_findings() -> list[Any]:
        hosts.put(0)
        return [each for each in problems(hosts, 1) if each["name"] == "datagrams-lost"]

    eventually(loss_findings, 100)
