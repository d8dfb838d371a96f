"""Derives a node's engines from its connections. This module performs no I/O.

The protocol does not name engines. An engine has one process per *role*, such as its scheduler or a rank, so clients of
one name make as many engines as their most frequent role has processes.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Hashable, Iterable
from typing import Final, NamedTuple

_ROLE_SUFFIX: Final = re.compile(r"( (rank|pp|cp|tp) \d+)*( \(not sharing: .*)?$")
"""What p2pkv's connectors append to their engine's name."""
_DEFAULT_NAME: Final = re.compile(r"^pid \d+$")
_TOOL_PREFIX: Final = "p2pkv "


class EngineClient(NamedTuple):
    """A connection that serves an engine. ``rank`` is the lowest among its caches."""

    name: str
    rank: int
    process: Hashable


def engine_of(client_name: str) -> str:
    """Return the part of a client's name that all processes of its engine have in common."""
    return _ROLE_SUFFIX.sub("", client_name)


def engine_names(clients: Iterable[EngineClient]) -> list[str]:
    """Return one name per engine, sorted."""
    processes: dict[Hashable, EngineClient] = {}
    for client in sorted(clients, key=lambda each: (each.rank, each.name)):
        if not client.name.startswith(_TOOL_PREFIX):
            processes.setdefault(client.process, client)
    roles: Counter[tuple[str, int]] = Counter()
    engines: dict[tuple[str, int], str] = {}
    for client in processes.values():
        name = _DEFAULT_NAME.sub("", client.name)
        roles[name, client.rank] += 1
        engines.setdefault((engine_of(name), roles[name, client.rank]), engine_of(client.name))
    return sorted(engines.values())
