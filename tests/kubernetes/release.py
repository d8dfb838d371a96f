"""The Helm release under test."""

from __future__ import annotations

import json
import re
from pathlib import Path

from tests.helm.charts import CHART, Object, flags
from tests.kubernetes.kube import WAIT_S, Kube, until

CAPACITY_BLOCKS = 1024
"""The capacity of the preset ``minimal``, in MiB."""


class Release:
    """The release ``p2pkv`` in the namespace ``llm``. Each change waits for its rollout."""

    def __init__(self, kube: Kube) -> None:
        self._kube = kube

    def _helm(self, action: str, *arguments: str) -> None:
        self._kube.run("helm", action, "p2pkv", *arguments, "-n", "llm", "--wait", f"--timeout={WAIT_S}s")
        self._kube.wait_for_rollout("daemonset/p2pkv")  # Helm 3 does not wait for the last pod

    def install(self, values: Object | None = None, *, chart: Path = CHART, presets: tuple[str, ...] = ()) -> None:
        files = [str(chart / "presets" / f"{name}.yaml") for name in ("minimal", *presets)]
        values = {"image.repository": f"{self._kube.registry}/p2pkv"} | (values or {})
        self._helm("install", str(chart), "--create-namespace", *flags(files, values))

    def upgrade(self, values: Object) -> None:
        self._helm("upgrade", str(CHART), "--reuse-values", *flags([], values))

    def rollback(self) -> None:
        self._helm("rollback")

    def uninstall(self) -> None:
        self._kube.run("helm", "uninstall", "p2pkv", "-n", "llm", "--ignore-not-found")
        running = "pods", "-l", "app.kubernetes.io/instance=p2pkv", "--field-selector=status.phase=Running"
        until(lambda: not self._kube.get(*running)["items"], "the release's pods have ended")

    def pods(self, component: str = "agent") -> list[Object]:
        return self._kube.pods(f"app.kubernetes.io/component={component}")

    def containers(self, component: str = "agent") -> set[str]:
        """Return the IDs of the ready containers, which change at every restart."""
        statuses = [each for pod in self.pods(component) for each in pod["status"].get("containerStatuses", [])]
        return {each["containerID"] for each in statuses if each["ready"]}

    def http(self, pod: Object, path: str) -> str:
        """Get a route from inside an agent's or a router's pod, where no NetworkPolicy applies."""
        code = "import sys, urllib.request; print(urllib.request.urlopen(sys.argv[1]).read().decode())"
        [port] = (each["containerPort"] for each in pod["spec"]["containers"][0]["ports"] if each["name"] == "http")
        return self._kube.exec(pod, "python3", "-c", code, f"http://127.0.0.1:{port}{path}")

    def total(self, series: str, component: str = "agent") -> float:
        """Return the sum of a time series, given with its labels, over a component's pods."""
        metrics = "".join(self.http(pod, "/metrics") for pod in self.pods(component))
        return sum(map(float, re.findall(rf"(?m)^{re.escape(series)} (\S+)", metrics)))

    def node_ids(self) -> list[str]:
        return [json.loads(self.http(agent, "/v1/nodes"))["self"]["node"] for agent in self.pods()]

    def peers(self, agent: Object) -> set[str]:
        """Return the IP addresses of an agent's live peers."""
        peers = json.loads(self.http(agent, "/v1/nodes"))["peers"]
        return {peer["address"].rpartition(":")[0] for peer in peers if peer["state"] == "alive"}

    def is_joined(self) -> bool:
        """Return whether both agents know each other's current address."""
        first, second = self.pods()
        return first["status"]["podIP"] in self.peers(second) and second["status"]["podIP"] in self.peers(first)
