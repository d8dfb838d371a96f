"""Names the field of a manifest whose type kept ``p2pkv connect`` from changing it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

_OBJECT_LISTS: Final = ("containers", "initContainers", "env", "envs", "volumes", "volumeMounts", "ports", "components")
_MAPPINGS: Final = (
    "spec", "template", "metadata", "selector", "labels", "matchLabels", "annotations", "securityContext",
    "capabilities", "lifecycle", "preStop", "services", "extraPodSpec", "mainContainer", "podTemplate", "multinode",
)  # fmt: skip
_TYPES: Final[dict[str, type]] = {
    **dict.fromkeys(_MAPPINGS, dict),
    **dict.fromkeys((*_OBJECT_LISTS, "command", "args", "supplementalGroups"), list),
    **dict.fromkeys(("name", "image", "mountPath", "value"), str),
    "terminationGracePeriodSeconds": int,
}
_TYPE_NAMES: Final[dict[type, str]] = {dict: "a mapping", list: "a list", str: "a string", int: "an integer"}
_FREE_FORM: Final = ("labels", "matchLabels", "annotations", "nodeSelector")
"""Mappings whose keys the user chooses."""


def type_errors(value: Any, path: str = "") -> Iterator[str]:
    """Yield a description of each known field, at any depth, that has the wrong type."""
    if isinstance(value, list):
        for index, item in enumerate(value):
            yield from type_errors(item, f"{path}[{index}]")
    elif isinstance(value, dict):
        for key, child in value.items():
            child_path = f"{path}.{key}" if path else str(key)
            yield from _field_errors(key, child, child_path)


def _field_errors(key: str, value: Any, path: str) -> Iterator[str]:
    expected = _TYPES.get(key)
    if value is None:
        return
    if expected is not None and not isinstance(value, expected):
        yield f"{path} must be {_TYPE_NAMES[expected]}"
        return
    if key in _OBJECT_LISTS:
        yield from (f"{path}[{index}] must be a mapping" for index, item in enumerate(value) if type(item) is not dict)
    if key not in _FREE_FORM:
        yield from type_errors(value, path)
