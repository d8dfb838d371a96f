"""Run pod specs without Kubernetes, by emulating the kubelet and container runtime on network namespaces.

The emulation applies the spec's command, environment (including what a kubelet adds), users, groups, capabilities,
volumes and their permissions, read-only root, limits and probes. Each container has its own mount, PID and IPC
namespaces. Its image consists of this machine's programs, plus what :class:`Image` adds.

The memory limit is visible in the container's cgroup files, but is not enforced.
"""

from __future__ import annotations

import base64
import contextlib
import http.client
import os
import shlex
import shutil
import signal
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from p2pkv.bench.harness.netns import Network, inside
from tests.cluster.agents import EXIT_S, eventually
from tests.helm.charts import ROOT, Object

MEMLOCK_BYTES = 8 << 20
"""The memlock limit that containers inherit from a container runtime started by systemd."""
SHM_BYTES = 64 << 20
"""Size of a container's /dev/shm when no volume is mounted there."""
CAPABILITY = "CAP_"
MEMORY_USAGE_FILES = ("memory.current", "memory/memory.usage_in_bytes")
"""The cgroup files from which a container reads its memory usage. :meth:`Pod.use` writes them."""


@dataclass(frozen=True)
class Image:
    """An emulated container image, made of programs and files on this machine.

    ``trees`` are mounted at their host paths. ``files`` maps container paths to host paths.
    """

    path: str
    trees: tuple[str, ...] = ()
    files: Mapping[str, str] = field(default_factory=dict)


AGENT_IMAGE = Image(f"{Path(sys.executable).parent}:/usr/bin:/bin", (str(ROOT), sys.base_prefix))


class Node:
    """A cluster node: a network namespace, and a directory that serves as its disk."""

    def __init__(self, network: Network, number: int, directory: Path, resolver: str) -> None:
        self.resolver = resolver
        """Contents of /etc/resolv.conf for the node's pods."""
        self.name = f"node-{number}"
        self.namespace = network.names[number]
        self.address = network.address(number)
        self.prefix = network.prefix(number)
        self.disk = directory / self.name
        self.disk.mkdir(mode=0o755)


class Pod:
    """A pod on a node. The constructor runs the init containers in order, then starts the main container.

    Args:
        spec: The pod's spec.
        objects: The ConfigMaps and Secrets that the spec refers to.
        images: Images by container name. The default is the agent's image.
        services: Variables that a kubelet would add for the namespace's Services.
        instead: A replacement for the main container's command, for images that are not available here.
    """

    def __init__(
        self,
        spec: Object,
        node: Node,
        *,
        objects: list[Object],
        images: Mapping[str, Image] = {},
        services: Mapping[str, str] = {},
        instead: list[str] | None = None,
    ) -> None:
        self.spec, self.node = spec, node
        self._services = services
        self.directory = Path(tempfile.mkdtemp(prefix="pod-", dir=node.disk.parent))
        self.log_path = self.directory / "log"
        self._volumes = {volume["name"]: self._volume(volume, objects) for volume in spec["volumes"]}
        for container in spec.get("initContainers", []):
            done = self._start(container, images.get(container["name"], AGENT_IMAGE)).wait(EXIT_S)
            assert done == 0, self.log()
        (self.container,) = spec["containers"]
        if instead:
            self.container = self.container | {"command": instead, "args": []}
        self._image = images.get(self.container["name"], AGENT_IMAGE)
        self.process = self._start(self.container, self._image)

    # --- kubelet

    def _volume(self, volume: Object, objects: list[Object]) -> Path:
        """Create and return a host directory with the volume's contents."""
        if "hostPath" in volume:
            path = self.node.disk / volume["hostPath"]["path"].lstrip("/")
            path.mkdir(mode=0o755, parents=True, exist_ok=True)  # like DirectoryOrCreate: owned by root
            return path
        path = self.directory / volume["name"]
        path.mkdir()
        path.chmod(0o777)
        if "emptyDir" in volume:
            return path
        source = volume.get("configMap") or volume["secret"]
        kind, name = ("ConfigMap", source["name"]) if "configMap" in volume else ("Secret", source["secretName"])
        (found,) = [each for each in objects if each["kind"] == kind and each["metadata"]["name"] == name]
        group = self.spec["securityContext"].get("fsGroup", 0)
        data = path / "..data-1"  # reached through a symlink, so that all files change atomically
        data.mkdir()
        for name, text in found["data"].items():
            (data / name).write_bytes(base64.b64decode(text) if kind == "Secret" else text.encode())
            os.chown(data / name, 0, group)
            (data / name).chmod(source.get("defaultMode", 0o644))
            (path / name).symlink_to(f"..data/{name}")
        (path / "..data").symlink_to(data.name)
        path.chmod(0o755)
        return path

    def _environment(self, container: Object, image: Image) -> dict[str, str]:
        found = {"PATH": image.path, "HOSTNAME": self.directory.name, "KUBERNETES_SERVICE_HOST": "10.96.0.1"}
        found |= {"KUBERNETES_SERVICE_PORT": "443", "KUBERNETES_PORT": "tcp://10.96.0.1:443"}
        if self.spec.get("enableServiceLinks", True):
            found |= self._services
        for variable in container.get("env", []):
            source = variable.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath")
            fields = {"status.podIP": self.node.address, "spec.nodeName": self.node.name}
            found[variable["name"]] = fields[source] if source else variable.get("value")
        return found

    # --- container runtime

    def _start(self, container: Object, image: Image) -> subprocess.Popen[bytes]:
        script = self.directory / f"{container['name']}.sh"
        script.write_text(self._script(container, image))
        with open(self.log_path, "ab") as log:
            return subprocess.Popen(
                [
                    *self.node.prefix, "unshare", "--mount", "--ipc", "--uts", "--pid", "--fork", "--kill-child",
                    "--propagation", "private", "bash", str(script),
                ],
                stdin=subprocess.DEVNULL, stdout=log, stderr=log,
            )  # fmt: skip

    def _script(self, container: Object, image: Image) -> str:
        """Return a shell script that builds the container's root and then executes its command."""
        root = self.directory / f"root-{container['name']}"
        root.mkdir()
        lines = [
            "set -eu", f"root={root}", "mount -t tmpfs -o mode=755 root $root",
            'show() { mkdir -p "$root$2"; mount --rbind "$1" "$root$2"; }',
            'keep() { mount -o "remount,bind,ro" "$root$1"; }',
            "mkdir -p $root/{proc,dev,etc,tmp,sys,run,var/lib}; chmod 1777 $root/tmp",
            'for name in bin sbin lib lib64; do [ ! -L /$name ] || cp -P /$name "$root/$name"; done',
            "show /usr /usr; keep /usr", "mount -t proc proc $root/proc", "mount --bind /sys $root/sys",
            "mount -t tmpfs -o mode=755 dev $root/dev",
            "for n in null zero random urandom; do touch $root/dev/$n; mount --bind /dev/$n $root/dev/$n; done",
            f"mkdir $root/dev/shm; mount -t tmpfs -o mode=1777,size={SHM_BYTES} shm $root/dev/shm",
            "cp /etc/{ld.so.cache,nsswitch.conf} $root/etc/; echo 127.0.0.1 localhost >$root/etc/hosts",
            f"echo {shlex.quote(self.node.resolver)} >$root/etc/resolv.conf",
        ]  # fmt: skip
        lines += [f"show {tree} {tree}; keep {tree}" for tree in image.trees]
        lines += [f"show {here} {there}" for there, here in image.files.items()]
        if limit := container.get("resources", {}).get("limits", {}).get("memory"):
            lines += ["mount -t tmpfs -o mode=755 cgroup $root/sys/fs/cgroup; mkdir $root/sys/fs/cgroup/memory"]
            for name in ("memory.max", "memory/memory.limit_in_bytes"):
                lines.append(f"echo {limit} >$root/sys/fs/cgroup/{name}")
            lines += [f"echo 0 >$root/sys/fs/cgroup/{name}" for name in MEMORY_USAGE_FILES]
        memory = {
            each["name"]: each["emptyDir"] for each in self.spec["volumes"] if "medium" in each.get("emptyDir", {})
        }
        for mount in container.get("volumeMounts", []):
            if volume := memory.get(mount["name"]):  # not shared between containers in this emulation
                size, where = volume["sizeLimit"].removesuffix("i"), f"$root{mount['mountPath']}"
                lines.append(f"mkdir -p {where}; mount -t tmpfs -o mode=1777,size={size} shm {where}")
                continue
            lines.append(f"show {self._volumes[mount['name']]} {mount['mountPath']}")
            lines += [f"keep {mount['mountPath']}"] * mount.get("readOnly", False)
        if self._context(container).get("readOnlyRootFilesystem"):
            lines.append("mount -o remount,ro $root")
        command = [*self._exec_prefix(container, image), *container.get("command", []), *container.get("args", [])]
        lines += [f"ulimit -l {MEMLOCK_BYTES >> 10}", f"exec chroot $root {shlex.join(command)}"]
        return "\n".join(lines)

    def _exec_prefix(self, container: Object, image: Image) -> list[str]:
        """Return the command prefix that applies the container's user, capabilities and environment."""
        context = self._context(container)
        user = context.get("runAsUser", 0)
        assert user or not context.get("runAsNonRoot"), "Kubernetes would reject a root container with runAsNonRoot"
        group = context.get("runAsGroup", 0)
        groups = {group, *context.get("supplementalGroups", []), *filter(None, [context.get("fsGroup")])}
        capabilities = context.get("capabilities", {})
        usual = ["chown", "dac_override", "fowner", "fsetid", "kill", "setgid", "setuid", "setpcap", "net_bind_service"]
        kept = [] if "ALL" in capabilities.get("drop", []) else usual
        kept += [name.removeprefix(CAPABILITY).lower() for name in capabilities.get("add", [])]
        rights = ",".join(["-all", *(f"+{name}" for name in kept)])
        words = [
            "/usr/bin/setpriv",
            f"--reuid={user}",
            f"--regid={group}",
            f"--groups={','.join(map(str, sorted(groups)))}",
            f"--bounding-set={rights}",
        ]
        words += ["--inh-caps=-all"] + ["--no-new-privs"] * (not context.get("allowPrivilegeEscalation", True))
        return [*words, "/usr/bin/env", "-i", *(f"{k}={v}" for k, v in self._environment(container, image).items())]

    def _context(self, container: Object) -> Object:
        found: Object = self.spec.get("securityContext", {}) | container.get("securityContext", {})
        return found

    # --- operations for tests

    def probe(self, kind: str) -> bool:
        """Run one of the container's HTTP probes, and return whether it succeeds."""
        request = self.container[kind]["httpGet"]
        port = next(port["containerPort"] for port in self.container["ports"] if port["name"] == request["port"])
        try:
            return self.http(request["path"], port, tls=request.get("scheme") == "HTTPS")[0] < 400
        except OSError:
            return False

    def http(self, path: str, port: int, *, tls: bool = False) -> tuple[int, bytes]:
        """Send a GET request to the pod, and return status and body. Like a kubelet, skip certificate checks."""
        with inside(self.node.namespace):
            connection = http.client.HTTPConnection(self.node.address, port, timeout=10)
            if tls:
                context = ssl._create_unverified_context()
                connection = http.client.HTTPSConnection(self.node.address, port, timeout=10, context=context)
            with contextlib.closing(connection):
                connection.request("GET", path)
                response = connection.getresponse()
                return response.status, response.read()

    @property
    def pid(self) -> int:
        """The host PID of the container's first process."""
        (child,) = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().split()
        return int(child)

    def use(self, used_bytes: int) -> None:
        """Set the memory usage that the container sees in its cgroup files."""
        for name in MEMORY_USAGE_FILES:
            Path(f"/proc/{self.pid}/root/sys/fs/cgroup/{name}").write_text(str(used_bytes))

    def ready(self, deadline_s: float = 60.0) -> Pod:
        """Wait for the readiness probe."""

        def is_ready() -> bool:
            assert self.process.poll() is None, self.log()
            return self.probe("readinessProbe")

        eventually(is_ready, deadline_s, why=f"ready\n{self.log()}")
        return self

    def wait(self, deadline_s: float = 60.0) -> int:
        """Wait for the container to exit, and return its exit status."""
        return self.process.wait(deadline_s)

    def run(self, *command: str, timeout_s: float = 60.0) -> subprocess.CompletedProcess[str]:
        """Run a command in the container, as ``kubectl exec`` does."""
        inside = ["nsenter", f"--target={self.pid}", "--mount", "--uts", "--ipc", "--net", "--pid", "--root", "--wd=/"]
        words = [*inside, *self._exec_prefix(self.container, self._image), *command]
        return subprocess.run(
            words, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False, timeout=timeout_s
        )

    def terminate(self) -> int:
        """Run the preStop hook and send SIGTERM, within the grace period. Return the exit status."""
        deadline = time.monotonic() + self.spec["terminationGracePeriodSeconds"]
        if hook := self.container.get("lifecycle", {}).get("preStop"):
            done = self.run(*hook["exec"]["command"], timeout_s=deadline - time.monotonic())
            assert done.returncode == 0, done.stderr
        os.kill(self.pid, signal.SIGTERM)
        return self.wait(deadline - time.monotonic())

    def end(self) -> None:
        """Kill and reap the pod, whatever state it is in."""
        # Killing the first process kills the whole container. Killing unshare is not enough, because changing the
        # user cancels --kill-child.
        with contextlib.suppress(OSError, ValueError):
            os.kill(self.pid, signal.SIGKILL)
        self.process.kill()
        self.process.wait(EXIT_S)
        shutil.rmtree(self.directory, ignore_errors=True)

    def log(self) -> str:
        """Return the end of the pod's output."""
        return self.log_path.read_text(errors="replace")[-20_000:]
