"""Session IDs and prompt caching fields, as clients send them."""

import json

import pytest

from p2pkv.scheduler.requests.body import RequestBody
from p2pkv.scheduler.requests.session import MARKERS_MAX, requested_retention, session_id


def body(**fields):
    return RequestBody("/v1/messages", "application/json", json.dumps(fields).encode())


def marked(**marker):
    return {"type": "text", "text": "hello", "cache_control": marker}


@pytest.mark.parametrize(
    ("fields", "seconds"),
    [
        ({}, 0),
        ({"prompt_cache_retention": "24h"}, 86_400),
        ({"prompt_cache_retention": "in_memory"}, 0),
        ({"prompt_cache_retention": 5, "prompt_cache_options": "30m"}, 5),
        ({"system": [marked(type="ephemeral")] * 99 + [marked(type="ephemeral", ttl="1d")]}, 86_400),
        ({"prompt_cache_options": {"ttl": "30m"}}, 1_800),
        ({"cache_control": {"type": "ephemeral"}}, 300),
        ({"system": [marked(type="ephemeral", ttl="1h"), marked(type="ephemeral", ttl="5m")]}, 3_600),
        ({"system": json.dumps(marked(type="ephemeral"))}, 0),
        ({"tools": [{"properties": {"cache_control": {"type": "string"}}}]}, 0),
    ],
)
def test_requested_retention(fields, seconds):
    assert requested_retention(body(**fields)) == (seconds, "")


def test_too_many_markers_are_reported():
    assert str(MARKERS_MAX) in requested_retention(body(system=[marked()] * (MARKERS_MAX + 1))).problem


def test_headers_come_before_fields_and_subagents_are_separate():
    keyed = body(prompt_cache_key="key")
    assert session_id({}, body()) == session_id({"x-claude-code-agent-id": "1"}, body()) == ""
    assert session_id({"x-session-id": ""}, keyed) == "key"
    assert session_id({"session-id": "codex"}, keyed) == "codex"
    main = {"x-claude-code-session-id": "s"}
    assert session_id(main, keyed) != session_id(main | {"x-claude-code-agent-id": "1"}, keyed)
