"""Read the files that users supply, within limits, and turn a configuration file into settings with line numbers.

Values are kept as raw text, so that ``no``, ``007`` and ``1:30`` mean the same as in an environment variable or a
flag. YAML's implicit type conversion is not applied.
"""

from __future__ import annotations

import codecs
import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from p2pkv.errors import ConfigError

if TYPE_CHECKING:
    import yaml

BYTES_MAX: Final = 1 << 20
NODES_MAX: Final = 200_000
TOO_DEEP: Final = "it is nested too deeply; keep it within 100 levels"
"""The cause to report for a parser's RecursionError."""
BYTE_ORDER_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8-sig"), (codecs.BOM_UTF32_LE, "utf-32"), (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"), (codecs.BOM_UTF16_BE, "utf-16"),
)  # fmt: skip
"""Byte-order marks and the text encodings that they indicate. UTF-32 is listed first because the UTF-32 little-endian
mark starts with the UTF-16 little-endian mark.
"""
TAGS: Final = frozenset(f"tag:yaml.org,2002:{name}" for name in ("str", "int", "float", "bool", "null", "timestamp"))


class SettingValue(NamedTuple):
    """One setting as the user supplied it, as text or a Python value. ``source`` names its origin in error messages."""

    key: str
    value: Any
    source: str = "--set"


class YamlProblem(NamedTuple):
    """A YAML error in the terms of the file's author. ``line`` starts at 1, and is 0 if it is unknown."""

    line: int
    reason: str
    hint: str = ""


def encoding_of(start: bytes) -> str:
    """Detect a file's text encoding from its first four bytes.

    A byte-order mark takes precedence. Otherwise, a zero in the first two bytes indicates UTF-16. The default is UTF-8.
    """
    encoding = next((name for mark, name in BYTE_ORDER_MARKS if start.startswith(mark)), "utf-8")
    if encoding == "utf-8" and len(start) > 1 and not (start[0] and start[1]):
        return "utf-16-le" if start[0] else "utf-16-be"
    return encoding


def decode(data: bytes, path: str | os.PathLike[str]) -> str:
    """Decode a file's bytes as UTF-8, or as UTF-16 or UTF-32 if :func:`encoding_of` detects one of them.

    Raises:
        ConfigError: the bytes cannot be decoded; the error names the line.
    """
    try:
        return data.decode(encoding_of(data))
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ConfigError(
            "the file is not UTF-8", path=path, line=line, hint="Save it as UTF-8, or use only ASCII on that line."
        ) from error


def read_limited(path: str | os.PathLike[str], what: str, limit_bytes: int) -> bytes:
    """Return the content of a file, pipe or device. ``what`` names it in the error.

    Raises:
        ConfigError: it has more than ``limit_bytes``.
        OSError: it cannot be read.
    """
    with open(path, "rb") as file:
        data = file.read(limit_bytes + 1)
    if len(data) > limit_bytes:
        raise ConfigError(f"{what} is too large", path=path, limit=f"{limit_bytes} bytes")
    return data


def yaml_mappings(roots: Iterable[Any]) -> Iterator[Any]:
    """Yield the mapping nodes of YAML documents. Do this before expanding aliases, which may grow exponentially.

    Raises:
        ValueError: there are more than ``NODES_MAX`` nodes.
    """
    pending, visited = list(roots), 0
    while pending:
        node, visited = pending.pop(), visited + 1
        if visited + len(pending) > NODES_MAX:
            raise ValueError(f"the file has more than {NODES_MAX} YAML nodes once its aliases are expanded")
        if node.id == "sequence":
            pending += node.value
        elif node.id == "mapping":
            pending += (each for pair in node.value for each in pair)
            yield node


def yaml_problem(error: yaml.YAMLError, text: str) -> YamlProblem:
    """Describe an error that the YAML parser raised for ``text``."""
    import yaml

    if isinstance(error, yaml.reader.ReaderError):
        number = text.count("\n", 0, error.position) + 1
        return YamlProblem(number, f"the character U+{error.character:04X} is not allowed")
    if not isinstance(error, yaml.MarkedYAMLError):
        return YamlProblem(0, str(error))
    mark = error.problem_mark or error.context_mark
    number = mark.line + 1 if mark else 0
    lines = text.splitlines()
    line = lines[number - 1] if 0 < number <= len(lines) else ""
    indent = line.removesuffix(line.lstrip())
    hint = "Indent with spaces, not tabs." if "\t" in indent else ""
    return YamlProblem(number, str(error.problem), hint)


def read(path: str | os.PathLike[str]) -> list[SettingValue]:
    """Return the settings in a YAML or JSON file.

    Raises:
        ConfigError: the file is unreadable, is not valid YAML, or has a duplicate key or section.
    """
    import yaml

    try:
        data = read_limited(path, "the configuration file", BYTES_MAX)
    except OSError as error:
        raise ConfigError("cannot read the configuration file", path=path, reason=error.strerror) from error
    text = _replace_tabs(decode(data, path))
    try:
        root = yaml.compose(text, Loader=yaml.SafeLoader)
        return [] if root is None or _is_null(root) else _Reader(Path(path).name).settings(root)
    except (RecursionError, ValueError, OverflowError) as error:
        reason = TOO_DEEP if isinstance(error, RecursionError) else str(error)
        raise ConfigError("cannot read the configuration file", path=path, reason=reason) from None
    except yaml.YAMLError as error:
        problem = yaml_problem(error, text)
        raise ConfigError(
            "configuration file is not YAML", path=path, line=problem.line, reason=problem.reason, hint=problem.hint
        ) from error


def _replace_tabs(text: str) -> str:
    """Replace tabs with spaces in the places where YAML 1.2 allows tabs. In a YAML document, tabs in indentation are
    left unchanged. In a JSON document, all tabs are replaced.
    """
    text = text.replace("\u00a0", " ")  # pasted from a web page
    if text.lstrip().startswith("{"):
        return text.replace("\t", " ")
    lines = []
    for line in text.splitlines():
        rest = line.lstrip()
        indent = line[: len(line) - len(rest)] if rest and not rest.startswith("#") else ""
        lines.append(indent + rest.replace("\t", " "))
    return "\n".join(lines)


def _is_null(node: yaml.Node) -> bool:
    return bool(node.tag == "tag:yaml.org,2002:null")


class _Reader:
    """Extracts settings from a YAML node tree. ``file`` is the file name for error messages."""

    def __init__(self, file: str) -> None:
        self._file = file

    def settings(self, root: yaml.Node) -> list[SettingValue]:
        """Return every setting in the file, keyed by ``section.field``."""
        for key in (key for mapping in yaml_mappings([root]) for key, _ in mapping.value):
            if key.id != "scalar":
                raise ConfigError("a configuration key is not a string", file=self._file, line=key.start_mark.line + 1)
        found: dict[str, tuple[Any, int]] = {}
        for name, node, number in self._pairs(root, "the configuration file"):
            inner = self._pairs(node, name) if node.id == "mapping" else []
            settings = [(f"{name}.{key}", value, at) for key, value, at in inner] or [(name, node, number)]
            for key, value, at in settings:
                if key in found:  # once as "peer.port", once within "peer"
                    raise ConfigError(f"{key!r} appears twice in {self._file}", lines=f"{found[key][1]} and {at}")
                found[key] = self._value(value, key), at
        return [SettingValue(key, value, f"{self._file}, line {at}") for key, (value, at) in found.items()]

    def _pairs(self, node: yaml.Node, what: str) -> list[tuple[str, Any, int]]:
        import yaml

        if not isinstance(node, yaml.MappingNode):
            raise ConfigError(f"{what} is not a mapping", hint="Write one `key: value` per line.", file=self._file)
        lines: dict[str, int] = {}
        for key, _ in node.value:
            number = key.start_mark.line + 1
            if key.value in lines:
                raise ConfigError(
                    f"{key.value!r} appears twice in {what}", file=self._file, lines=f"{lines[key.value]} and {number}",
                    hint="Merge the two entries into one.",
                )  # fmt: skip
            lines[key.value] = number
        constructor = yaml.constructor.SafeConstructor()
        constructor.flatten_mapping(node)  # "<<: *name"
        last = {key.value: (key.value, value, key.start_mark.line + 1) for key, value in node.value}
        return list(last.values())

    def _value(self, node: Any, key: str) -> str | tuple[str, ...] | None:
        """Return a YAML node's value as unparsed text, or a tuple of texts for a list.

        Returns None for an empty node, such as a section whose lines are all commented out.
        """
        if _is_null(node) or (node.id == "mapping" and not node.value):
            return None
        number = node.start_mark.line + 1
        if node.tag == "tag:yaml.org,2002:seq" and all(part.id == "scalar" for part in node.value):
            return tuple(str(part.value) for part in node.value if not _is_null(part))
        if node.id != "scalar" or node.tag not in TAGS:
            raise ConfigError(f"{key} must be a single value or a list of values", file=self._file, line=number)
        return str(node.value)
