"""What every connector can be told, in the place that its engine has for that."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from difflib import get_close_matches
from typing import Annotated, Any, TypeVar

import msgspec

from p2pkv.errors import ConfigError

T = TypeVar("T", bound=msgspec.Struct)


class StoreOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Of connectors that use p2pkv as a store; ``docs/other-engines.md`` has the table."""

    socket: str | None = None
    model: str | None = None
    revision: str | None = None
    tenant: str = ""
    deadline_ms: Annotated[int, msgspec.Meta(ge=1, le=600_000)] = 2_000


def require_known(names: Iterable[str], known: Sequence[str], owner: str) -> None:
    """Raise a ConfigError for the first unknown option, with the most similar known one or else all of them."""
    for name in names:
        if name not in known:
            near = get_close_matches(name, known, n=1)
            hint = f"Did you mean {near[0]}?" if near else f"Its options are {', '.join(known)}."
            raise ConfigError(f"{owner} has no option {name!r}", hint=hint)


def options_of(kind: type[T], options: Mapping[str, Any], whose: str) -> T:
    """Numbers and switches may be text, as templates and variables make them, and a name may be a whole number.

    Raises:
        ConfigError: an option is unknown (the nearest known one is named) or has the wrong type.
    """
    require_known(options, kind.__struct_fields__, f"the p2pkv {whose}")
    names = {name: str(options[name]) for name in ("model", "revision", "tenant") if type(options.get(name)) is int}
    try:
        return msgspec.convert({**options, **names}, kind, strict=False)
    except msgspec.ValidationError as error:
        raise ConfigError(f"the p2pkv {whose}'s options: {error}") from error


def from_environment(kind: type[T], prefix: str) -> T:
    """From the variables that begin with ``prefix``. An empty one is not set."""
    given = {
        name.removeprefix(prefix).lower(): text.strip() for name, text in os.environ.items() if name.startswith(prefix)
    }
    return options_of(kind, {name: text for name, text in given.items() if text}, f"connector ({prefix}*)")
