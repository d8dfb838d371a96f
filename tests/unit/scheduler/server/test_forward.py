"""Tests of how much of a stream the router holds back, so that it can still retry the request."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from p2pkv.scheduler.server import forward

ROLE = b'data: {"choices":[{"delta":{"role":"assistant","content":""}}],"prompt_token_ids":[1]}\n\n'
LARGE = ROLE.replace(b"[1]", b"[%s1]" % (b"1," * 50_000))
ABORT = b'data: {"choices":[{"delta":{},"finish_reason":"abort"}]}\n\n'
COMMENT = b": keep-alive\n\n"
PING = b'event: ping\ndata: {"type": "ping"}\n\n'
START = b'event: message_start\ndata: {"type": "message_start"}\n\n'
TOKEN = b'data: {"choices":[{"delta":{"content":"x"}}]}\n\n'
HELD = {
    "a keep-alive is not held": [COMMENT],
    "between keep-alives": [COMMENT + ROLE, COMMENT, ABORT],
    "one choice": [ROLE, ABORT],
    "three choices": [ROLE * 2, ROLE, ABORT],
    "with the prompt": [LARGE, ABORT],
    "split": [LARGE[:20], LARGE[20:65_536], LARGE[65_536:-1], LARGE[-1:] + ABORT[:20], ABORT[20:]],
    "CRLF": [ROLE.replace(b"\n", b"\r\n"), ABORT],
    "a pause after the role": [ROLE, b""],
    "output beside the role": [ROLE.replace(b'""', b'"","reasoning":"x"')],
    "too large": [LARGE[:200], bytes(forward.ROLE_BYTES_MAX)],
}


@pytest.mark.parametrize("case", HELD)
def test_role_events_are_held_until_the_next_event(case: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forward, "read_chunk", AsyncMock(side_effect=[*HELD[case], b"data: [DONE]\n\n"]))
    assert asyncio.run(forward._first_event(Mock(), Mock()))[0] == b"".join(HELD[case])


@pytest.mark.parametrize(
    "before", [ROLE, COMMENT, b":\r\n\r\n", PING, COMMENT + ROLE + COMMENT + ROLE, START + PING, ROLE + TOKEN]
)
async def test_an_error_before_any_output_is_found_however_it_is_split(
    before: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    stream = before + b'data: {"error": {"code": 503}}\n\n'
    response = Mock(status=200, content_type="text/event-stream")
    traffic = Mock(client=Mock(send=AsyncMock(return_value=response)))
    request = Mock(scope={"raw_path": b"/", "query_string": b"", "method": "POST"}, headers={})
    exchange = forward.Exchange(traffic, request, Mock(start_attempt=list), AsyncMock())
    monkeypatch.setattr(exchange, "_send_head", AsyncMock())
    monkeypatch.setattr(forward, "read_chunk", read := AsyncMock())
    candidate = Mock(endpoint=Mock(url=""))
    for at in range(1, len(stream) + 1):
        read.side_effect = [stream[:at], stream[at:]]
        assert (await exchange._attempt(candidate, b"")).outcome == (200 if TOKEN in before else 503), at
