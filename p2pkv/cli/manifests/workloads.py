"""Finds the engines in a manifest, connects them, and adds the objects that they then need."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from p2pkv.cli.manifests import dynamo, kserve, restricted
from p2pkv.cli.manifests.command_lines import Excluded, Reporter, enable_connector, unreadable_launch
from p2pkv.cli.manifests.config_maps import ConfigMaps
from p2pkv.cli.manifests.documents import Object, pod_specs
from p2pkv.cli.manifests.field_types import type_errors
from p2pkv.cli.manifests.pods import connect_container, delay_stop, require_extensible
from p2pkv.errors import InvalidArgument

SERVICE_NAME: Final = re.compile("[a-z][-a-z0-9]{0,62}")
WITHOUT_POD_TEMPLATE: Final = {
    "ServingRuntime": "Connect the InferenceService that uses it.",
    "ClusterServingRuntime": "Connect the InferenceService that uses it.",
    "VLLMRuntime": "Set vllmConfig.enablePrefixCaching: true and lmCacheConfig.enabled: false, and connect the "
    "Deployment that the operator makes from it.",
}
"""The custom resources that describe an engine, but cannot hold an init container, and what to do instead."""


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
    excluded: list[InvalidArgument] = []
    connected = False
    for each in objects:
        workload = _Workload(each, objects, options, report)
        try:
            if workload.connect():
                connected = True
                added |= {_identity(new): new for new in workload.companions()}
        except InvalidArgument as error:
            raise InvalidArgument(f"cannot connect {workload.label}: {error.message}", hint=error.hint) from None
        except (AttributeError, KeyError, TypeError, ValueError, RecursionError) as error:
            raise _malformed(workload.label, each, error) from None
        excluded += workload.excluded
    if not connected and excluded:
        raise excluded[0]
    if not connected and options.container:
        raise InvalidArgument(f"the manifest has no container named {options.container}")
    if not connected:
        raise InvalidArgument(
            "the manifest has no container that starts vLLM or SGLang",
            hint="It needs a pod spec. If a script or the image starts the engine, name its --container.",
        )
    return [*added.values(), *(each for each in objects if _identity(each) not in added)]


def _malformed(label: str, source: Object, error: Exception) -> InvalidArgument:
    """Return the error for an object that could not be changed. It names the field if that is possible."""
    message = f"{label} has a missing or malformed field"
    hint = "kubectl apply --dry-run=server names the field."
    if isinstance(error, KeyError):
        return InvalidArgument(message, reason=f"{error.args[0]} is missing", hint=hint)
    reason = next(type_errors(source), None)
    if reason is None:
        return InvalidArgument(message, hint=hint)
    return InvalidArgument(message, reason=reason)


class _Workload:
    def __init__(self, source: Object, manifest: list[Object], options: Options, report: Callable[[str], None]) -> None:
        self._source = source
        self._manifest = manifest
        self._options = options
        self._report = report
        self._namespace = source["metadata"].get("namespace") or options.namespace
        self._host_path = {"hostPath": {"path": options.directory, "type": "DirectoryOrCreate"}}
        self._serves_http = False
        self._name = f"{source['kind']}/{source['metadata'].get('name', '')}".lower()
        self.label = self._name
        """The object, and the Dynamo component that is being changed."""
        self.excluded: list[InvalidArgument] = []
        """The error for each engine that was left unchanged."""

    @cached_property
    def _config_maps(self) -> ConfigMaps:
        return ConfigMaps(self._manifest, self._source)

    def connect(self) -> bool:
        """Connect every engine of the object, and return whether it has any."""
        try:
            connected = self._connect_by_kind()
        except Excluded as reason:
            self._skip("it", reason)
            return False
        for owner in self._source["metadata"].get("ownerReferences") or []:
            if connected and owner.get("controller"):
                self._warn(f"the controller of its owner, {owner['kind']}/{owner['name']}, may undo the change")
        return connected

    def _connect_by_kind(self) -> bool:
        kind = self._source["kind"]
        if kind in kserve.KINDS:
            with kserve.pods(self._source, self._manifest, self._warn) as pods:
                return self._connect_pods(pods)
        describes_engine = kind in WITHOUT_POD_TEMPLATE and re.search("(?i)vllm|sglang|huggingface", str(self._source))
        if describes_engine:
            raise Excluded("it has no pod template, which the init container needs", hint=WITHOUT_POD_TEMPLATE[kind])
        if kind not in dynamo.KINDS:
            return self._connect_pods(list(pod_specs(self._source)))
        connected = False
        for component in dynamo.workers_of(self._source):
            self.label = f"{self._name} ({component.name})"
            with component.pods() as pods:
                connected |= self._connect_pods(pods)
        self.label = self._name
        return connected

    def _connect_pods(self, pods: list[Object]) -> bool:
        classified = [self._enable_all(pod) for pod in pods]
        images = {server.get("image") for servers, _ in classified for server in servers}
        if images and pods[0] is self._source.get("spec") and self._source["kind"] != "Pod":
            hint = "Connect the Deployment that is made from it, or install p2pkv in the engine's image."
            raise InvalidArgument("it has no pod template, which the init container needs", hint=hint)
        for pod, (servers, unknown) in zip(pods, classified, strict=True):
            # Ray's workers get the options from their leader, but need the package and their own node's agent.
            engines = servers or [container for container in unknown if container.get("image") in images]
            has_engine_image = any(re.search("vllm|sglang", container.get("image") or "") for container in unknown)
            if engines:
                self._connect_pod(pod, engines)
            elif has_engine_image or (unknown and self._source["kind"] in dynamo.KINDS):
                self._warn("skipped a pod that may run an engine; --container selects it")
        return bool(images)

    def _connect_pod(self, pod: Object, engines: list[Object]) -> None:
        options = self._options
        claim = {"persistentVolumeClaim": {"claimName": restricted.CLAIM, "readOnly": True}}
        volume = claim if options.restricted else self._host_path
        for container in engines:
            require_extensible(container, self._config_maps)
            connect_container(pod, container, image=options.image, socket_volume=volume, group=options.group)
            # Dynamo stops routing to a worker only on SIGTERM, and then lets its requests finish.
            # KServe's presets have their own hook.
            if self._serves_http and self._source["kind"] not in (*dynamo.KINDS, *kserve.KINDS):
                delay_stop(pod, container, self._config_maps)
            self._report(f"{self.label}: connected the container {container['name']}")
        if options.restricted:
            restricted.restrict(pod, self._warn)

    def companions(self) -> Iterator[Object]:
        """Yield the objects that the connected pods and the router need."""
        if self._options.namespace not in ("", self._namespace):
            raise InvalidArgument(f"it is in the namespace {self._namespace}, not {self._options.namespace}")
        if self._options.restricted:
            if not self._namespace:
                raise InvalidArgument("--restricted must know its namespace", hint="Add --namespace.")
            yield from restricted.socket_claim(self._namespace, self._host_path)
        if self._serves_http and self._source["kind"] in ("Deployment", "StatefulSet"):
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

    def _enable_all(self, pod: Object) -> tuple[list[Object], list[Object]]:
        """Add the connector's options. Return the containers that have them, and those whose program is unknown."""
        servers: list[Object] = []
        unknown: list[Object] = []
        for container in pod["containers"]:
            try:
                if self._enable(pod, container):
                    servers.append(container)
                elif not dynamo.is_auxiliary(container):
                    unknown.append(container)
            except Excluded as reason:
                self._skip(f"the container {container['name']}", reason)
        return servers, unknown

    def _skip(self, what: str, reason: Excluded) -> None:
        self.excluded.append(InvalidArgument(f"cannot connect {self.label}: {reason.message}", hint=reason.hint))
        self._warn(f"skipped {what}: {reason}")

    def _enable(self, pod: Object, container: Object) -> bool:
        if self._options.container not in ("", container["name"]):
            return False
        is_ray = self._source["kind"].startswith("Ray")  # KubeRay supplies the command
        reporter = Reporter(self._warn, self._note)
        engine = enable_connector(pod, container, self._config_maps, reporter, uses_entrypoint=not is_ray)
        unreadable = unreadable_launch(container)
        if unreadable is not None:
            self._skip(f"a command of the container {container['name']}", unreadable)
        if engine is None:
            if not self._options.container or dynamo.is_auxiliary(container):
                return False
            self._warn("the engine's command line was not found; add the connector's options to it (docs/engines.md)")
        self._serves_http |= engine is None or not engine.is_dynamo_worker
        return True

    def _note(self, text: str) -> None:
        self._report(f"{self.label}: {text}")

    def _warn(self, text: str) -> None:
        self._report(f"warning: {self.label}: {text}")


def _identity(source: Object) -> str:
    return f"{source['kind']}/{source['metadata'].get('namespace')}/{source['metadata'].get('name')}"
