"""Finds the engines in a manifest, connects them, and adds the objects that they then need."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Final

from p2pkv.cli.manifests import restricted
from p2pkv.cli.manifests.command_lines import enable_connector
from p2pkv.cli.manifests.documents import Object
from p2pkv.cli.manifests.pods import connect_container
from p2pkv.errors import InvalidArgument

SERVICE_NAME: Final = re.compile("[a-z][-a-z0-9]{0,62}")


@dataclass(frozen=True, kw_only=True)
class Options:
    """The options of ``p2pkv connect``."""

    image: str
    container: str
    namespace: str
    directory: str
    group: int
    restricted: bool


def connect_all(objects: list[Object], options: Options, report: Callable[[str], None]) -> list[Object]:
    """Change the engines' workloads in place, and return the whole new manifest.

    Raises:
        InvalidArgument: there is no engine, or one cannot be connected.
    """
    added: dict[str, Object] = {}
    connected = False
    for each in objects:
        workload = _Workload(each, options, report)
        try:
            if workload.connect():
                connected = True
                added |= {_identity(new): new for new in workload.companions()}
        except InvalidArgument as error:
            raise InvalidArgument(f"cannot connect {workload.label}: {error.message}", hint=error.hint) from None
        except (AttributeError, KeyError, TypeError, ValueError, RecursionError) as error:
            hint = "kubectl apply --dry-run=server names the field."
            raise InvalidArgument(
                f"{workload.label} has a missing or malformed field", reason=error, hint=hint
            ) from None
    if not connected and options.container:
        raise InvalidArgument(f"the manifest has no container named {options.container}")
    if not connected:
        raise InvalidArgument(
            "the manifest has no container that starts vLLM or SGLang",
            hint="It needs a pod spec. If a script or the image starts the engine, name its --container.",
        )
    return [*added.values(), *(each for each in objects if _identity(each) not in added)]


class _Workload:
    def __init__(self, source: Object, options: Options, report: Callable[[str], None]) -> None:
        self._source = source
        self._options = options
        self._report = report
        self._namespace = source["metadata"].get("namespace") or options.namespace
        self._host_path = {"hostPath": {"path": options.directory, "type": "DirectoryOrCreate"}}
        self.label = f"{source['kind']}/{source['metadata'].get('name', '')}".lower()

    def connect(self) -> bool:
        """Connect every engine of the object, and return whether it has any."""
        options, pods = self._options, list(_pod_specs(self._source))
        claim = {"persistentVolumeClaim": {"claimName": restricted.CLAIM, "readOnly": True}}
        servers = [list(filter(self._enable, pod["containers"])) for pod in pods]
        images = {each.get("image") for found in servers for each in found}
        if images and pods[0] is self._source.get("spec") and self._source["kind"] != "Pod":
            hint = "Connect the Deployment that is made from it, or install p2pkv in the engine's image."
            raise InvalidArgument("it has no pod template, which the init container needs", hint=hint)
        for pod, found in zip(pods, servers, strict=True):
            # Ray's workers get the options from their leader, but need the package and their own node's agent.
            engines = found or [each for each in pod["containers"] if each.get("image") in images]
            if not engines and any(re.search("vllm|sglang", each.get("image") or "") for each in pod["containers"]):
                self._warn("skipped a pod that may run an engine; --container selects it")
            for container in engines:
                volume = claim if options.restricted else self._host_path
                connect_container(pod, container, image=options.image, socket_volume=volume, group=options.group)
                self._report(f"{self.label}: connected the container {container['name']}")
            if engines and options.restricted:
                restricted.restrict(pod, self._warn)
        return bool(images)

    def companions(self) -> Iterator[Object]:
        """Yield the objects that the connected pods and the router need."""
        if self._options.namespace not in ("", self._namespace):
            raise InvalidArgument(f"it is in the namespace {self._namespace}, not {self._options.namespace}")
        if self._options.restricted:
            if not self._namespace:
                raise InvalidArgument("--restricted must know its namespace", hint="Add --namespace.")
            yield from restricted.socket_claim(self._namespace, self._host_path)
        if self._source["kind"] in ("Deployment", "StatefulSet"):
            yield self._headless_service()

    def _headless_service(self) -> Object:
        """Return a Service that gives the router each pod's address. An existing one cannot be made headless."""
        spec, name = self._source["spec"], f"{self._source['metadata']['name']}-pods"
        if not SERVICE_NAME.fullmatch(name):
            name = f"engines-{hashlib.sha256(name.encode()).hexdigest()[:8]}-pods"
        self._report(f"{self.label}: the router can find its pods through the Service {name}")
        selector = spec["selector"]
        labels = spec["template"]["metadata"]["labels"] if selector.get("matchExpressions") else selector["matchLabels"]
        return {
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": name} | ({"namespace": self._namespace} if self._namespace else {}),
            "spec": {"clusterIP": "None", "selector": labels},
        }

    def _enable(self, container: Object) -> bool:
        if self._options.container not in ("", container["name"]):
            return False
        is_ray = self._source["kind"].startswith("Ray")  # KubeRay supplies the command
        if enable_connector(container, self._warn, uses_entrypoint=not is_ray):
            return True
        if self._options.container:
            self._warn("the engine's command line was not found; add the connector's options to it (docs/engines.md)")
        return bool(self._options.container)

    def _warn(self, text: str) -> None:
        self._report(f"warning: {self.label}: {text}")


def _pod_specs(value: Any) -> Iterator[Object]:
    """Yield the pod specs at any depth, so that custom resources such as a LeaderWorkerSet work too."""
    if isinstance(value, dict) and isinstance(value.get("containers"), list):
        yield value
    elif isinstance(value, dict | list):
        for each in value.values() if isinstance(value, dict) else value:
            yield from _pod_specs(each)


def _identity(source: Object) -> str:
    return f"{source['kind']}/{source['metadata'].get('namespace')}/{source['metadata'].get('name')}"
