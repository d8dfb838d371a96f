"""Check the keeper's manifests: what it requests, where it runs, and what selects it."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import yaml

from tests.helm.charts import CHART, PRODUCTION_ROUTER, Object, one, render

BARE = {"keeper.enabled": False}


def pods(objects: list[Object]) -> list[Object]:
    """Return the pod templates of the agent and, if there is one, the keeper."""
    return [each["spec"]["template"] for each in objects if each["kind"] == "DaemonSet"]


def resources(values: Object) -> list[Object]:
    return [pod["spec"]["containers"][0]["resources"] for pod in pods(render(values))]


@pytest.mark.parametrize("capacity", [1 << 30, 3 << 40])
def test_the_arena_moves_to_the_keeper_and_the_total_stays(capacity: int) -> None:
    values = {"config.store.capacity": capacity, "resources.limits.cpu": 4, "rdma.resource": "rdma/a"}
    (agent, keeper), (bare,) = resources(values), resources(values | BARE)
    requested = [int(each["requests"].pop("memory")) for each in (agent, keeper, bare)]
    limits = [int(each["limits"].pop("memory")) for each in (agent, keeper, bare)]
    assert requested[0] + requested[1] == requested[2] and limits[0] == limits[2] - capacity
    assert capacity + capacity // 448 < requested[1] <= limits[1] < 2 * capacity
    assert agent == bare and keeper == {"requests": {"cpu": "0"}, "limits": {}}


@pytest.mark.parametrize("how", [{"config.store.huge_pages": "huge"}, {"resources.limits.hugepages-2Mi": str(3 << 30)}])
def test_only_the_keeper_gets_huge_pages(how: Object) -> None:
    agent, keeper = resources({"config.store.capacity": "3G"} | how)
    assert keeper["limits"]["hugepages-2Mi"] == str(3 << 30) and "hugepages-2Mi" not in agent["limits"]
    assert int(keeper["limits"]["memory"]) > 3 << 30, "systemd 259 counts huge pages against the memory limit"


@pytest.mark.parametrize("mode", ["auto", "huge"])
def test_huge_pages_of_512_mib_replace_those_of_2_mib(mode: str) -> None:
    values = {"config.store.capacity": "3G", "config.store.huge_pages": mode}
    agent, keeper = resources(values | {"resources.limits.hugepages-512Mi": str(3 << 30)})
    assert {name for name in keeper["limits"] if "huge" in name} == {"hugepages-512Mi"}
    assert keeper["limits"]["hugepages-512Mi"] == str(3 << 30)
    assert "huge" not in str(agent)


def test_no_huge_pages_of_512_mib_leave_those_of_2_mib() -> None:
    values = {"config.store.capacity": "2GiB", "config.store.huge_pages": "huge"}
    _, keeper = resources(values | {"resources.limits.hugepages-512Mi": "0"})
    assert {name for name in keeper["limits"] if "huge" in name} == {"hugepages-2Mi"}


def test_keepers_run_only_beside_agents_that_use_them() -> None:
    agent, keeper = pods(render({"nodeSelector": {"pool": "gpu"}, "memlock": True}))
    [term] = keeper["spec"]["affinity"].pop("podAffinity")["requiredDuringSchedulingIgnoredDuringExecution"]
    wanted = term["labelSelector"]["matchLabels"].items()
    assert wanted <= agent["metadata"]["labels"].items()
    assert not wanted <= pods(render(BARE))[0]["metadata"]["labels"].items()
    for field in ("affinity", "nodeSelector", "tolerations", "securityContext", "priorityClassName"):
        assert keeper["spec"][field] == agent["spec"][field]


def test_only_the_agent_learns_the_keepers_socket() -> None:
    objects = render()
    agent, keeper = (pod["spec"]["containers"][0] for pod in pods(objects))
    assert {"name": "P2PKV_STORE_KEEPER", "value": keeper["command"][-1]} in agent["env"]
    assert not keeper["command"][-1].startswith("/run/p2pkv/"), "engines mount that directory"
    assert "keeper" not in one(objects, "ConfigMap")["data"]["p2pkv.yaml"]


def test_only_the_keepers_own_objects_select_it() -> None:
    objects = render(PRODUCTION_ROUTER)
    labels, selecting = pods(objects)[1]["metadata"]["labels"], []
    for each in objects:
        selector = each.get("spec", {}).get("selector") or each.get("spec", {}).get("podSelector")
        if selector and selector.get("matchLabels", selector).items() <= labels.items():
            selecting.append((each["kind"], each["metadata"]["name"]))
    assert sorted(selecting) == [("DaemonSet", "p2pkv-keeper"), ("NetworkPolicy", "p2pkv-keeper")]


def test_a_pinned_keeper_is_stable_without_cluster_access() -> None:
    pinned = {"keeper.image": "p2pkv:a"}
    changes = {"image.tag": "b", "memoryOverhead": "3GiB", "podAnnotations.a": "b", "config.log.level": "debug"}
    assert pods(render(pinned))[1] == pods(render(pinned | changes))[1]


def test_reused_values_without_the_new_fields_give_the_defaults(tmp_path: Path) -> None:
    chart = shutil.copytree(CHART, tmp_path / "p2pkv")
    values = yaml.safe_load((chart / "values.yaml").read_text())
    del values["keeper"], values["createPriorityClass"]
    (chart / "values.yaml").write_text(yaml.safe_dump(values))
    assert pods(render(chart=chart)) == pods(render())


@pytest.mark.parametrize(
    ("values", "used", "created"),
    [
        ({}, "p2pkv.llm.non-preempting", ["p2pkv.llm.non-preempting"]),
        ({"priorityClassName": "a"}, "a", []),
        ({"createPriorityClass": False}, None, []),
    ],
)
def test_priority_class(values: Object, used: str | None, created: list[str]) -> None:
    objects = render(values)
    assert [pod["spec"].get("priorityClassName") for pod in pods(objects)] == [used, used]
    assert [each["metadata"]["name"] for each in objects if each["kind"] == "PriorityClass"] == created
    assert all(each["preemptionPolicy"] == "Never" for each in objects if each["kind"] == "PriorityClass")


@pytest.mark.parametrize(
    ("values", "seconds"), [({}, 30), ({"drainSeconds": 0}, 0), ({"config.peer.hand_over_s": 99.5}, 100)]
)
def test_the_agent_decides_on_the_handover(values: Object, seconds: int) -> None:
    objects = render(values)
    spec = pods(objects)[0]["spec"]
    assert yaml.safe_load(one(objects, "ConfigMap")["data"]["p2pkv.yaml"])["peer"]["hand_over_s"] == seconds
    assert spec["terminationGracePeriodSeconds"] == seconds + 45
    assert "drain" not in str(spec["containers"][0]["lifecycle"])
