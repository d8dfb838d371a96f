"""Sends streamed completion requests, and times them. A prompt is ``bytes`` with one index into ``WORDS`` per token."""

from __future__ import annotations

import contextlib
import hashlib
import time
from collections.abc import Sequence
from typing import Final, NamedTuple

import aiohttp
import msgspec
import numpy as np
from aiohttp.http_exceptions import HttpProcessingError

from p2pkv.bench.fleet.kv import FIRST_ID, WORDS
from p2pkv.bench.fleet.pace import UNPACED

TIMED_OUT: Final = "the request timed out"
RESPONSE_BYTES_MAX: Final = 16 << 20
_TO_INDEX: Final = bytes(each % len(WORDS) for each in range(256))
_AS_ID: Final = np.array([b"%d," % (FIRST_ID + each) for each in range(len(WORDS))])
_AS_TEXT: Final = np.array([f" {word}".encode() for word in WORDS])


class Frontend(NamedTuple):
    """Where requests go.

    Attributes:
        as_text: whether prompts are sent as text instead of token IDs.
        session_end: a route with which to report the end of a session, up to the session's ID.
        agent_hints: whether requests tell vllm-router's program scheduling if their session will continue.
    """

    urls: Sequence[str]
    model: str
    api_key: str = ""
    as_text: bool = False
    timeout_s: float = 600.0
    session_end: str = ""
    agent_hints: bool = False


class Response(NamedTuple):
    """A request's result. ``output`` has no spaces. If there is an ``error``, the other fields are empty."""

    ttft_s: float | None = None
    prompt_tokens: int = 0
    cached_tokens: int = 0
    output: str = ""
    error: str = ""

    @property
    def is_refused(self) -> bool:
        """Whether the server said that it is overloaded."""
        return self.error.startswith("status 429")


class _Details(msgspec.Struct):
    cached_tokens: int | None = None


class Usage(msgspec.Struct):
    """The token counts in a response."""

    prompt_tokens: int = 0
    completion_tokens: int | None = None
    prompt_tokens_details: _Details | None = None

    @property
    def cached_tokens(self) -> int:
        """The prompt tokens that the engine did not compute."""
        return (self.prompt_tokens_details or _Details()).cached_tokens or 0


class _Choice(msgspec.Struct):
    text: str | None = None


class _Event(msgspec.Struct):
    choices: list[_Choice] | None = None
    usage: Usage | None = None
    error: object = None


def random_prompt(name: str, tokens: int) -> bytes:
    """Return tokens that depend only on ``name``."""
    return hashlib.shake_128(name.encode(errors="replace")).digest(tokens).translate(_TO_INDEX)


def request_body(
    frontend: Frontend,
    prompt: bytes,
    output_tokens: int,
    *,
    stream: bool,
    paced: bool = True,
    session: str = "",
    is_last: bool = False,
) -> bytes:
    """Return the body of a completion request whose output is deterministic and of a fixed length."""
    indexes = np.frombuffer(prompt, np.uint8)
    encoded = b'"%s"' % _AS_TEXT[indexes].tobytes() if frontend.as_text else b"[%s]" % _AS_ID[indexes].tobytes()[:-1]
    fields = {"model": frontend.model, "max_tokens": output_tokens, "temperature": 0, "ignore_eos": True}
    fields |= {} if paced else {"request_id": f"{UNPACED}-{time.monotonic_ns()}"}
    if frontend.agent_hints and session:
        fields["agent_hint"] = {"session_id": session, "blocks_parent": False, "expected_resume": not is_last}
    streamed = {"stream": True, "stream_options": {"include_usage": True}} if stream else {}
    return msgspec.json.encode({**fields, **streamed, "prompt": msgspec.Raw(encoded)})


def connect(frontend: Frontend) -> aiohttp.ClientSession:
    """Return an HTTP client for :func:`complete`. It closes idle connections before vLLM does."""
    key = {"authorization": f"Bearer {frontend.api_key}"} if frontend.api_key else {}
    return aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(limit=0, keepalive_timeout=2.0),
        cookie_jar=aiohttp.DummyCookieJar(),
        headers={"content-type": "application/json", **key},
        timeout=aiohttp.ClientTimeout(total=frontend.timeout_s),
    )


async def end_session(http: aiohttp.ClientSession, frontend: Frontend, session: str) -> None:
    """Report the end of a session to the routers, if they have a route for that."""
    if not frontend.session_end:
        return
    for url in frontend.urls:
        with contextlib.suppress(aiohttp.ClientError, TimeoutError):  # the next request would fail too
            response = await http.post(f"{url}{frontend.session_end}{session}")
            response.release()


async def complete(http: aiohttp.ClientSession, url: str, body: bytes, output_tokens: int, session: str) -> Response:
    """Send a streamed request. It fails unless the stream ends with a usage of ``output_tokens``."""
    sent_at, ttft_s, output, usage = time.monotonic(), None, [], Usage()
    try:
        async with http.post(f"{url}/v1/completions", data=body, headers={"x-session-id": session}) as stream:
            if stream.status != 200:
                reason = (await stream.content.read(300)).decode(errors="replace")
                return Response(error=f"status {stream.status}: {reason!a}")
            async for line in stream.content:
                if stream.content.total_bytes > RESPONSE_BYTES_MAX:
                    return Response(error=f"the response exceeds {RESPONSE_BYTES_MAX} bytes")
                if not line.startswith(b"data:") or line[5:].strip() in (b"", b"[DONE]"):
                    continue
                event = msgspec.json.decode(line[5:], type=_Event)
                if event.error:
                    return Response(error=f"the stream has an error: {event.error!a:.300}")
                if event.choices and (text := event.choices[0].text):
                    ttft_s = ttft_s or time.monotonic() - sent_at
                    output.append(text)
                usage = event.usage or usage
    except TimeoutError:
        return Response(error=TIMED_OUT)
    except (aiohttp.ClientError, HttpProcessingError, msgspec.DecodeError, ValueError, RecursionError) as error:
        return Response(error=f"{type(error).__name__}: {str(error)!a:.300}")
    if ttft_s is None:
        return Response(error="the stream ended without text")
    if (usage.completion_tokens or 0) < output_tokens:
        return Response(error=f"the stream ended without a usage of {output_tokens} output tokens")
    return Response(ttft_s, usage.prompt_tokens, usage.cached_tokens, "".join(output).replace(" ", ""))
