"""A three-node test cell that runs the chart's agents and the example's engines."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import yaml

from p2pkv.bench.harness.netns import Network
from tests.helm.charts import PRESETS, ROOT, Object, one, render
from tests.helm.cluster_dns import resolver
from tests.helm.pods import Node, Pod

AGENTS = 3
DNS = AGENTS
"""Index of the host that runs the cluster's DNS server."""
SPARE = AGENTS + 1
"""Index of a spare host, for pods that a single test starts."""
USER = 2000
CAPACITY_BYTES = 256 << 20
VALUES: Object = {"config.store.capacity": "256MiB", "memoryOverhead": "400MiB", "config.peer.hold_ms": 0}


class Cell:
    """The nodes, the rendered chart, and the pods started so far."""

    def __init__(self, directory: Path, network: Network) -> None:
        self.objects = render(VALUES, files=PRESETS["minimal"])
        self.spec: Object = one(self.objects, "DaemonSet")["spec"]["template"]["spec"]
        dns = resolver(network.address(DNS), "llm")
        self.nodes = [Node(network, number, directory, dns) for number in range(SPARE + 1)]
        self._pods: list[Pod] = []

    def start(self, node: int, spec: Object | None = None, **options: Any) -> Pod:
        """Start an agent pod, or a pod with the given spec, without waiting for readiness."""
        pod = Pod(spec or self.spec, self.nodes[node], objects=self.objects, **options)
        self._pods.append(pod)
        return pod

    def alone(self, values: Object, *more: Object) -> Pod:
        """Start an agent with other values in a separate cell on the spare host, adding the objects in ``more``."""
        objects = render(VALUES | {"config.peer.cell": "alone"} | values, files=PRESETS["minimal"])
        spec = one(objects, "DaemonSet")["spec"]["template"]["spec"]
        pod = Pod(spec, self.nodes[SPARE], objects=[*objects, *more])
        self._pods.append(pod)
        return pod

    def end(self) -> None:
        """Kill all pods, newest first."""
        for pod in reversed(self._pods):
            pod.end()


def engine_spec(**security: Any) -> Object:
    """Return the pod spec of the vLLM example, set to run as a different user than the agent."""
    example = yaml.safe_load_all((ROOT / "examples" / "kubernetes" / "vllm.yaml").read_text())
    spec: Object = one(list(example), "Deployment")["spec"]["template"]["spec"]
    return spec | {"securityContext": spec["securityContext"] | {"runAsUser": USER, "runAsGroup": USER} | security}
