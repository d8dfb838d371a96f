"""Tests of how much of a stream the router holds back, so that it can still retry the request."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from p2pkv.scheduler.server import forward

ROLE = b'data: {"choices":[{"delta":{"role":"assistant","content":""}}],"prompt_token_ids":[1]}\n\n'
LARGE = ROLE.replace(b"[1]", b"[%s1]" % (b"1," * 50_000))
ABORT = b'data: {"choices":[{"delta":{},"finish_reason":"abort"}]}\n\n'
HELD = {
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
    assert asyncio.run(forward._first_event(Mock())) == b"".join(HELD[case])
