"""Access to the nodes' memory, processes and files, through one inspector pod on each."""

from __future__ import annotations

import contextlib
import json
import subprocess
import tempfile
from collections.abc import Iterator

from tests.helm.charts import Object
from tests.kubernetes.kube import MIB, Kube, in_pod, name_of, requested_bytes, to_bytes, until, workload

SMALL_FILES_BYTES = 128 * MIB
"""Allowance for shared memory other than arenas: directories, slot tables, and the pods' Secrets."""


class Nodes:
    """The cluster's two schedulable nodes, sorted by name."""

    def __init__(self, kube: Kube) -> None:
        self._kube = kube
        mounts = {"cgroup": "/sys/fs/cgroup", "node-lib": "/var/lib"}
        container = {
            "image": f"{kube.registry}/engine:1",
            "command": in_pod("inspector"),
            "volumeMounts": [{"name": name, "mountPath": f"/{name}", "readOnly": True} for name in mounts],
        }
        volumes = [{"name": name, "hostPath": {"path": path}} for name, path in mounts.items()]
        kube.apply(workload("DaemonSet", "inspector", container, hostPID=True, volumes=volumes))
        kube.wait_for_rollout("daemonset/inspector")
        self._inspectors = {pod["spec"]["nodeName"]: pod for pod in kube.pods("app=inspector")}
        self.names = list(self._inspectors)
        assert len(self.names) == 2, "these tests need exactly two schedulable nodes"
        self._idle_bytes = [report["shared_bytes"] for report in self._reports()]

    def _reports(self, path: str = "") -> list[Object]:
        return [self._kube.query(pod, path) for pod in self._inspectors.values()]

    def shared_bytes(self, *, peak: bool = False) -> list[int]:
        """Return the shared memory that each node's pods have added: now, or at most during this test."""
        used = [report["shared_peak_bytes" if peak else "shared_bytes"] for report in self._reports()]
        return [now - idle for now, idle in zip(used, self._idle_bytes, strict=True)]

    def wait_until_freed(self) -> None:
        until(lambda: max(self.shared_bytes()) < 16 * MIB, "the nodes have freed the arenas")

    def list_files(self, directory: str) -> list[str]:
        """Return the files in a subdirectory of /var/lib, on all nodes."""
        command = "sh", "-c", '[ ! -e "$0" ] || find "$0" -type f', f"/node-lib/{directory}"
        return [file for pod in self._inspectors.values() for file in self._kube.exec(pod, *command).split()]

    def kill(self, pod: Object) -> None:
        """Send SIGKILL to the processes of a pod's first container."""
        container_id = pod["status"]["containerStatuses"][0]["containerID"].split("://")[1]
        script = 'ids=$(grep -ls "$0" /proc/[0-9]*/cgroup | cut -d/ -f3); kill -KILL $ids; [ -n "$ids" ]'
        self._kube.exec(self._inspectors[pod["spec"]["nodeName"]], "sh", "-c", script, container_id)

    @contextlib.contextmanager
    def watch_memory(self) -> Iterator[None]:
        """Assert that no test pod is OOM-killed or exceeds its memory request, including pods that are deleted."""
        self._reports("reset")
        command = ["kubectl", "get", "--raw", "/api/v1/pods?watch=true"]
        with tempfile.TemporaryFile() as events:
            with subprocess.Popen(command, env=self._kube.environment, stdout=events) as watch:
                try:
                    yield
                    reports = self._reports()
                    assert watch.poll() is None, "the watch of the pods ended early"
                finally:
                    watch.kill()
            events.seek(0)
            states = [json.loads(line)["object"] for line in events if line.endswith(b"\n")]
        states = [pod for pod in states if pod["metadata"]["namespace"] in ("llm", "team")]
        assert not {name_of(pod) for pod in states if "OOMKilled" in str(pod["status"])}
        pods = {pod["metadata"]["uid"]: pod for pod in states}
        for report in reports:
            assert not [name_of(pods[uid]) for uid in report["oom_killed"] if uid in pods], "OOM kill"
            measured = [(pods[uid], peak) for uid, peak in report["peak_bytes"].items() if uid in pods]
            assert measured, "the inspector found no pod's cgroup"
            for pod, peak in measured:
                print(f"{name_of(pod)} peaked at {peak // MIB} of {requested_bytes(pod) // MIB} MiB")
                assert peak <= requested_bytes(pod), f"{name_of(pod)} exceeded its memory request"

    @contextlib.contextmanager
    def reserve_memory(self, name: str, *, spare_bytes: int) -> Iterator[None]:
        """Create a pod for each node that requests all but ``spare_bytes`` of its unreserved memory.

        If ``spare_bytes`` is negative, the pods are pending until another pod ends. They must survive.
        """
        kube = self._kube
        for number, node in enumerate(self.names):
            active = f"--field-selector=spec.nodeName={node},status.phase!=Succeeded,status.phase!=Failed"
            used = sum(map(requested_bytes, kube.get("pods", "-A", active)["items"]))
            details = kube.get("node", node)
            requests = {"memory": to_bytes(details["status"]["allocatable"]["memory"]) - used - spare_bytes}
            spec = {
                "nodeSelector": details["metadata"]["labels"],
                "containers": [
                    {"name": name, "image": f"{kube.registry}/pause:1", "resources": {"requests": requests}}
                ],
            }
            metadata = {"name": f"{name}-{number}", "labels": {"app": name}}
            kube.apply({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
        try:
            condition = "Ready" if spare_bytes >= 0 else "PodScheduled=false"
            kube.kubectl("wait", "pods", "-l", f"app={name}", f"--for=condition={condition}", "--timeout=5m")
            yield
            assert len(kube.pods(f"app={name}")) == 2, "a pod was preempted"
        finally:
            kube.kubectl("delete", "pods", "-l", f"app={name}", "--now")
