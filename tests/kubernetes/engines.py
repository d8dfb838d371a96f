"""Stand-in engines, which ``p2pkv connect`` connects to the agents from a ``restricted`` namespace."""

from __future__ import annotations

import json

from tests.kubernetes.kube import Kube, in_pod, until, workload
from tests.kubernetes.release import CAPACITY_BLOCKS


class Engines:
    """One pod of ``in_pod/engine.py`` on each node. The package comes from the p2pkv image with the tag ``tag``."""

    def __init__(self, kube: Kube, *, image: str = "engine:1", tag: str = "next") -> None:
        self._kube = kube.within("team")
        container = {
            "image": f"{kube.registry}/{image}",
            "command": in_pod("engine"),
            "resources": {"requests": {"memory": "128Mi"}},
        }
        apart = {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "engine"}}}
        affinity = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [apart]}}
        deployment = workload("Deployment", "engine", container, affinity=affinity)
        deployment["spec"]["replicas"] = 2
        options = f"--image={kube.registry}/p2pkv:{tag}", "--container=engine", "--restricted", "--namespace=team"
        connected = kube.run("p2pkv", "connect", "-", *options, stdin=json.dumps(deployment))
        self._kube.kubectl("apply", "-f", "-", stdin=connected)
        self._kube.wait_for_rollout("deployment/engine")
        self._pods = self._kube.pods("app=engine")

    def close(self) -> None:
        self._kube.kubectl("delete", "deployment/engine")
        self._kube.kubectl("delete", "pods", "-l", "app=engine", "--now")

    def call(self, node: int, action: str, name: str, count: int = 8) -> set[str]:
        """Run an action once the engine is connected, and return the blocks for which it succeeded."""
        until(lambda: self._query(node, "ping/ping/8"), "the engine has connected to its agent")
        return self._query(node, f"{action}/{name}/{count}")

    def _query(self, node: int, path: str) -> set[str]:
        response = self._kube.query(self._pods[node], path)
        assert "error" not in response, response["error"]
        return set(response["blocks"])

    def assert_sharing(self, name: str) -> None:
        """Store new blocks on one node, and read them on the other."""
        stored = self.call(0, "put", name)
        assert len(stored) == 8
        until(lambda: self.call(1, "get", name) == stored, "the other node reads the blocks")

    def fill(self) -> set[str]:
        """Store an arena's worth of different blocks on each node, and return the blocks that the nodes then have."""
        for node in (0, 1):
            self.call(node, "put", f"fill{node}", CAPACITY_BLOCKS)
        found = self.read_filled()
        assert len(found) >= 0.95 * 2 * CAPACITY_BLOCKS, "the arenas are not full"
        return found

    def read_filled(self) -> set[str]:
        """Read and verify the blocks of :meth:`fill`, each on a node that has it."""
        parts = (self.call(node, "get_local", f"fill{each}", CAPACITY_BLOCKS) for node in (0, 1) for each in (0, 1))
        return set().union(*parts)
