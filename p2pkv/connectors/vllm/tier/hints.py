"""Parses the KV cache hints that routers attach to a request.

vLLM forwards two kinds of hints: a list of actions in ``kv_hints`` from Dynamo's router, and ``remote_kv_source`` in
``kv_transfer_params`` from llm-d's router. Hints are untrusted, so the addresses in them are never used. The agent
fetches only from peers that it already knows.

* ``kv.fetch`` and ``remote_kv_source`` need no handling, because every request is looked up anyway.
* ``kv.prefetch`` asks for the request's usable prefix to be fetched to this host, even if the request does not load it.
"""

from __future__ import annotations

from typing import Any, Final

PREFETCH: Final = "kv.prefetch"
VERSION: Final = "1."
"""The supported major version of the actions in a router's ``kv_hints``. Actions of other major versions are ignored,
because their semantics may differ.
"""
ACTIONS_MAX: Final = 64


def wants_prefetch(hints: Any) -> bool:
    """Return whether a request's router hints contain a ``kv.prefetch`` action. Return False if ``hints`` is None or
    has an unrecognized type.
    """
    actions = getattr(hints, "actions", None)
    if not isinstance(actions, list):
        return False
    declared = ((getattr(a, "action_type", None), str(getattr(a, "action_version", ""))) for a in actions[:ACTIONS_MAX])
    return any(kind == PREFETCH and version.startswith(VERSION) for kind, version in declared)
