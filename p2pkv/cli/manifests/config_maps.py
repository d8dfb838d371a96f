"""Reads what a container takes from the ConfigMaps of the same manifest. They are never changed."""

from __future__ import annotations

from p2pkv.cli.manifests.documents import Object, find
from p2pkv.errors import InvalidArgument


class ConfigMaps:
    """The ConfigMaps that a workload can refer to."""

    def __init__(self, manifest: list[Object], workload: Object) -> None:
        namespace = workload["metadata"].get("namespace")
        self._entries: dict[str, dict[str, str]] = {}
        for each in manifest:
            is_visible = not namespace or each["metadata"].get("namespace") in (None, "", namespace)
            if each["kind"] == "ConfigMap" and is_visible and isinstance(each.get("data") or {}, dict):
                self._entries[each["metadata"].get("name")] = each.get("data") or {}

    def resolved(self, container: Object) -> Object:
        """Return a shallow copy of a container, with literal variables for those that the ConfigMaps supply.

        Each such variable names its source under ``configMap``.
        """
        variables = list(self._imported(container).values())
        for variable in container.get("env") or []:
            reference = (variable.get("valueFrom") or {}).get("configMapKeyRef") or {}
            value = self._entries.get(reference.get("name", ""), {}).get(reference.get("key", ""))
            variables.append(variable if value is None else _literal(variable["name"], value, reference["name"]))
        return container | {"env": variables}

    def missing(self, container: Object) -> list[str]:
        """Return the ConfigMaps in a container's ``envFrom`` that the manifest lacks."""
        names = [each["configMapRef"]["name"] for each in container.get("envFrom") or [] if each.get("configMapRef")]
        return [name for name in names if name not in self._entries]

    def files(self, pod: Object, container: Object) -> dict[str, str]:
        """Return the text of each ConfigMap that a container mounts."""
        volumes = [find(pod, "volumes", mount["name"]) or {} for mount in container.get("volumeMounts") or []]
        names = [volume["configMap"].get("name") for volume in volumes if volume.get("configMap")]
        return {name: "\n".join(map(str, self._entries.get(name, {}).values())) for name in names}

    def imported_value(self, container: Object, name: str) -> str | None:
        """Return the value that a variable gets from ``envFrom``, unless ``env`` overrides it."""
        variable = self._imported(container).get(name)
        return None if variable is None or find(container, "env", name) else str(variable["value"])

    def _imported(self, container: Object) -> dict[str, Object]:
        variables = {}
        for source in container.get("envFrom") or []:
            config_map = (source.get("configMapRef") or {}).get("name", "")
            for key, value in self._entries.get(config_map, {}).items():
                name = f"{source.get('prefix') or ''}{key}"
                variables[name] = _literal(name, value, config_map)
        return variables


def imported_error(name: str) -> InvalidArgument:
    """Return the error for a variable that must be extended, but comes from ``envFrom``."""
    return InvalidArgument(f"its {name} comes from envFrom, so it cannot be extended", hint="Repeat it under env.")


def _literal(name: str, value: object, config_map: str) -> Object:
    # Kubernetes expands no $(NAME) in a ConfigMap's value.
    return {"name": name, "value": str(value).replace("$", "$$"), "configMap": config_map}
