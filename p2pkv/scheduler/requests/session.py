"""Reads a request's session ID and its prompt caching fields. This module performs no I/O."""

from __future__ import annotations

import itertools
import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from p2pkv.config.durations import CHARS_MAX, EXAMPLES, parse_duration
from p2pkv.scheduler.requests.body import JsonObject, RequestBody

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
MARKERS_MAX: Final = 4_096
"""Maximum number of ``cache_control`` markers that are read, on the event loop. Anthropic's API allows four."""
NO_RETENTION: Final = ("in_memory", "in-memory")

# Message text cannot match this, because its quotes are escaped.
_MARKER: Final = re.compile(rb'"cache_control"\s*+:\s*+(\{[^{}]*+\})')


class RequestedRetention(NamedTuple):
    """For how long a request asks to keep its prompt cached, and why a part of that wish was ignored, or ""."""

    ttl_s: float = 0.0
    problem: str = ""


def session_id(headers: Mapping[str, str], body: RequestBody) -> str:
    """Return the ID of the session that a request belongs to, or ""."""
    found = next(
        filter(None, itertools.chain(map(headers.get, SESSION_HEADERS), map(body.json.string, SESSION_FIELDS))), ""
    )
    subagent = headers.get(SUBAGENT_HEADER)
    return f"{found}\n{subagent}" if found and subagent else found


def credentials(headers: Mapping[str, str]) -> str:
    """Return the headers that identify a client, as one string."""
    return "\n".join([headers.get("authorization", ""), headers.get("x-api-key", "")])


def ends_session(headers: Mapping[str, str]) -> bool:
    """Return whether the client has marked a request as the last of its session."""
    return headers.get(FINAL_HEADER, "").strip().lower() == "true"


def requested_retention(body: RequestBody) -> RequestedRetention:
    """Return the longest time for which a request asks to keep its prompt cached. It is 0 if it does not ask."""
    asked = [_text(body.json, "prompt_cache_retention"), _text(body.json.member("prompt_cache_options"), "ttl")]
    markers = [each[1] for each in itertools.islice(_MARKER.finditer(body.json.text), MARKERS_MAX + 1)]
    for marker in map(JsonObject, set(markers)):
        if marker.value("type") == "ephemeral":
            asked.append(_text(marker, "ttl") or str(EPHEMERAL_S))
    ttl_s = 0.0
    problem = f"the request has more than {MARKERS_MAX} cache_control markers" if len(markers) > MARKERS_MAX else ""
    for text in (each for each in asked if each and each not in NO_RETENTION):
        try:
            ttl_s = max(ttl_s, parse_duration(text))
        except ValueError:
            problem = f"{text[:40]!a} is not a duration such as {EXAMPLES}"
    return RequestedRetention(ttl_s, problem)


def _text(fields: JsonObject, name: str) -> str:
    """Return a string field's value, the start of any other value's JSON, or "" if there is none."""
    return fields.string(name) or bytes(fields.raw(name)[: CHARS_MAX + 1]).decode(errors="replace")
