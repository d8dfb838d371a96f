"""Reads and writes Kubernetes manifests, so that each value keeps the type that kubectl gives it."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any, Final

import yaml

from p2pkv.config.files import TOO_DEEP, decode, yaml_mappings, yaml_problem
from p2pkv.errors import InvalidArgument

Object = dict[str, Any]

BYTES_MAX: Final = 16 << 20
DEPTH_MAX: Final = 100
"""The deepest nesting of a manifest. Writing YAML takes several stack frames per level."""
SERVER_FIELDS: Final = ("creationTimestamp", "generation", "managedFields", "resourceVersion", "uid")
SERVER_ANNOTATIONS: Final = ("kubectl.kubernetes.io/last-applied-configuration", "deployment.kubernetes.io/revision")
DIGITS_MAX: Final = 100
"""The longest integer. Those of Kubernetes have at most 64 bits, and Python refuses to convert very long ones."""
_TOO_LONG: Final = f"an integer has more than {DIGITS_MAX} digits; quote it if it is text"
_TAG: Final = "tag:yaml.org,2002:"


class _Loader(yaml.SafeLoader):
    def construct_object(self, node: yaml.Node, deep: bool = False) -> Any:
        """Read dates, ``=`` and ``1:30`` as text, and ``0o644`` as a number."""
        tag = node.tag.replace(_TAG, "!!")
        if not isinstance(node, yaml.ScalarNode):
            return super().construct_object(node, deep)
        if tag in ("!!timestamp", "!!value") or ":" in node.value:
            return node.value
        is_octal = not node.style and re.fullmatch("0o[0-7]+", node.value)
        if (is_octal or tag == "!!int") and len(node.value) > DIGITS_MAX:
            raise yaml.MarkedYAMLError(problem=_TOO_LONG, problem_mark=node.start_mark)
        if is_octal:
            return int(node.value, 8)
        try:
            return super().construct_object(node, deep)
        except (ValueError, LookupError):
            raise yaml.MarkedYAMLError(
                problem=f"the value is not a valid {tag}", problem_mark=node.start_mark
            ) from None

    def scan_flow_scalar(self, style: str) -> Any:
        """Read quoted text, and report an escape beyond Unicode as a YAML error."""
        start = self.get_mark()
        try:
            return super().scan_flow_scalar(style)
        except (ValueError, OverflowError):
            raise yaml.MarkedYAMLError(problem="an escape is not a Unicode character", problem_mark=start) from None


class _Dumper(yaml.SafeDumper):
    def represent_data(self, data: Any) -> yaml.Node:
        """Keep scripts readable, and quote text that later tools may give another type: ``y``, ``1e3``, ``${N}``."""
        if not isinstance(data, str):
            return super().represent_data(data)
        style = "|" if "\n" in data else '"' if re.match(r"[-+.]*\d|[ynYN]$|\$", data) else None
        return yaml.ScalarNode(_TAG + "str", data, style=style)


def load(data: bytes, name: str) -> list[Object]:
    """Return the objects of a YAML or JSON manifest, with lists unpacked and without the API server's own fields.

    Raises:
        InvalidArgument, ConfigError: this is not a manifest.
    """
    text = decode(data, name)
    hint = "Render templates first, for example with helm template." if "{{" in text else ""
    try:
        documents = _parse(text)
        _check_depth(documents)
    except yaml.YAMLError as error:
        problem = yaml_problem(error, text)
        raise InvalidArgument(
            "cannot read the manifest", path=name, line=problem.line, reason=problem.reason, hint=problem.hint or hint
        ) from None
    except (ValueError, TypeError, LookupError, RecursionError) as error:
        reason = TOO_DEEP if isinstance(error, RecursionError) else " ".join(str(error).split())
        raise InvalidArgument("cannot read the manifest", path=name, reason=reason, hint=hint) from None
    objects: list[Any] = []
    for document in filter(None, documents):
        is_list = isinstance(document, dict) and isinstance(document.get("items"), list)
        objects += document["items"] if is_list else [document]
    for number, each in enumerate(objects, 1):
        if not (isinstance(each, dict) and "kind" in each and isinstance(each.get("metadata"), dict)):
            raise InvalidArgument(f"object {number} of the manifest lacks kind or metadata", path=name)
        each.pop("status", None)
        for field in SERVER_FIELDS:
            each["metadata"].pop(field, None)
        if isinstance(annotations := each["metadata"].get("annotations"), dict):
            for annotation in SERVER_ANNOTATIONS:
                annotations.pop(annotation, None)
    return objects


def _parse(text: str) -> list[Any]:
    try:
        return [json.loads(text, parse_int=_json_integer)]
    except json.JSONDecodeError:
        roots = list(yaml.compose_all(text, _Loader))
    scalars = (node for each in yaml_mappings(roots) for _, node in each.value if node.id == "scalar")
    if sum(len(node.value) for node in scalars) > BYTES_MAX:
        raise ValueError(f"it has more than {BYTES_MAX} bytes once its aliases are expanded")
    return [_unshared(_Loader("").construct_document(root)) for root in roots]


def _json_integer(digits: str) -> int:
    if len(digits) > DIGITS_MAX:
        raise ValueError(_TOO_LONG)
    return int(digits)


def _check_depth(value: Any, depth: int = 0) -> None:
    if not isinstance(value, dict | list | tuple):
        return
    if depth > DEPTH_MAX:
        raise ValueError(TOO_DEEP)
    for child in value.values() if isinstance(value, dict) else value:
        _check_depth(child, depth + 1)


def _unshared(value: Any) -> Any:
    """Copy each use of an alias, so that a change to one container does not reach another."""
    if isinstance(value, dict):
        return {key: _unshared(each) for key, each in value.items()}
    return [_unshared(each) for each in value] if isinstance(value, list) else value


def dump(objects: list[Object], *, as_json: bool) -> str:
    """Return a manifest of YAML documents, or one JSON list."""
    if as_json:
        try:
            return json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}, indent=2) + "\n"
        except TypeError:
            raise InvalidArgument("cannot print a !!set or !!binary value as JSON", hint="Omit --json.") from None
    return yaml.dump_all(_unshared(objects), Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=1 << 20)


def pod_specs(value: Any) -> Iterator[Object]:
    """Yield the pod specs at any depth, so that custom resources such as a LeaderWorkerSet work too."""
    if isinstance(value, dict) and isinstance(value.get("containers"), list):
        yield value
    elif isinstance(value, dict | list):
        for child in value.values() if isinstance(value, dict) else value:
            yield from pod_specs(child)


def section(parent: Object, key: str) -> Object:
    """Return a field that is a mapping. Create it if it is missing or null."""
    found = parent[key] = parent.get(key) or {}
    return found


def entries(parent: Object, key: str) -> list[Any]:
    """Return a field that is a list. Create it if it is missing or null."""
    found = parent[key] = parent.get(key) or []
    return found


def find(parent: Object, key: str, name: str) -> Object | None:
    """Return the last entry of a list that has this name."""
    return next((each for each in reversed(parent.get(key) or []) if each.get("name") == name), None)
