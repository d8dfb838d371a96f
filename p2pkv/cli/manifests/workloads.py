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
            hint="If a script or the image starts the engine, name the container with --container.",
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
        options, found = self._options, False
        claim = {"persistentVolumeClaim": {"claimName": restricted.CLAIM, "readOnly": True}}
        for pod in _pod_specs(self._source):
            engines = list(filter(self._enable, pod["containers"]))
            for container in engines:
                volume = claim if options.restricted else self._host_path
                connect_container(pod, container, image=options.image, socket_volume=volume, group=options.group)
                self._report(f"{self.label}: connected the container {container['name']}")
                found = True
            if engines and options.restricted:
                restricted.restrict(pod, self._warn)
        return found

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
        if enable_connector(container, self._warn):
            return True
        if self._options.container:
            self._warn("the engine's command line was not found; add the connector's options to it (docs/engines.md)")
        elif re.search("vllm|sglang", container.get("image") or ""):
            self._warn(f"skipped {container['name']}, whose command line starts no engine; --container includes it")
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
