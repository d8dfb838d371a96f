"""Reads an ``EndpointPickerConfig`` from a file, alone or embedded in a ConfigMap or in Helm values."""

from __future__ import annotations

import json
import logging
import re
import unicodedata
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any, Final, Literal

import msgspec
import yaml

from p2pkv.config.files import TOO_DEEP, yaml_mappings
from p2pkv.errors import ConfigError

log = logging.getLogger(__name__)

KIND: Final = "EndpointPickerConfig"
BYTES_MAX: Final = 1 << 20
_SPACES: Final = re.compile("[\u00a0\u2000-\u200a\u202f\u3000]")
_ZERO_WIDTH: Final = re.compile("[\u00ad\u200b\u200e\u200f\u2060\ufeff]")


class Plugin(msgspec.Struct, forbid_unknown_fields=True):
    """A plugin declaration in a routing policy file. ``name`` defaults to the plugin's type."""

    type: str
    name: str = ""
    parameters: dict[str, Any] | None = None


class Reference(msgspec.Struct, forbid_unknown_fields=True, rename="camel"):
    """A reference from a scheduling profile to a declared plugin. ``weight`` applies only to scorers and defaults to
    1."""

    plugin_ref: str
    weight: Annotated[float, msgspec.Meta(ge=0, le=1e300)] | None = None


class Profile(msgspec.Struct, forbid_unknown_fields=True):
    """A named list of plugins in the ``schedulingProfiles`` section of a routing policy."""

    name: str
    plugins: list[Reference]


class PickerConfig(msgspec.Struct, forbid_unknown_fields=True, rename="camel"):
    """A routing policy in the ``EndpointPickerConfig`` format. The router uses the plugins and scheduling profiles, and
    accepts but ignores the other sections.
    """

    plugins: list[Plugin]
    api_version: Literal["llm-d.ai/v1", "llm-d.ai/v1alpha1", "inference.networking.x-k8s.io/v1alpha1"]
    kind: Literal["EndpointPickerConfig"]
    scheduling_profiles: list[Profile] | None = None
    metadata: Any = None
    data: Any = None
    data_layer: Any = None
    feature_gates: Any = None
    flow_control: Any = None
    parser: Any = None
    request_handler: Any = None
    saturation_detector: Any = None

    def ignored_sections(self) -> list[str]:
        """Return the names of the sections in the policy file that the router ignores."""
        fields = msgspec.structs.fields(self)
        return [f.encode_name for f in fields if f.type is Any and f.name != "metadata" and getattr(self, f.name)]


def read_policy(path: str) -> PickerConfig:
    """Read and validate a policy file.

    Raises:
        ConfigError: the file is unreadable or invalid.
    """
    try:
        with Path(path).open("rb") as file:
            content = file.read(BYTES_MAX + 1)
    except OSError as error:
        raise ConfigError("the routing policy cannot be read", path=path, reason=error.strerror) from error
    try:
        if len(content) > BYTES_MAX:
            raise ValueError(f"the file is larger than {BYTES_MAX >> 20} MiB")
        return msgspec.convert(_find_config(_parse(_decode(content))), PickerConfig, strict=False)
    except RecursionError:
        raise ConfigError(f"the routing policy is not a valid {KIND}", path=path, reason=TOO_DEEP) from None
    except (yaml.YAMLError, ValueError, OverflowError, msgspec.ValidationError) as error:
        reason = " ".join(str(error).split())[:1000]
        raise ConfigError(f"the routing policy is not a valid {KIND}", path=path, reason=reason) from error


def _decode(content: bytes) -> str:
    """Decode a policy file from UTF-8, UTF-16 or UTF-32.

    Unicode spaces are replaced with plain spaces and zero-width characters are removed, because copying and pasting
    often introduces them.
    """
    encoding = json.detect_encoding(content)  # YAML detects encodings by the same rule
    try:
        text = content.decode(encoding).replace("\r\n", "\n").replace("\r", "\n")
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} is not valid {encoding.upper()}; save the file as UTF-8") from error
    for pattern, replacement, outcome in (_SPACES, " ", "read as a space"), (_ZERO_WIDTH, "", "ignored"):
        if found := pattern.search(text):
            line, name = text.count("\n", 0, found.start()) + 1, unicodedata.name(found[0]).lower()
            log.warning("routing policy line %d contains U+%04X (%s), which is %s", line, ord(found[0]), name, outcome)
            text = pattern.sub(replacement, text)
    return text


def _parse(text: str) -> list[Any]:
    """Return the documents of a YAML stream."""
    try:
        return _load_documents(text)
    except yaml.MarkedYAMLError as error:
        if "\t" not in text:
            raise
        # PyYAML rejects tabs even where YAML allows them: between tokens, and anywhere in JSON.
        if not text.lstrip().startswith("{") and (indented := re.search(r"^ *\t[ \t]*[^\s#]", text, re.MULTILINE)):
            line = text.count("\n", 0, indented.start()) + 1
            raise ValueError(f"line {line} is indented with a tab; YAML requires spaces") from error
        return _load_documents(text.replace("\t", " "))


def _load_documents(text: str) -> list[Any]:
    loader = yaml.SafeLoader(text)
    roots: list[Any] = []
    while loader.check_node():
        roots.append(loader.get_node())
    repeated = set[tuple[int, str]]()
    for mapping in yaml_mappings(roots):
        keys = set[str]()
        for key, _ in mapping.value:
            if isinstance(key, yaml.ScalarNode):
                if key.value in keys:
                    repeated.add((key.start_mark.line + 1, key.value))
                keys.add(key.value)
    if repeated:
        log.warning("routing policy line %d repeats the key %r; only its last value is used", *min(repeated))
    try:
        return [loader.construct_document(root) for root in roots]
    except (LookupError, AttributeError, TypeError) as error:  # PyYAML does not check values such as "!!bool maybe"
        raise ValueError("a value does not match its YAML tag") from error


def _find_config(documents: list[Any]) -> Any:
    """Return the single ``EndpointPickerConfig`` in the YAML documents. It may be nested at any depth, or embedded as
    YAML in a string value.
    """
    found = [each for document in documents for each in _configs(document, "", set())]
    if len(found) > 1:
        places = ", ".join(place or "the top level" for place, _ in found[:5])
        raise ValueError(f"the file contains {len(found)} routing policies (at {places}); keep one")
    if found:
        return found[0][1]
    if all(document is None for document in documents):
        raise ValueError("the file is empty")
    raise ValueError(f"no mapping in the file has `kind: {KIND}`")


def _configs(value: Any, place: str, parsed: set[str] | None) -> Iterator[tuple[str, Any]]:
    """Recursively search a YAML value, and yield the key path and content of each ``EndpointPickerConfig`` in it.

    String values are also parsed as YAML and searched, but only one level deep. ``parsed`` is the set of strings that
    have already been searched. Passing None disables the parsing of strings.
    """
    if isinstance(value, dict) and value.get("kind") == KIND:
        yield place, value
    elif isinstance(value, dict | list):
        for key, child in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _configs(child, f"{place}/{key}"[-200:], parsed)
    elif parsed is not None and isinstance(value, str) and value not in parsed:
        parsed.add(value)
        if KIND in value and "plugins" in value:
            yield from (each for document in _parse(value) for each in _configs(document, place, None))
