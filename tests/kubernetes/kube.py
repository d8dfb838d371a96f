"""Runs kubectl, helm and shell commands against the one cluster that the user named."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

from tests.cluster.agents import eventually
from tests.helm.charts import ROOT, Object

T = TypeVar("T")
WAIT_S = 300
MIB = 1 << 20


def until(condition: Callable[[], T], why: str) -> T:
    """Return the first truthy result. Back off to one attempt a second, because each attempt starts a process."""
    return eventually(condition, WAIT_S, why=why, poll_s_max=1.0)


def in_pod(name: str) -> list[str]:
    """Return the command that runs a program of ``in_pod/`` in a container."""
    return ["python3", "-c", (Path(__file__).parent / "in_pod" / f"{name}.py").read_text()]


def to_bytes(quantity: str) -> int:
    """Convert a Kubernetes quantity such as ``64Mi``."""
    number = quantity.rstrip("kKMGTi")
    unit = quantity[len(number) :] or " "
    return int(number) * (1024 if unit.endswith("i") else 1000) ** " KMGT".index(unit[0].upper())


def requested_bytes(pod: Object) -> int:
    """Return the memory that the scheduler reserves for a pod."""
    main, init = (
        [to_bytes(each["resources"].get("requests", {}).get("memory", "0")) for each in pod["spec"].get(kind, [])]
        for kind in ("containers", "initContainers")
    )
    return max([sum(main), *init])


def name_of(item: Object) -> str:
    return item["metadata"]["name"]


@dataclass(frozen=True)
class Kube:
    """A cluster, the registry that has its images, and the namespace for kubectl."""

    kubeconfig: Path
    registry: str
    namespace: str = "llm"

    @property
    def environment(self) -> dict[str, str]:
        """The caller's environment, without the variables that could select another cluster."""
        kept = {name: value for name, value in os.environ.items() if not name.startswith(("HELM_", "KUBE", "P2PKV_"))}
        return kept | {"KUBECONFIG": str(self.kubeconfig), "PATH": f"{Path(sys.executable).parent}:{kept['PATH']}"}

    def within(self, namespace: str) -> Kube:
        return Kube(self.kubeconfig, self.registry, namespace)

    def attempt(self, *command: str, stdin: str = "", cwd: Path = ROOT) -> subprocess.CompletedProcess[str]:
        """Run a command that may fail."""
        return subprocess.run(
            command, input=stdin, cwd=cwd, env=self.environment, capture_output=True, text=True, timeout=2 * WAIT_S
        )

    def run(self, *command: str, stdin: str = "", cwd: Path = ROOT) -> str:
        """Run a command that must succeed, and return its output."""
        done = self.attempt(*command, stdin=stdin, cwd=cwd)
        if done.returncode:
            raise AssertionError(f"{' '.join(command)[:1000]}\n{done.stdout}{done.stderr}")
        return done.stdout

    def kubectl(self, *arguments: str, stdin: str = "") -> str:
        return self.run("kubectl", "-n", self.namespace, *arguments, stdin=stdin)

    def get(self, *arguments: str) -> Object:
        return json.loads(self.kubectl("get", *arguments, "-o", "json"))

    def apply(self, *objects: Object) -> None:
        self.kubectl("apply", "-f", "-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))

    def pods(self, selector: str) -> list[Object]:
        """Return the matching pods that are not being deleted, sorted by node."""
        found = [pod for pod in self.get("pods", "-l", selector)["items"] if "deletionTimestamp" not in pod["metadata"]]
        return sorted(found, key=lambda pod: pod["spec"].get("nodeName", ""))

    def wait_for_rollout(self, workload: str) -> None:
        self.kubectl("rollout", "status", workload, f"--timeout={WAIT_S}s")

    def exec(self, pod: Object, *command: str) -> str:
        return self.kubectl("exec", name_of(pod), "--", *command)

    def query(self, pod: Object, path: str = "") -> Any:
        """Get JSON from a pod's port 8000, through the API server."""
        proxy = f"/api/v1/namespaces/{self.namespace}/pods/{name_of(pod)}:8000/proxy"
        return json.loads(self.kubectl("get", "--raw", f"{proxy}/{path}"))

    def describe(self) -> str:
        """Return the namespace's pods, warnings and logs, for the report of a failure."""
        commands = [
            "get pods -o wide",
            "events --types=Warning",
            "logs -l !none --all-containers --prefix --ignore-errors --tail=25",
        ]
        return "".join(self.attempt("kubectl", "-n", self.namespace, *each.split()).stdout for each in commands)


def workload(kind: str, name: str, container: Object, **spec: Any) -> Object:
    """Return a workload with one container, which is ready once it listens on port 8000."""
    probe = {"tcpSocket": {"port": 8000}, "periodSeconds": 1, "failureThreshold": WAIT_S}
    pod = {"terminationGracePeriodSeconds": 0, "containers": [{"name": name, "startupProbe": probe} | container]} | spec
    labels = {"app": name}
    return {
        "apiVersion": "apps/v1",
        "kind": kind,
        "metadata": {"name": name},
        "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}},
    }
