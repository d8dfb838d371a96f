"""Presents the components of NVIDIA Dynamo's custom resources as ordinary pod specs.

Dynamo's operator completes each pod spec with defaults and inherited variables. A change must see those, and must not
displace them.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy
from typing import Final, NamedTuple

from p2pkv.cli.manifests.command_lines import NIXL_HOST
from p2pkv.cli.manifests.documents import Object, find, pod_specs

GRAPH: Final = "DynamoGraphDeployment"
KINDS: Final = (GRAPH, "DynamoComponentDeployment")
TYPES_WITHOUT_ENGINE: Final = ("frontend", "planner", "epp")
MAIN: Final = "main"
DEFAULT_COMMAND: Final = ("/bin/sh", "-c")
DEFAULT_FS_GROUP: Final = 1000
"""The group that makes volumes writable for Dynamo's images. The operator omits it if a pod has a security context."""
EXECUTOR_ANNOTATION: Final = "nvidia.com/vllm-distributed-executor-backend"


class Component(NamedTuple):
    """A component's name and spec, and the resource that contains it."""

    name: str
    spec: Object
    resource: Object

    @contextmanager
    def pods(self) -> Iterator[list[Object]]:
        """Yield the component's pod specs as the operator completes them, and keep the changes made to them."""
        is_alpha = bool(self.spec.get("extraPodSpec"))
        pods = [self.spec["extraPodSpec"]] if is_alpha else list(pod_specs(self.spec))
        completed = [self._complete(pod) for pod in pods]
        yield completed
        for pod, changed in zip(pods, completed, strict=True):
            if changed != self._complete(pod):
                self._keep_changes(pod, changed)

    def _inherited_variables(self) -> dict[str, Object]:
        graph = self.resource["spec"]
        sources = (graph.get("env"), graph.get("envs"), self.spec.get("envs"))
        variables = {variable["name"]: variable for source in sources for variable in source or []}
        if self._operator_sets_nixl_host():  # it would add a duplicate
            variables.setdefault(NIXL_HOST["name"], NIXL_HOST)
        return variables

    def _operator_sets_nixl_host(self) -> bool:
        is_multinode = self.spec.get("multinode") is not None and self.spec["multinode"].get("nodeCount") != 1
        template = self.spec.get("podTemplate") or {}
        owners = (self.resource["metadata"], self.resource["spec"], self.spec)
        annotations: Object = {}
        for owner in filter(None, (*owners, self.spec.get("extraPodMetadata"), template.get("metadata"))):
            annotations |= owner.get("annotations") or {}
        return is_multinode and annotations.get(EXECUTOR_ANNOTATION, "").lower() != "ray"

    def _complete(self, pod: Object) -> Object:
        pod = deepcopy(pod)
        pod["containers"] = pod.get("containers") or []
        if pod.get("mainContainer"):
            pod["containers"].append(pod.pop("mainContainer") | {"name": MAIN})
        if pod.get("securityContext") is None:
            pod["securityContext"] = {"fsGroup": DEFAULT_FS_GROUP}
        main = find(pod, "containers", MAIN)
        if main is None:
            return pod
        if not main.get("command") and not self.spec.get("dynamoSidecar"):
            main["command"] = list(DEFAULT_COMMAND)
        inherited = [variable for name, variable in self._inherited_variables().items() if not find(main, "env", name)]
        main["env"] = deepcopy(inherited) + (main.get("env") or [])
        return pod

    def _keep_changes(self, pod: Object, changed: Object) -> None:
        """Update a pod spec from its changed completion, without what the operator will add again."""
        original = pod.get("mainContainer") or find(pod, "containers", MAIN)
        main = find(changed, "containers", MAIN)
        if original and main:
            for field in ("name", "command"):
                if not original.get(field):
                    main.pop(field, None)
            main["env"] = self._own_variables(main["env"], original.get("env") or [])
        if pod.get("mainContainer"):
            changed["mainContainer"] = changed["containers"].pop()
            if not changed["containers"]:
                del changed["containers"]
        pod.update(changed)

    def _own_variables(self, variables: list[Object], original: list[Object]) -> list[Object]:
        """Return the variables that belong into the main container, and override the inherited ones that changed."""
        inherited = self._inherited_variables()
        own = [variable for variable in variables if variable in original or variable not in inherited.values()]
        for variable in own:
            is_override = variable["name"] in inherited and variable not in original
            if is_override and "extraPodSpec" in self.spec:  # in v1alpha1, envs can take precedence over the container
                others = [other for other in self.spec.get("envs") or [] if other["name"] != variable["name"]]
                self.spec["envs"] = [*others, variable]
        return own


def workers_of(resource: Object) -> Iterator[Component]:
    """Yield the components that may run an engine. v1alpha1 has a mapping of services, and v1beta1 a list."""
    graph = resource["spec"]
    specs = {resource["metadata"].get("name", ""): graph}
    if resource["kind"] == GRAPH:
        specs = graph.get("services") or {spec["name"]: spec for spec in graph.get("components") or []}
    for name, spec in specs.items():
        if spec.get("type", spec.get("componentType")) not in TYPES_WITHOUT_ENGINE:
            yield Component(name, spec, resource)


def is_auxiliary(container: Object) -> bool:
    """Return whether a container runs only a part of Dynamo that has no engine. Those often use the engine's image."""
    text = " ".join(str(word) for key in ("command", "args") for word in container.get(key) or [])
    modules = set(re.findall(r"-m\s+dynamo\.(\w+)", text))
    return bool(modules) and modules.isdisjoint({"vllm", "sglang", "trtllm"})
