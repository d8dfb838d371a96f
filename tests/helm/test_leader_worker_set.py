"""The example of vLLM replicas that span nodes."""

from __future__ import annotations

import re

import pytest
import yaml

from tests.helm.charts import ROOT, Object, one


def example(name: str) -> list[Object]:
    return list(yaml.safe_load_all((ROOT / "examples" / "kubernetes" / f"{name}.yaml").read_text()))


SET, SERVICE = example("vllm-lws")
LEADER, WORKER = (SET["spec"]["leaderWorkerTemplate"][name] for name in ("leaderTemplate", "workerTemplate"))


def test_the_service_leaves_out_the_workers() -> None:
    assert not SERVICE["spec"]["selector"].items() <= WORKER["metadata"]["labels"].items()
    assert SERVICE["metadata"]["name"] != SET["metadata"]["name"], "the controller's own Service has that name"


def test_leader_and_worker_start_the_same_engine() -> None:
    [leader], [worker] = LEADER["spec"]["containers"], WORKER["spec"]["containers"]
    assert leader["command"] == worker["command"] and worker["args"] == ["--headless", *leader["args"]]
    variables = set(re.findall(r"\$\((\w+)\)", " ".join(leader["args"])))
    assert variables == {"LWS_GROUP_SIZE", "LWS_WORKER_INDEX", "LWS_LEADER_ADDRESS"}
    assert not any(name.endswith("Probe") for name in worker), "a headless vLLM serves no HTTP"


@pytest.mark.parametrize("template", [LEADER, WORKER], ids=["leader", "worker"])
def test_each_pod_reaches_its_agent_as_a_single_node_replica_does(template: Object) -> None:
    def connection(spec: Object) -> list[object]:
        [engine] = spec["containers"]
        pod = [spec["securityContext"], spec["initContainers"], spec["volumes"][:2]]
        return [*pod, engine["image"], engine["env"], engine["volumeMounts"], engine["args"][-2:]]

    single = one(example("vllm-hbm"), "Deployment")["spec"]["template"]
    assert connection(template["spec"]) == connection(single["spec"])
