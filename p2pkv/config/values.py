"""Parsers for setting values, shared by the configuration file, the environment and flags.

Each :class:`Kind` describes its allowed values for error messages and docs/configuration.md.
"""

from __future__ import annotations

import difflib
import ipaddress
import os
import re
import socket
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any, Final, Literal, get_args, get_origin

from p2pkv.config.durations import SCHEMA_PATTERN, parse_duration
from p2pkv.config.ports import expand_ports
from p2pkv.errors import ConfigError

_SIZE = re.compile(r"^\s*(\d+(?:\.\d+)?)\s*([KMGT]i?B?|B)?\s*$", re.IGNORECASE)
_UNITS: Final = {"": 1, "b": 1} | {
    unit + suffix: base**power
    for power, unit in enumerate("kmgt", start=1)
    for suffix, base in (("", 1024), ("ib", 1024), ("i", 1024), ("b", 1000))
}
_SWITCH: Final = {"true": True, "yes": True, "on": True, "1": True} | {
    "false": False, "no": False, "off": False, "0": False,
}  # fmt: skip


@dataclass(frozen=True)
class Kind:
    """A type of setting value, with its description (``allowed``), its parser (``read``) and its JSON Schema.

    ``read`` raises ValueError for invalid text, with a suggestion if there is a close match. ``schema`` approximates
    the same rules for external validators such as Helm.
    """

    allowed: str
    read: Callable[[str], Any]
    schema: Mapping[str, Any] = field(default_factory=lambda: {"type": "string"})


def number(low: float, high: float, unit: str = "", *, whole: bool = True) -> Kind:
    """Return a setting type for a number between ``low`` and ``high``.

    If ``unit`` is a time unit, the setting also accepts a duration with a suffix, such as ``2s``, and converts it to
    ``unit``.
    """

    def read(text: str) -> float:
        try:
            value = _number(text)
        except ValueError:
            if not unit:
                raise
            value = parse_duration(text, unit)
        if not low <= value <= high or (whole and value != int(value)):
            raise ValueError
        return int(value) if whole else float(value)

    allowed = f"{low:,.10g} to {high:,.10g}{ {'ms': ' milliseconds', 's': ' seconds'}.get(unit, '') }"
    schema: dict[str, Any] = {"type": "integer" if whole else "number", "minimum": low, "maximum": high}
    if unit:
        schema |= {"type": [schema["type"], "string"], "pattern": SCHEMA_PATTERN}
    return Kind(allowed, read, schema)


def _number(text: str) -> float:
    """Parse a number in Python syntax. Forms such as 256.0 and 1e3, which some tools emit, are accepted too."""
    if text[:2].lower() in ("0x", "0o", "0b"):
        return int(text, 0)
    try:
        return int(text)
    except ValueError:
        return float(text)


def _switch(text: str) -> bool:
    """Parse a boolean: true/false, yes/no, on/off or 1/0, in any case."""
    if text.lower() not in _SWITCH:
        raise ValueError
    return _SWITCH[text.lower()]


SWITCH: Final = Kind("true or false (also yes, no, on, off)", _switch, {"type": "boolean"})


def choice(*words: str) -> Kind:
    """Return a setting type that accepts one of the given words, ignoring case."""

    def read(text: str) -> str:
        if text.lower() in words:
            return text.lower()
        near = difflib.get_close_matches(text.lower(), words, n=1)
        raise ValueError(f"Did you mean {near[0]}?" if near else "")

    return Kind(", ".join(words[:-1]) + f" or {words[-1]}", read, {"enum": list(words)})


def policy(*words: str, **aliases: str) -> Kind:
    """Return a setting type that accepts the name of a built-in eviction policy, or a custom policy as
    ``module:Class``. ``aliases`` maps former names to current ones.
    """
    one = choice(*words)
    own = r"^[\w.]+:\w+$"
    return Kind(
        f"{', '.join(words)} or module:Class",
        lambda text: text if re.match(own, text) else one.read(aliases.get(text.lower(), text)),
        {"anyOf": [{"enum": [*words, *aliases]}, {"type": "string", "pattern": own}]},
    )


def mode(*words: str) -> Kind:
    """Return a setting type that accepts one of the given octal file modes, written as for chmod."""
    one = choice(*words)
    return Kind(one.allowed, lambda text: one.read(text.lower().removeprefix("0o").zfill(4)), one.schema)


def text(what: str = "text", *, empty: bool = True) -> Kind:
    """Return a setting type that accepts free text. ``what`` describes the expected content in errors and
    documentation.
    """

    def read(text: str) -> str:
        if not text and not empty:
            raise ValueError
        return text

    return Kind(what, read, {"type": "string"} if empty else {"type": "string", "minLength": 1})


def own_host(what: str) -> Kind:
    """Return a setting type that accepts a listen address or hostname. An IPv6 address may be in brackets."""
    given = text(what, empty=False)

    def read(text: str) -> Any:
        if not _is_host(host := text.removeprefix("[").removesuffix("]")):
            raise ValueError
        return given.read(host)

    return Kind(f"{what}, without a port", read, given.schema)


def _is_host(host: str) -> bool:
    """Return whether text has the form of an IP address or a hostname. No name is resolved."""
    try:
        host.encode("idna")
        if ":" in host:
            ipaddress.IPv6Address(host)
            return True
        if re.fullmatch(r"[\d.]+", host):
            socket.inet_aton(host)
    except (ValueError, OSError):
        return False
    return bool(re.fullmatch(r"[\w.-]+", host))


def expand(path: str) -> str:
    """Expand ``~`` and ``$NAME`` in a path, and convert ``file:///x`` to ``/x``.

    Raises:
        ConfigError: the path refers to an unknown user's home directory or to an undefined environment variable.
    """
    filled = os.path.expandvars(os.path.expanduser(re.sub(r"^file://(?=/)", "", path)))
    left = re.search(r"^~[\w.-]*|\$(\w+|\{[^}]*\})", filled)
    if left:
        raise ConfigError(f"cannot expand {left[0]} in a path: it is not defined", path=path, hint="Use the full path.")
    return filled


PATH: Final = Kind("a path", expand)
"""The setting type for file paths. ``~`` and environment variables are expanded. Relative paths are resolved against
the agent's working directory.
"""


def named_path(what: str = "name", *, here: bool = True) -> Kind:
    """Return a setting type that accepts ``name=path``.

    Args:
        what: the word that error messages use for the name part, such as "model".
        here: whether the path refers to this host. If true, ``~`` and environment variables in the path are expanded.
    """

    def read(text: str) -> str:
        name, _, path = (part.strip() for part in text.partition("="))
        if not name or not path:
            raise ValueError
        return f"{name}={expand(path) if here else path}"

    return Kind(f"{what}=path", read, {"type": "string", "pattern": "^[^=]+=.+"})


def pair(left: str, right: str) -> Kind:
    """Return a setting type that accepts a ``left=right`` pair of non-empty strings."""

    def read(text: str) -> str:
        name, _, value = (part.strip() for part in text.partition("="))
        if not name or not value:
            raise ValueError
        return f"{name}={value}"

    return Kind(f"{left}={right}", read)


def named_integer(left: str, right: str) -> Kind:
    """Return a setting type that accepts ``name=integer``."""

    def read(text: str) -> str:
        name, _, value = (part.strip() for part in text.rpartition("="))
        if not name:
            raise ValueError
        return f"{name}={int(value)}"

    return Kind(f"{left}={right}, with a whole number", read)


def _header_name(text: str) -> str:
    if not re.fullmatch(r"[A-Za-z0-9_.-]*", text):
        raise ValueError
    return text


HEADER_NAME: Final = Kind("the name of an HTTP header", _header_name)


def address(*, or_host: bool = False, or_srv: bool = False) -> Kind:
    """Return a setting type that accepts ``host:port``.

    Args:
        or_host: whether to also accept a host without a port, or an empty value.
        or_srv: whether to also accept a DNS SRV name, or an empty value.
    """

    def read(text: str) -> str:
        if (not text and (or_host or or_srv)) or (or_srv and text.startswith("_")):
            return text
        alone = text.count(":") != 1 and not re.search(r"\]:\d+$", text)  # several colons: IPv6 without a port
        try:
            parse_address(f"{text}:1" if or_host and alone else text)
        except ConfigError:
            raise ValueError from None
        return text

    schema = {"type": "string"} if or_host or or_srv else {"type": "string", "pattern": ":[0-9]+$"}
    return Kind("host:port" + " or host" * or_host + " or _service._proto.name" * or_srv, read, schema)


def _engine_names(text: str) -> str:
    try:
        return str(address(or_host=True).read(text))  # agents have always accepted a host without a port here
    except ValueError:
        parse_addresses(text, key="the value")
        return text


ENGINE_NAMES: Final = Kind("host:port or host:first-last, separated by commas", _engine_names)
"""The setting type for the DNS names of engines, with their ports."""


def _check_socket_address(text: str) -> None:
    """Raise ValueError unless text is ``host:port``, where the host may be ``*`` and the port 0."""
    host, _, port = text.rpartition(":")
    if not 0 <= int(port) < 65_536 or not (host == "*" or _is_host(host.removeprefix("[").removesuffix("]"))):
        raise ValueError


def _grpc_address(text: str) -> str:
    if text and not text.startswith(("unix:", "unix-abstract:")):
        _check_socket_address(text)
    return text


GRPC_ADDRESS: Final = Kind("host:port", _grpc_address)


def _group(text: str) -> str:
    if ":" in text or (text.removeprefix("-").isdigit() and not 0 <= int(text) < (1 << 32) - 1):
        raise ValueError
    return text


GROUP: Final = Kind("a group's name, or a GID below 4,294,967,295", _group)


def _endpoint(text: str) -> str:
    if text and not re.match(r"^(tcp://.+:\d+|ipc://.+)$", text):
        raise ValueError
    if text.startswith("tcp://"):
        _check_socket_address(text.removeprefix("tcp://").rpartition(";")[2])  # a source address may come first
    return text


ENDPOINT: Final = Kind("tcp://host:port or ipc://path", _endpoint)
"""The setting type for an optional ZeroMQ endpoint (``tcp://`` or ``ipc://``)."""


def _engine_events(text: str) -> str:
    endpoint, _, model = (part.strip() for part in text.partition("="))
    if not endpoint or ("=" in text and not model):
        raise ValueError
    return _endpoint(endpoint) + f"={model}" * bool(model)


ENGINE_EVENTS: Final = Kind("tcp://host:port or ipc://path, optionally followed by =model", _engine_events)
"""The setting type for an engine's KV event endpoint, optionally followed by ``=model``."""


def _location(text: str) -> str:
    return text if "://" in text else expand(text)


PATH_OR_URL: Final = Kind("a path or a URL", _location)
"""The setting type for a URL or a file path. ``~`` and environment variables are expanded in paths only."""


def size(low: int = 0, high: int = 1 << 60, *, percent_of: str = "", word: str | None = None) -> Kind:
    """Return a setting type that accepts a size in bytes, such as ``64MiB``.

    The value is validated but kept as text, because a percentage can be converted to bytes only on the host that runs
    the agent.

    Args:
        percent_of: a description of what a percentage refers to, such as "the arena". If empty, percentages are
            rejected.
        word: a special value to accept in addition to sizes, either "auto" or the empty string.
    """
    allowed = "a size (268435456, 64MiB, 2GB)"
    if low or high < 1 << 60:
        allowed += f" of {_short(low)} to {_short(high)}"
    if percent_of:
        allowed += f', or "25%" of {percent_of}'

    def read(text: str) -> str:
        if word is not None and text.lower() == word:
            return word
        try:
            found = parse_size(text, percent_of=1 << 40 if percent_of else None)
        except ConfigError:
            raise ValueError from None
        if not text.endswith("%") and not low <= found <= high:
            raise ValueError
        return text

    forms = [r"[0-9]+(\.[0-9]+)? ?([KMGTkmgt]?[Ii]?[Bb]?)"] + [r"[0-9.]+%"] * bool(percent_of)
    forms += [word] if word is not None else []
    schema = {"type": ["string", "integer"], "pattern": f"^({'|'.join(forms)})$"}
    return Kind(allowed if word is None else f"{word or 'empty'}, or {allowed}", read, schema)


def percent(high: int) -> Kind:
    """Return a setting type that accepts a percentage of at most ``high``, such as ``25%``."""

    def read(text: str) -> str:
        if not (text.endswith("%") or text == "0") or not 0 <= (value := float(text.removesuffix("%"))) <= high:
            raise ValueError
        return f"{value:g}%" if value else "0"

    return Kind(f"0% to {high}%", read, {"type": ["string", "integer"], "pattern": r"^(0|[0-9.]+ ?%)$"})


def _short(size: int) -> str:
    for unit in ("", "KiB", "MiB", "GiB"):
        if size % 1024 or not size:
            return f"{size}{unit}"
        size //= 1024
    return f"{size}TiB"


def kind_of(annotation: Any) -> tuple[Kind, bool]:
    """Return the setting type declared in a field's annotation, and whether the field takes a list."""
    if get_origin(annotation) is Annotated:
        inner, *notes = get_args(annotation)
        return next(note for note in notes if isinstance(note, Kind)), get_origin(inner) is tuple
    if get_origin(annotation) is Literal:
        return choice(*get_args(annotation)), False
    return (SWITCH if annotation is bool else text()), False


def parse_size(text: str | int, *, key: str = "size", percent_of: int | None = None) -> int:
    """Convert a size such as ``1048576``, ``"64MiB"`` or ``"1.5 GB"`` to a number of bytes.

    If ``percent_of`` is given, a percentage such as ``"25%"`` is accepted and is relative to that number of bytes.

    Raises:
        ConfigError: the text is not a size, or is a percentage although ``percent_of`` is not given.
    """
    raw = str(text).strip()
    if raw.endswith("%"):
        if percent_of is None:
            raise ConfigError(f"{key} cannot be a percentage", value=raw, hint="Give a size such as 64MiB.")
        try:
            share = float(raw[:-1])
        except ValueError:
            share = -1.0
        if not 0 < share <= 100:
            raise ConfigError(f"{key} is not a percentage within 0..100", value=raw)
        return int(percent_of * share / 100)
    match = _SIZE.match(raw)
    if not match:
        raise ConfigError(f"{key} is not a size", value=raw, hint='Examples: 1048576, "64MiB", "2GiB".')
    if (size_bytes := float(match[1]) * _UNITS[(match[2] or "").lower()]) >= 1 << 63:
        raise ConfigError(f"{key} is too large", value=raw, limit="8 EiB")
    return int(size_bytes)


def parse_address(text: str, *, key: str = "address") -> tuple[str, int]:
    """Parse ``host:port`` or ``[v6]:port`` into a host and a port.

    Raises:
        ConfigError: the text is not a valid address.
    """
    host, separator, port = text.strip().rpartition(":")
    if (
        not separator
        or not _is_host(host.removeprefix("[").removesuffix("]"))
        or not port.isascii()
        or not port.isdigit()
        or len(port) > 20
        or not 0 < int(port) < 65_536
    ):
        raise ConfigError(f"{key} is not host:port", value=text, hint='Examples: "10.0.0.5:7841", "[::1]:7841".')
    return host.removeprefix("[").removesuffix("]"), int(port)


def parse_addresses(text: str, *, key: str) -> list[tuple[str, int]]:
    """Parse a comma-separated list of addresses, which may have port ranges, into one host and port for each port.

    Raises:
        ConfigError: an address or a range is invalid.
    """
    items = filter(str.strip, text.split(","))
    return [parse_address(each, key=key) for each in expand_ports(items, key=key)]


def is_loopback(host: str) -> bool:
    """Return whether ``host`` is a loopback address, which other machines cannot reach."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
