"""Gives an engine's container the agent's socket and the p2pkv package."""

from __future__ import annotations

from typing import Final

from p2pkv.cli.manifests.command_lines import SEARCH_LISTS, shutdown_timeout_s, sleep_duration_s
from p2pkv.cli.manifests.config_maps import ConfigMaps, imported_error
from p2pkv.cli.manifests.documents import Object, entries, find, section
from p2pkv.errors import InvalidArgument

SOCKET_DIRECTORY: Final = "/run/p2pkv"
PACKAGE_DIRECTORY: Final = "/p2pkv"
INIT_CONTAINER: Final = "p2pkv"
PRE_STOP_S: Final = 45
"""Time in seconds for routers to stop choosing a terminating pod. On SIGTERM, vLLM aborts its requests at once.

Cluster DNS may cache the pod's address for 30 s, and routers resolve it every 5 s. The rest is for the last requests.
"""
DEFAULT_GRACE_S: Final = 30
EXIT_S: Final = 5
"""Time in seconds for an engine's processes to exit after its shutdown timeout."""
GRACE_FIELD: Final = "terminationGracePeriodSeconds"


def connect_container(pod: Object, container: Object, *, image: str, socket_volume: Object, group: int) -> None:
    """Add what a container lacks, and update what it has. ``socket_volume`` is the source of the agent's directory.

    Raises:
        InvalidArgument: a variable that must be extended has no literal value.
    """
    if group not in (groups := entries(section(pod, "securityContext"), "supplementalGroups")):
        groups.append(group)
    _mount(pod, container, SOCKET_DIRECTORY, "p2pkv-agent", socket_volume)
    _copy_package(pod, image, _mount(pod, container, PACKAGE_DIRECTORY, "p2pkv-package", {"emptyDir": {}}))
    set_default(container, "P2PKV_SOCKET", f"{SOCKET_DIRECTORY}/agent.sock")
    set_default(container, "PYTHONPATH", PACKAGE_DIRECTORY)
    for name, separator, item in SEARCH_LISTS:
        _extend(container, name, separator, item)


def require_extensible(container: Object, config_maps: ConfigMaps) -> None:
    """Check that ``envFrom`` supplies no variable that must be extended. An entry in ``env`` would replace it."""
    path = config_maps.imported_value(container, "PYTHONPATH")
    if path not in (None, "", PACKAGE_DIRECTORY):
        raise imported_error("PYTHONPATH")
    plugins = config_maps.imported_value(container, "VLLM_PLUGINS")
    if plugins is not None and "p2pkv" not in plugins.split(","):
        raise imported_error("VLLM_PLUGINS")


def delay_stop(pod: Object, container: Object, config_maps: ConfigMaps) -> None:
    """Keep a terminating engine serving until routers stop choosing it, unless it has its own hook.

    Raise the grace period to cover the hook and the engine's shutdown, if the hook's duration can be read.
    """
    lifecycle = section(container, "lifecycle")
    if not lifecycle.get("preStop"):
        lifecycle["preStop"] = {"exec": {"command": ["sleep", str(PRE_STOP_S)]}}
        pod[GRACE_FIELD] = _grace_s(pod) + PRE_STOP_S
    hook_s = _hook_duration_s(lifecycle["preStop"])
    if hook_s is None:
        return
    needed_s = hook_s + shutdown_timeout_s(config_maps.resolved(container)) + EXIT_S
    if _grace_s(pod) < needed_s:
        pod[GRACE_FIELD] = needed_s


def _grace_s(pod: Object) -> int:
    grace_s: int | None = pod.get(GRACE_FIELD)
    return DEFAULT_GRACE_S if grace_s is None else grace_s


def _hook_duration_s(hook: Object) -> int | None:
    match hook:
        case {"sleep": {"seconds": int(seconds)}}:
            return seconds
        case {"exec": {"command": list()} as action}:
            return sleep_duration_s(action)
    return None


def set_default(container: Object, name: str, value: str) -> None:
    """Set an environment variable, unless the container has it."""
    if find(container, "env", name) is None:
        entries(container, "env").append({"name": name, "value": value})


def _extend(container: Object, name: str, separator: str, item: str) -> None:
    if (variable := find(container, "env", name)) is None:
        return
    if variable.get("valueFrom"):
        raise InvalidArgument(f"its {name} uses valueFrom, so {item} cannot be added", hint="Give it a literal value.")
    items = variable["value"].split(separator) if variable.get("value") else []
    if item not in items:
        variable["value"] = separator.join([*items, item])


def _mount(pod: Object, container: Object, path: str, name: str, source: Object) -> str:
    """Mount a volume, and return its name. A volume that is already mounted there keeps its name."""
    mounts = entries(container, "volumeMounts")
    if existing := [each["name"] for each in mounts if each["mountPath"].rstrip("/") == path]:
        name = existing[0]
    else:
        mounts.append({"name": name, "mountPath": path, "readOnly": True})
    if (volume := find(pod, "volumes", name)) is None:
        entries(pod, "volumes").append(volume := {})
    volume.clear()
    volume.update(name=name, **source)
    return name


def _copy_package(pod: Object, image: str, volume: str) -> None:
    if (existing := find(pod, "initContainers", INIT_CONTAINER)) is not None:
        existing["image"] = image
        return
    # A ResourceQuota needs both, and equal values keep a pod in the QoS class Guaranteed.
    resources = {"cpu": "250m", "memory": "128Mi"}
    entries(pod, "initContainers").append(
        {
            "name": INIT_CONTAINER,
            "image": image,
            "command": ["cp", "-r", "/opt/p2pkv/engine/.", PACKAGE_DIRECTORY],
            "resources": {"requests": resources, "limits": resources},
            "volumeMounts": [{"name": volume, "mountPath": PACKAGE_DIRECTORY}],
        }
    )
