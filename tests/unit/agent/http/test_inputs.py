"""Tests that worst-case bodies use memory proportional to their size, and that names are escaped."""

from __future__ import annotations

import logging
import tracemalloc
from array import array
from collections.abc import Callable

import httpx
import pytest
from starlette.responses import Response

from p2pkv.agent.http.bodies import DIRECT_BYTES, read
from p2pkv.agent.http.errors import HttpError
from p2pkv.agent.http.limits import QUERY_BYTES_MAX, RequestLimits
from p2pkv.agent.http.status_routes import NOTE, as_json
from p2pkv.agent.ops.log_buffer import RecentLog
from p2pkv.query.types import TOKENS_MAX, ScoreRequest

N = 300_000
MODEL = b'{"model":"m",'
TOKENS = MODEL + b'"token_ids":['
SHAPES: dict[str, tuple[Callable[[], bytes], str]] = {
    "too many tokens": (lambda: TOKENS + b"0," * TOKENS_MAX + b"0]}", "length <= 2097152"),
    "a bad last token": (lambda: TOKENS + b"300," * N + b"-1]}", f"$.token_ids[{N}]"),
    "tokens without an end": (lambda: TOKENS + b"300," * N, "malformed"),
    "a trailing comma": (lambda: TOKENS + b"1" + b" " * N + b",]}", "malformed"),
    "too many hashes": (lambda: MODEL + b'"hashes":[' + b'"ab",' * N + b"1]}", "length <= 65536"),
    "an escaped name": (lambda: MODEL + b'"h\\u0061shes":[' + b'"ab",' * N + b"1]}", "length <= 65536"),
    "many fields": (lambda: MODEL + b",".join(b'"%x":0' % i for i in range(N)) + b"}", "more than 1024 fields"),
    "text after the object": (lambda: MODEL + b'"x":"' + b"a" * N + b'"}}', "malformed"),
    "a long name": (lambda: MODEL + b'"' + b"ab" * N + b'":1}', "unknown field"),
    "an unknown list of lists": (lambda: MODEL + b'"x":[' + b"[]," * N + b"[]]}", "unknown field 'x'"),
}


@pytest.mark.parametrize("shape", SHAPES)
def test_a_body_takes_a_small_multiple_of_its_size(shape: str) -> None:
    make, expected = SHAPES[shape]
    data = make()
    tracemalloc.start()
    try:
        try:
            outcome = "".join(read(data, ScoreRequest).notes)
        except HttpError as refused:
            outcome = refused.message
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert expected in outcome
    assert peak < 4 * len(data)


@pytest.mark.parametrize("count", [0, 3, DIRECT_BYTES])
@pytest.mark.parametrize("number", [b"100000", b"100000.0", b"1e+05"])
def test_tokens_mean_the_same_in_every_notation_and_length(count: int, number: bytes) -> None:
    found = read(
        TOKENS + b" , ".join([number] * count) + b'], "x": "' + b"a" * count + b'", "block_size": 4}', ScoreRequest
    )
    assert found.tokens == array("I", [100_000] * count).tobytes()
    assert (found.body.model, found.body.block_size, len(found.notes)) == ("m", 4, 1)


async def test_a_long_query_string_is_refused_before_it_is_parsed() -> None:
    async with httpx.AsyncClient(
        transport=httpx.ASGITransport(RequestLimits(Response())), base_url="http://agent"
    ) as client:
        assert (await client.get("/healthz?" + "a" * QUERY_BYTES_MAX)).status_code == 200
        assert (await client.get("/healthz?" + "a&" * QUERY_BYTES_MAX)).status_code == 414


def test_names_are_escaped_in_headers_and_logs() -> None:
    name = "模\r\n\x1b\ud800"
    assert as_json({}, notes=[f"{name} "]).headers[NOTE] == r"\u6a21\r\n\x1b\ud800"
    recent = RecentLog()
    try:
        logging.getLogger("p2pkv.test").error("engine %s", name)
    finally:
        recent.close()
    assert recent.lines()[-1].endswith(r"engine 模\r\n\x1b\ud800")
