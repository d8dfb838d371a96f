"""Parses the KV cache hints that routers attach to a request.

vLLM forwards two kinds of hints: a list of actions in ``kv_hints`` from Dynamo's router, and ``remote_kv_source`` in
``kv_transfer_params`` from llm-d's router. Hints are untrusted, so the addresses in them are never used. The agent
fetches only from peers that it already knows.

* ``kv.fetch`` and ``remote_kv_source`` need no handling, because every request is looked up anyway.
* ``kv.prefetch`` asks for the request's usable prefix to be fetched to this host, even if the request does not load it.
* ``cpu.retain`` and ``cpu.release`` start and end a retention lease.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from p2pkv.client.arguments import lease_id_of, ttl_ms_of
from p2pkv.errors import InvalidArgument
from p2pkv.wire.retention import DEFAULT_TTL_S

PREFETCH: Final = "kv.prefetch"
RETAIN: Final = "cpu.retain"
RELEASE: Final = "cpu.release"
VERSION: Final = "1"
"""The supported major version of the actions in a router's ``kv_hints``. Actions of other major versions are ignored,
because their semantics may differ.
"""
ACTIONS_MAX: Final = 64


class LeaseActions(NamedTuple):
    """The leases that a request ends, and the duration in milliseconds of each lease that it then starts."""

    releases: list[str]
    retains: dict[str, int]


def wants_prefetch(hints: Any) -> bool:
    """Return whether a request's router hints contain a ``kv.prefetch`` action."""
    return any(kind == PREFETCH for kind, _ in _actions(hints))


def lease_actions(hints: Any, on_skipped: Callable[[str], None] = lambda reason: None) -> LeaseActions:
    """Return a request's ``cpu.release`` and ``cpu.retain`` actions. As in vLLM, invalid ones are skipped."""
    found = LeaseActions([], {})
    if isinstance(actions := getattr(hints, "actions", None), list) and len(actions) > ACTIONS_MAX:
        on_skipped(f"only the first {ACTIONS_MAX} actions of a request are read")
    for kind, payload in _actions(hints):
        if kind in (RETAIN, RELEASE) and isinstance(payload, dict):
            try:
                lease_id, ttl_s = lease_id_of(payload.get("lease_id")), payload.get("ttl_s")
                if kind == RELEASE:
                    found.retains.pop(lease_id, None)
                    found.releases.append(lease_id)
                elif ttl_s == math.inf:
                    on_skipped("ttl_s is infinite")
                else:
                    ttl_ms = ttl_ms_of(DEFAULT_TTL_S if ttl_s is None else ttl_s)
                    found.retains[lease_id] = max(ttl_ms, found.retains.get(lease_id, 0))
            except InvalidArgument as error:
                on_skipped(error.message)
    return found


def _actions(hints: Any) -> Iterator[tuple[object, object]]:
    """Yield the type and payload of each action of a supported version. ``hints`` may be None or of any other type."""
    actions = getattr(hints, "actions", None)
    for action in actions[:ACTIONS_MAX] if isinstance(actions, list) else ():
        if str(getattr(action, "action_version", "")).partition(".")[0] == VERSION:
            yield getattr(action, "action_type", None), getattr(action, "payload", None)
