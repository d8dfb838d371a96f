"""What a value may look like, as people type it: one ``read`` for the file, the environment and flags.

Each kind of value says in ``allowed`` what it takes, for error messages and for docs/configuration.md. Pure.
"""

from __future__ import annotations

import difflib
import ipaddress
import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any, Final, Literal, get_args, get_origin

from p2pkv.errors import ConfigError

_SIZE = re.compile(r"^\s*(\d+(?:\.\d+)?)\s*([KMGT]i?B?|B)?\s*$", re.IGNORECASE)
_UNITS: Final = {"": 1, "b": 1} | {
    unit + suffix: base**power
    for power, unit in enumerate("kmgt", start=1)
    for suffix, base in (("", 1024), ("ib", 1024), ("i", 1024), ("b", 1000))
}
_TIME = re.compile(r"^([\d._]+)\s*(ms|s|min|h)$", re.IGNORECASE)
_SECONDS: Final = {"ms": 0.001, "s": 1.0, "min": 60.0, "h": 3600.0}
_SWITCH: Final = {"true": True, "yes": True, "on": True, "1": True} | {
    "false": False, "no": False, "off": False, "0": False,
}  # fmt: skip


@dataclass(frozen=True)
class Kind:
    """A kind of value: what it takes, in words that end a sentence, and the value that a text means.

    ``read`` raises ValueError where a text is none, with the nearest right one if there is one. ``schema``: as much of
    that as JSON Schema can say, for those who check a configuration elsewhere.
    """

    allowed: str
    read: Callable[[str], Any]
    schema: Mapping[str, Any] = field(default_factory=lambda: {"type": "string"})


def number(low: float, high: float, unit: str = "", *, whole: bool = True) -> Kind:
    """A number within bounds. ``unit``: that of the setting's name; another one may be written behind the number."""

    def read(text: str) -> float:
        if unit and (match := _TIME.match(text)):
            value = round(float(match[1]) * _SECONDS[match[2].lower()] / _SECONDS[unit], 6)
        else:
            value = _number(text)
        if not low <= value <= high or (whole and value != int(value)):
            raise ValueError
        return int(value) if whole else float(value)

    allowed = f"{low:,.10g} to {high:,.10g}{ {'ms': ' milliseconds', 's': ' seconds'}.get(unit, '') }"
    schema: dict[str, Any] = {"type": "integer" if whole else "number", "minimum": low, "maximum": high}
    if unit:
        schema |= {"type": [schema["type"], "string"], "pattern": r"^[0-9.]+ ?(ms|s|min|h)$"}
    return Kind(allowed, read, schema)


def _number(text: str) -> float:
    """As Python reads it; 256.0 and 1e3, as exporters write them, are whole numbers as well."""
    if text[:2].lower() in ("0x", "0o", "0b"):
        return int(text, 0)
    try:
        return int(text)
    except ValueError:
        return float(text)


def _switch(text: str) -> bool:
    """In every way that YAML has."""
    if text.lower() not in _SWITCH:
        raise ValueError
    return _SWITCH[text.lower()]


SWITCH: Final = Kind("true or false (also yes, no, on, off)", _switch, {"type": "boolean"})


def choice(*words: str) -> Kind:
    """One of some words."""

    def read(text: str) -> str:
        if text.lower() in words:
            return text.lower()
        near = difflib.get_close_matches(text.lower(), words, n=1)
        raise ValueError(f"Did you mean {near[0]}?" if near else "")

    return Kind(", ".join(words[:-1]) + f" or {words[-1]}", read, {"enum": list(words)})


def policy(*words: str) -> Kind:
    """One of some words, or a class of one's own."""
    one = choice(*words)
    own = r"^[\w.]+:\w+$"
    return Kind(
        f"{', '.join(words)} or module:Class",
        lambda text: text if re.match(own, text) else one.read(text),
        {"anyOf": [dict(one.schema), {"type": "string", "pattern": own}]},
    )


def mode(*words: str) -> Kind:
    """A file's mode, as chmod takes it."""
    one = choice(*words)
    return Kind(one.allowed, lambda text: one.read(text.lower().removeprefix("0o").zfill(4)), one.schema)


def text(what: str = "text", *, empty: bool = True) -> Kind:
    """Any text, taken as it stands. ``what``: in words."""

    def read(text: str) -> str:
        if not text and not empty:
            raise ValueError
        return text

    return Kind(what, read, {"type": "string"} if empty else {"type": "string", "minLength": 1})


def own_host(what: str) -> Kind:
    """An address or a name to listen on. One of IPv6 may stand in brackets, as in a URL."""
    given = text(what, empty=False)
    return Kind(what, lambda text: given.read(text.removeprefix("[").removesuffix("]")), given.schema)


def expand(path: str) -> str:
    """A path with ``~`` and ``$NAME`` filled in; ``file:///x`` is ``/x``.

    Raises:
        ConfigError: there is no such home or variable: a directory called ``~`` or ``$NAME`` is never meant.
    """
    filled = os.path.expandvars(os.path.expanduser(re.sub(r"^file://(?=/)", "", path)))
    left = re.search(r"^~[\w.-]*|\$(\w+|\{[^}]*\})", filled)
    if left:
        raise ConfigError(f"{left[0]} in a path stands for nothing here", path=path, hint="Write the path in full.")
    return filled


PATH: Final = Kind("a path", expand)
"""``~`` and variables are the agent's own; relative ones start where the agent was started."""


def named_path(what: str = "name", *, here: bool = True) -> Kind:
    """``name=path``. ``what``: that has the name. ``here``: the path is this host's, so ``~`` and variables count."""

    def read(text: str) -> str:
        name, _, path = (part.strip() for part in text.partition("="))
        if not name or not path:
            raise ValueError
        return f"{name}={expand(path) if here else path}"

    return Kind(f"{what}=path", read, {"type": "string", "pattern": "^[^=]+=.+"})


def pair(left: str, right: str) -> Kind:
    """``left=right``, both taken as they stand."""

    def read(text: str) -> str:
        name, _, value = (part.strip() for part in text.partition("="))
        if not name or not value:
            raise ValueError
        return f"{name}={value}"

    return Kind(f"{left}={right}", read)


def address(*, or_host: bool = False, or_srv: bool = False) -> Kind:
    """``host:port``. ``or_host``: or a host alone; ``or_srv``: or the name of SRV records. These may also be empty."""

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


def _endpoint(text: str) -> str:
    if text and not re.match(r"^(tcp://.+:\d+|ipc://.+)$", text):
        raise ValueError
    return text


ENDPOINT: Final = Kind("tcp://host:port or ipc://path", _endpoint)
"""A ZeroMQ address; may be empty."""


def _engine_events(text: str) -> str:
    endpoint, _, model = (part.strip() for part in text.partition("="))
    if not endpoint or ("=" in text and not model):
        raise ValueError
    return _endpoint(endpoint) + f"={model}" * bool(model)


ENGINE_EVENTS: Final = Kind("tcp://host:port or ipc://path, and =model behind it if need be", _engine_events)
"""Where an engine publishes its KV events, and the model that it serves."""


def _location(text: str) -> str:
    return text if "://" in text else expand(text)


PATH_OR_URL: Final = Kind("a path or a URL", _location)
"""A path as :data:`PATH` takes it; what has a scheme is taken as it stands."""


def size(low: int = 0, high: int = 1 << 60, *, percent_of: str = "", word: str | None = None) -> Kind:
    """A size in bytes, kept as it was written, because a percentage counts from what the host has.

    ``percent_of``: what a percentage is of, where one may be given. ``word``: taken instead: "auto", or nothing.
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


def _short(size: int) -> str:
    for unit in ("", "KiB", "MiB", "GiB"):
        if size % 1024 or not size:
            return f"{size}{unit}"
        size //= 1024
    return f"{size}TiB"


def kind_of(annotation: Any) -> tuple[Kind, bool]:
    """What a field takes, from its annotation; whether it takes several."""
    if get_origin(annotation) is Annotated:
        inner, *notes = get_args(annotation)
        return next(note for note in notes if isinstance(note, Kind)), get_origin(inner) is tuple
    if get_origin(annotation) is Literal:
        return choice(*get_args(annotation)), False
    return (SWITCH if annotation is bool else text()), False


def parse_size(text: str | int, *, key: str = "size", percent_of: int | None = None) -> int:
    """Bytes from ``1048576``, ``"64MiB"``, ``"1.5 GB"`` or, where ``percent_of`` is given, ``"25%"`` of it.

    Raises:
        ConfigError: not a size, or a percentage where none makes sense.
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
    return int(float(match[1]) * _UNITS[(match[2] or "").lower()])


def parse_address(text: str, *, key: str = "address") -> tuple[str, int]:
    """``host:port`` or ``[v6]:port`` as a pair.

    Raises:
        ConfigError: not an address.
    """
    host, separator, port = text.strip().rpartition(":")
    if (
        not separator
        or not host
        or "/" in host
        or not port.isascii()
        or not port.isdigit()
        or not 0 < int(port) < 65_536
    ):
        raise ConfigError(f"{key} is not host:port", value=text, hint='Examples: "10.0.0.5:7841", "[::1]:7841".')
    return host.removeprefix("[").removesuffix("]"), int(port)


def is_loopback(host: str) -> bool:
    """Whether binding to this host keeps the port on this machine."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
