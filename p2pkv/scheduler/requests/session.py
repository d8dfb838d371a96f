"""Reads a request's session ID and its prompt caching fields. This module performs no I/O."""

from __future__ import annotations

import itertools
import re
from collections.abc import Mapping
from typing import Final

from p2pkv.scheduler.requests.body import RequestBody

SESSION_HEADERS: Final = (
    "x-session-id", "x-claude-code-session-id", "session-id", "session_id", "x-session-affinity", "x-dynamo-session-id",
)  # fmt: skip
SESSION_FIELDS: Final = ("session_id", "prompt_cache_key")
SUBAGENT_HEADER: Final = "x-claude-code-agent-id"
"""Distinguishes the agents of one session, which have separate conversations."""
TOKEN_HEADER: Final = "x-session-token"
FINAL_HEADER: Final = "x-dynamo-session-final"
EPHEMERAL_S: Final = 300.0
"""The duration of a ``cache_control`` marker without a ``ttl``."""
MARKERS_MAX: Final = 16

_DURATION: Final = re.compile(r"([0-9]{1,6})([smh])")
_UNIT_S: Final = {"s": 1.0, "m": 60.0, "h": 3_600.0}
# Message text cannot match these, because its quotes are escaped.
_MARKER: Final = re.compile(rb'"cache_control"\s{0,8}:\s{0,8}\{([^{}]{0,200})\}')
_MARKER_TTL: Final = re.compile(rb'"ttl"\s{0,8}:\s{0,8}"(\w{1,8})"')


def session_id(headers: Mapping[str, str], body: RequestBody) -> str:
    """Return the ID of the session that a request belongs to, or ""."""
    found = next(
        filter(None, itertools.chain(map(headers.get, SESSION_HEADERS), map(body.json.string, SESSION_FIELDS))), ""
    )
    subagent = headers.get(SUBAGENT_HEADER)
    return f"{found}\n{subagent}" if found and subagent else found


def ends_session(headers: Mapping[str, str]) -> bool:
    """Return whether the client has marked a request as the last of its session."""
    return headers.get(FINAL_HEADER, "").strip().lower() == "true"


def requested_retention_s(body: RequestBody) -> float:
    """Return the longest time for which a request asks to keep its prompt cached, or 0 if it does not ask."""
    options = body.json.value("prompt_cache_options")
    asked = [
        _seconds(body.json.value("prompt_cache_retention")),
        _seconds(options.get("ttl") if isinstance(options, dict) else None),
    ]
    for marker in itertools.islice(_MARKER.finditer(body.json.text), MARKERS_MAX):
        if b'"ephemeral"' in marker[1]:
            ttl = _MARKER_TTL.search(marker[1])
            asked.append(_seconds(ttl[1].decode()) if ttl else EPHEMERAL_S)
    return max(asked)


def _seconds(duration: object) -> float:
    found = _DURATION.fullmatch(duration) if isinstance(duration, str) else None
    return int(found[1]) * _UNIT_S[found[2]] if found else 0.0
