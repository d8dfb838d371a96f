"""Obtains the token ids that an engine will compute for a prompt: from the request itself, from a local tokenizer, or
from an engine.

When an engine is asked, vLLM's ``/render`` endpoints are preferred because they accept the request unchanged. If they
are disabled, ``/tokenize`` is used for completion and chat requests. All request fields are passed to ``/tokenize``, so
that fields unknown to the router still reach the chat template.
"""

from __future__ import annotations

import asyncio
import json
import random
import time
from collections.abc import Sequence
from typing import Final, NamedTuple

from p2pkv.errors import P2PKVError
from p2pkv.index._core import token_field
from p2pkv.index.vllm_hashes import TOKEN_BYTES, pack_tokens
from p2pkv.query.tokenizers import Tokenizers
from p2pkv.scheduler.engines.client import FAILURES, EngineClient, reason, status_of
from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.requests.body import (
    BYTES_PER_TOKEN,
    CONTEXT_FIELDS,
    MESSAGES_MAX,
    PROMPT_BYTES_MAX,
    JsonObject,
    PromptLocation,
    RequestBody,
)
from p2pkv.scheduler.requests.routes import PROMPT_ROUTES

SHORT_BYTES: Final = 1_000
"""Minimum size in bytes of a prompt that the router tokenizes. For a shorter prompt, tokenizing takes more time than a
cache hit would save.
"""
TIMEOUT_S: Final = 0.5
TIMEOUT_PER_BYTE_S: Final = 2e-6
RETRY_ROUTE_S: Final = 60.0
"""Number of seconds for which the router stops calling a tokenization endpoint on an engine after the engine has
responded that the endpoint is unavailable.
"""
THREAD_BYTES: Final = 1 << 20
"""Request bodies larger than this are parsed and rewritten in a thread instead of on the event loop."""
_NO_SUCH_ROUTE: Final = (403, 404, 405, 501)
_LAST_MESSAGE: Final = b'{"role":"user","content":"."}'

_Changes = dict[str, bytes | memoryview | None]


class Tokens(NamedTuple):
    """The result of tokenizing a prompt, which may be partial or only an estimate.

    Attributes:
        length: the number of tokens, counted or estimated.
        packed: the token ids of the known part of the prompt's beginning, as a byte string.
        complete: True if ``packed`` covers the whole prompt.
        error: the reason that tokenization failed, or "".
    """

    length: int
    packed: bytes = b""
    complete: bool = False
    error: str = ""


class RequestTokenizer:
    """Tokenizes requests. Runs on the event loop's thread."""

    def __init__(self, client: EngineClient, local: Tokenizers | None = None) -> None:
        self._client = client
        self._local = local or Tokenizers(())
        self.failures = 0

    async def tokenize(self, body: RequestBody, authorization: str, engines: Sequence[Endpoint]) -> Tokens:
        """Return a request's tokens, or an estimate of their number. One of ``engines`` may be used to tokenize."""
        prompt = body.prompt
        if prompt is None:
            return Tokens(0)
        if prompt.token_ids is not None:
            return _truncated(body, prompt.token_ids)
        estimate = Tokens(prompt.text_bytes // BYTES_PER_TOKEN)
        if not engines or not _is_worth_tokenizing(body, prompt):
            return estimate
        try:
            timeout_s = TIMEOUT_S + prompt.text_bytes * TIMEOUT_PER_BYTE_S
            packed = await self._tokenize(body, prompt, authorization, engines, timeout_s)
        except (*FAILURES, P2PKVError) as error:
            self.failures += 1
            return estimate._replace(error=reason(error))
        if prompt.first_media is None:
            return _truncated(body, packed)
        return Tokens(max(len(packed) // TOKEN_BYTES, estimate.length), packed)

    async def _tokenize(
        self,
        body: RequestBody,
        prompt: PromptLocation,
        authorization: str,
        engines: Sequence[Endpoint],
        timeout_s: float,
    ) -> bytes:
        if _is_too_large(body, prompt):
            raise ValueError(f"the prompt has more than {PROMPT_BYTES_MAX} bytes or {MESSAGES_MAX} messages")
        route, text, now = PROMPT_ROUTES[body.path], body.json.text, time.monotonic()
        is_text = text[prompt.span.begin] == ord('"')
        if (
            is_text
            and route.tokenizes
            and body.model in self._local
            and body.json.value("add_special_tokens") is not False
        ):
            decoded = json.loads(text[prompt.span.begin : prompt.span.end]).encode(errors="replace").decode()
            async with asyncio.timeout(timeout_s):
                return pack_tokens(await self._local.encode(body.model, decoded))
        engine = min(
            random.sample(engines, min(2, len(engines))),
            key=lambda each: (each.paused(now), each.running + each.waiting),
        )
        attempts = [
            (f"{body.path}/render", route.renders, render_request, b"token_ids"),
            ("/tokenize", route.tokenizes, tokenize_request, b"tokens"),
        ]
        for path, applies, make, field in attempts:
            if not applies or now < engine.lacks_route_until.get(path, now):
                continue
            large = len(text) > THREAD_BYTES
            request = await asyncio.to_thread(make, body, prompt, engine) if large else make(body, prompt, engine)
            try:
                answer = await self._client.post(engine.url + path, request, authorization, within_s=timeout_s)
            except FAILURES as error:
                if status_of(error) not in _NO_SUCH_ROUTE:
                    raise
                # A 404 may instead mean an unknown model, and a client must not turn tokenization off for others.
                if status_of(error) != 404 or not body.model or body.model in engine.models:
                    engine.lacks_route_until[path] = now + RETRY_ROUTE_S
                continue
            if found := token_field(answer, field):
                return found[0]
            raise ValueError(f"the response of {engine.url}{path} has no token IDs")
        hint = " (vLLM needs --enable-scale-out)" if route.renders and not route.tokenizes else ""
        raise ValueError(f"{engine.url} cannot tokenize requests to {body.path}{hint}")


def needs_tokenizer(body: RequestBody) -> bool:
    """Return whether :meth:`RequestTokenizer.tokenize` would send a request's prompt to a tokenizer."""
    if (prompt := body.prompt) is None or prompt.token_ids is not None:
        return False
    return _is_worth_tokenizing(body, prompt) and not _is_too_large(body, prompt)


def render_request(body: RequestBody, prompt: PromptLocation, engine: Endpoint) -> bytes:
    """Build the request body for vLLM's ``/render`` endpoint. This is the client's request, cut off before the first
    message that contains media.
    """
    if prompt.first_media is None:
        return body.json.text
    return body.json.encode({prompt.field: _messages(body, prompt, rename_reasoning=False)})


def tokenize_request(body: RequestBody, prompt: PromptLocation, engine: Endpoint) -> bytes:
    """Build a ``/tokenize`` request body that produces the same tokens as the client's original request would."""
    fields = body.json
    changes: _Changes = dict.fromkeys(("prompt", "messages", prompt.field, "stream", "stream_options"))
    if engine.kind == "sglang":  # its inference routes ignore these two, but its /tokenize does not
        changes |= {"add_generation_prompt": None, "add_special_tokens": None}
    if not prompt.messages:
        return fields.encode(changes | {"prompt": memoryview(fields.text)[prompt.span.begin : prompt.span.end]})
    changes["messages"] = _messages(body, prompt, rename_reasoning=engine.kind != "sglang")
    if engine.kind != "sglang" and (fields.raw("reasoning_effort") or fields.raw("documents")):
        changes["chat_template_kwargs"] = _template_arguments(fields)
    return fields.encode(changes)


def _template_arguments(fields: JsonObject) -> bytes:
    """Return a request's ``chat_template_kwargs`` with its ``reasoning_effort`` and ``documents`` fields merged in.

    vLLM's chat endpoint passes these fields to the chat template, but older versions of ``/tokenize`` drop them.
    """
    arguments = JsonObject(bytes(fields.raw("chat_template_kwargs")))
    changes: _Changes = {name: fields.raw(name) for name in ("reasoning_effort", "documents") if fields.raw(name)}
    if "reasoning_effort" in changes and "enable_thinking" not in arguments.spans:
        changes["enable_thinking"] = b"false" if fields.value("reasoning_effort") == "none" else b"true"
    return arguments.encode(changes)


def _messages(body: RequestBody, prompt: PromptLocation, *, rename_reasoning: bool) -> bytes:
    """Return a chat request's messages as JSON for tokenization, cut off before the first message that contains media.

    Media is left out because the engine would otherwise download it twice, once for tokenization and once for
    inference.
    """
    text, messages = body.json.text, list[bytes]()
    for span in prompt.messages[: prompt.first_media]:
        message = text[span.begin : span.end]
        if rename_reasoning and b'"reasoning_content"' in message:  # as vLLM's chat route does, but not its /tokenize
            fields = JsonObject(message)
            message = fields.encode({"reasoning": fields.raw("reasoning") or fields.raw("reasoning_content") or None})
        messages.append(message)
    if prompt.first_media is not None:
        messages.append(_LAST_MESSAGE)
    return b"[%b]" % b",".join(messages)


def _is_worth_tokenizing(body: RequestBody, prompt: PromptLocation) -> bool:
    # The continuation of a stored response has only one engine, and vLLM does not render it.
    return prompt.text_bytes >= SHORT_BYTES and not body.json.string("previous_response_id")


def _is_too_large(body: RequestBody, prompt: PromptLocation) -> bool:
    end = prompt.span.end if prompt.first_media is None else prompt.messages[prompt.first_media].begin
    size = end - prompt.span.begin + sum(len(body.json.raw(name)) for name in CONTEXT_FIELDS)
    return size > PROMPT_BYTES_MAX or len(prompt.messages) >= MESSAGES_MAX


def _truncated(body: RequestBody, packed: bytes) -> Tokens:
    """Truncate token ids according to the request's ``truncate_prompt_tokens`` field, which the engine's ``/tokenize``
    endpoint ignores.
    """
    keep_bytes = body.json.count("truncate_prompt_tokens") * TOKEN_BYTES
    if keep_bytes > 0:
        packed = packed[:keep_bytes] if body.json.value("truncation_side") == "right" else packed[-keep_bytes:]
    return Tokens(len(packed) // TOKEN_BYTES, packed, complete=keep_bytes >= 0)
