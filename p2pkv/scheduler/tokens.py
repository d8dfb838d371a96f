"""A request's tokens, as its engine will make them: from the client, a local tokenizer, or an engine.

An engine's render endpoint takes the request as it is. Where that is off, ``/tokenize`` serves for completions and
chats. Where nothing works the request goes by load alone, and the log says why.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from p2pkv.agent.http_types import TOKENS_MAX
from p2pkv.agent.tokenizers import Tokenizers
from p2pkv.errors import InvalidArgument, P2PKVError
from p2pkv.gossip.limited_log import LimitedLog
from p2pkv.index._core import token_field
from p2pkv.index.vllm_hashes import TOKEN_BYTES, pack_tokens
from p2pkv.scheduler.endpoint import Endpoint
from p2pkv.scheduler.engine_client import FAILURES, EngineClient, reason, status_of

COMPLETIONS: Final = "/v1/completions"
CHAT: Final = "/v1/chat/completions"
MESSAGES: Final = "/v1/messages"
RESPONSES: Final = "/v1/responses"
PROMPTS: Final = {COMPLETIONS: "prompt", CHAT: "messages", MESSAGES: "messages", RESPONSES: "input"}
"""Paths whose requests have a prompt, and its field."""
SHORT: Final = 1_000
"""Characters. What is cached of shorter prompts saves less than it takes to ask for their tokens."""
CHARACTERS: Final = 4
"""To a token, where nobody tells them."""
TOKENIZE_S: Final = 0.5
CHARACTER_S: Final = 2e-6
"""Tokens are waited for :data:`TOKENIZE_S`, and so long for each character."""
RENDER_AGAIN_S: Final = 60.0
VALUES_MAX: Final = 20_000
"""Of a body's JSON that are looked at: some 5 ms of the event loop."""
_TOKENIZE_FIELDS: Final = (
    "model", "tools", "chat_template", "chat_template_kwargs", "add_generation_prompt", "continue_final_message",
    "add_special_tokens",
)  # fmt: skip
_MEDIA: Final = ("image", "audio", "video", "file", "document", "input_image", "input_audio", "input_file")
"""How the types of such parts of a message begin."""


class Tokens(NamedTuple):
    """``length``: of the prompt, counted or estimated. ``packed``: its tokens, as far as they are known."""

    length: int
    packed: bytes = b""


class Text(NamedTuple):
    """Of a request. ``plain``: its turns before the first one with an image or the like; None: there is none."""

    characters: int
    plain: int | None


def text_of(body: dict[str, Any], field: str) -> Text:
    """Measure the prompt in ``field``, with system prompt and tools."""
    turns = body.get(field)
    before = [body.get("system"), body.get("instructions"), body.get("tools")]
    characters, plain, left = 0, None, VALUES_MAX
    for number, turn in enumerate([before, *(turns[:left] if isinstance(turns, list) else [turns])], -1):
        values = [turn]
        while values and left:
            value, left = values.pop(), left - 1
            if isinstance(value, str):
                characters += len(value)
            elif isinstance(value, list):
                values += value[:left]
            elif isinstance(value, dict):
                if number >= 0 and isinstance(kind := value.get("type"), str) and kind.startswith(_MEDIA):
                    plain = number if plain is None else plain
                else:
                    values += value.values()
    return Text(characters, plain)


class Tokenizing:
    """On the event loop's thread."""

    def __init__(self, client: EngineClient, local: Tokenizers | None = None) -> None:
        self._client = client
        self._local = local or Tokenizers(())
        self._log = LimitedLog(logging.getLogger(__name__))
        self.failures = 0

    async def of(self, path: str, body: dict[str, Any], authorization: str, engines: Sequence[Endpoint]) -> Tokens:
        """Never fails. With one engine there is nothing to choose, and nobody is asked."""
        field = PROMPTS.get(path)
        if field is None:
            return Tokens(0)
        prompt = body.get(field)
        if path == COMPLETIONS and isinstance(prompt, list) and prompt:
            if isinstance(prompt[0], str | list):  # a batch goes where its first prompt is
                body = body | {field: (prompt := prompt[0])}
            if isinstance(prompt, list):
                try:
                    return Tokens(len(prompt), pack_tokens(prompt[:TOKENS_MAX]))
                except InvalidArgument:  # the engine tells the client
                    return Tokens(0)
        characters, plain = text_of(body, field)
        estimated = Tokens(characters // CHARACTERS)
        if len(engines) < 2 or not SHORT <= characters <= TOKENS_MAX * CHARACTERS or body.get("previous_response_id"):
            return estimated
        if plain is not None:  # from there on hashes cover the media, which an engine would have to fetch twice
            if not isinstance(prompt, list):
                return estimated
            body = body | {field: [*prompt[:plain], {"role": "user", "content": "."}]}
        try:
            packed = await self._ask(path, body, authorization, engines, TOKENIZE_S + characters * CHARACTER_S)
        except (*FAILURES, P2PKVError, RecursionError) as error:
            self.failures += 1
            text = f"a request to {path} goes by load alone, its tokens are not known: {reason(error)}"
            self._log.say("tokens", path, text, logging.WARNING)
            return estimated
        return Tokens(max(len(packed) // TOKEN_BYTES, 0 if plain is None else estimated.length), packed)

    async def _ask(
        self, path: str, body: dict[str, Any], authorization: str, engines: Sequence[Endpoint], within_s: float
    ) -> bytes:
        model, prompt, now = str(body.get("model")), body.get("prompt"), time.monotonic()
        if isinstance(prompt, str) and model in self._local and body.get("add_special_tokens", True):
            return pack_tokens(await asyncio.wait_for(self._local.encode(model, prompt), within_s))
        engine = min(random.sample(engines, 2), key=lambda each: (each.paused(now), each.running + each.waiting))
        if path != COMPLETIONS and now >= engine.no_render_until:
            try:
                answer = await self._client.ask(f"{engine.url}{path}/render", body, authorization, within_s=within_s)
                return _tokens_in(answer, b"token_ids")
            except FAILURES as error:
                if status_of(error) not in (403, 404, 405, 501):
                    raise
                engine.no_render_until = now + RENDER_AGAIN_S
        if path not in (COMPLETIONS, CHAT):
            raise ValueError(f"{engine.url} has no render endpoint; start vLLM with --enable-scale-out")
        question = {name: body[name] for name in (PROMPTS[path], *_TOKENIZE_FIELDS) if name in body}
        answer = await self._client.ask(f"{engine.url}/tokenize", question, authorization, within_s=within_s)
        return _tokens_in(answer, b"tokens")


def _tokens_in(answer: bytes, field: bytes) -> bytes:
    found = token_field(answer, field)
    if found is None:
        raise ValueError("the engine's answer has none")
    return found[0]
