"""Makes engine pods pass the Pod Security level ``restricted``, which forbids hostPath volumes and root."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from p2pkv.cli.manifests.documents import Object, section
from p2pkv.cli.manifests.pods import set_default
from p2pkv.errors import InvalidArgument

CLAIM: Final = "p2pkv-agent"
USER: Final = 1000
"""The user of pods that name none. It differs from the agent's, whose files engines must not own."""
VOLUME_TYPES: Final = frozenset(
    {
        "configMap",
        "csi",
        "downwardAPI",
        "emptyDir",
        "ephemeral",
        "image",
        "persistentVolumeClaim",
        "projected",
        "secret",
    }
)


def socket_claim(namespace: str, host_path: Object) -> list[Object]:
    """Return a PersistentVolume of the agent's directory that only this namespace can claim, and that claim."""
    name, size = f"{CLAIM}-{namespace}", {"storage": "1Mi"}
    claim, common = {"name": CLAIM, "namespace": namespace}, {"accessModes": ["ReadOnlyMany"], "storageClassName": ""}
    return [
        {
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {"name": name},
            "spec": {**common, **host_path, "capacity": size, "claimRef": claim},
        },
        {
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": claim,
            "spec": {**common, "volumeName": name, "resources": {"requests": size}},
        },
    ]


def restrict(pod: Object, warn: Callable[[str], None]) -> None:
    """Add the security settings that the level requires.

    Raises:
        InvalidArgument: the pod asks for a privilege that the level forbids.
    """
    containers = [*pod["initContainers"], *pod["containers"]]
    if forbidden := list(_violations(pod, containers)):
        raise InvalidArgument(
            f"Pod Security 'restricted' forbids {', '.join(forbidden)}", hint="Remove that, or omit --restricted."
        )
    shared = section(pod, "securityContext")
    shared.setdefault("seccompProfile", {"type": "RuntimeDefault"})
    for container in containers:
        own = section(container, "securityContext")
        own["allowPrivilegeEscalation"] = False
        section(own, "capabilities")["drop"] = ["ALL"]
        if not {"runAsUser", "runAsNonRoot"} & (shared.keys() | own.keys()):
            own.update(runAsUser=USER, runAsGroup=own.get("runAsGroup", shared.get("runAsGroup", USER)))
            set_default(container, "HOME", "/tmp")  # for the engine's caches
            set_default(container, "USER", "engine")  # PyTorch needs a name, and the image may have none for this ID
            for mount in container.get("volumeMounts") or []:
                if f"{mount['mountPath']}/".startswith("/root/"):
                    warn(f"{container['name']} now runs as user {USER}, who cannot use {mount['mountPath']}; move it")
    shared["runAsNonRoot"] = True


def _violations(pod: Object, containers: list[Object]) -> Iterator[str]:
    """Yield the forbidden settings that engines commonly have. The API server checks the others."""
    yield from filter(pod.get, ("hostNetwork", "hostPID", "hostIPC"))
    for volume in pod["volumes"]:
        yield from (f"the {kind} volume {volume['name']}" for kind in volume.keys() - VOLUME_TYPES - {"name"})
    for each in (pod, *containers):
        context = each.get("securityContext") or {}
        found = {
            "privileged": context.get("privileged"),
            "allowPrivilegeEscalation": context.get("allowPrivilegeEscalation"),
            "running as root": context.get("runAsUser") == 0 or context.get("runAsNonRoot") is False,
            "unconfined seccomp": (context.get("seccompProfile") or {}).get("type") == "Unconfined",
            "added capabilities": set((context.get("capabilities") or {}).get("add") or []) - {"NET_BIND_SERVICE"},
            "hostPort": any(port.get("hostPort") for port in each.get("ports") or []),
        }
        yield from (f"{what} in {each.get('name', 'the pod')}" for what in filter(found.get, found))
