"""Parses and validates connector options, from an engine's configuration or from environment variables."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from difflib import get_close_matches
from typing import Annotated, Any, TypeVar

import msgspec

from p2pkv.errors import ConfigError

T = TypeVar("T", bound=msgspec.Struct)


class StoreOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options shared by all connectors except vLLM's. ``docs/other-engines.md`` describes them."""

    socket: str | None = None
    model: str | None = None
    revision: str | None = None
    tenant: str = ""
    deadline_ms: Annotated[int, msgspec.Meta(ge=1, le=600_000)] = 2_000


def require_known(names: Iterable[str], known: Sequence[str], owner: str) -> None:
    """Raise ``ConfigError`` for the first unknown option. The hint suggests a similar name, or lists all options."""
    for name in names:
        if name not in known:
            near = get_close_matches(name, known, n=1)
            hint = f"Did you mean {near[0]}?" if near else f"Valid options are {', '.join(known)}."
            raise ConfigError(f"{owner} has no option {name!r}", hint=hint)


def parse_options(kind: type[T], options: Mapping[str, Any], owner: str) -> T:
    """Validate a mapping of connector options and convert it to an options struct.

    Numbers and booleans may be given as strings, and ``model``, ``revision`` and ``tenant`` as integers. Templates and
    environment variables often produce such values.

    Raises:
        ConfigError: an option is unknown or has the wrong type.
    """
    require_known(options, kind.__struct_fields__, f"the p2pkv {owner}")
    names = {name: str(options[name]) for name in ("model", "revision", "tenant") if type(options.get(name)) is int}
    try:
        return msgspec.convert({**options, **names}, kind, strict=False)
    except msgspec.ValidationError as error:
        raise ConfigError(f"invalid option for the p2pkv {owner}: {error}") from error


def from_environment(kind: type[T], prefix: str) -> T:
    """Read options from the environment variables that start with ``prefix``. Empty variables are ignored."""
    given = {
        name.removeprefix(prefix).lower(): text.strip() for name, text in os.environ.items() if name.startswith(prefix)
    }
    return parse_options(kind, {name: text for name, text in given.items() if text}, f"connector ({prefix}*)")
