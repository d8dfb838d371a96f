"""Identifies a prompt and its prefixes by chained digests of the raw request, so that the router recognizes a
conversation without a tokenizer. This module performs no I/O.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from p2pkv.scheduler.requests.body import CONTEXT_FIELDS, RequestBody, Span
from p2pkv.scheduler.requests.routes import MESSAGES

TEXT_STEP_BYTES: Final = 1_024
"""Distance between the boundaries of a prompt that has no messages."""
LAST_BOUNDARIES: Final = 4
"""Number of boundaries by which a prompt can be recognized later. Clients often change its last messages."""
MARKERS_PER_PART: Final = 64
UNRENDERED_FIELDS: Final = frozenset({
    "allowed_token_ids", "background", "bad_words", "cache_control", "diagnostics", "ec_transfer_params",
    "frequency_penalty", "ignore_eos", "include", "include_stop_str_in_output", "kv_transfer_params", "length_penalty",
    "logit_bias", "logprobs", "max_completion_tokens", "max_output_tokens", "max_tokens", "metadata", "min_p",
    "min_tokens", "n", "presence_penalty", "priority", "prompt_cache_key", "prompt_cache_options",
    "prompt_cache_retention", "prompt_logprobs", "repetition_penalty", "request_id", "return_token_ids", "rid",
    "safety_identifier", "sampling_params", "seed", "service_tier", "session_id", "stop", "stop_sequences",
    "stop_token_ids", "store", "stream", "stream_options", "temperature", "top_k", "top_logprobs", "top_p", "user",
    "vllm_xargs",
})  # fmt: skip
"""Request fields that do not affect a prompt's tokens. Any other field, known or not, is assumed to affect them."""

# Message text cannot match these, because its quotes are escaped.
_MARKER: Final = re.compile(rb'"cache_control"\s*+:\s*+(?:\{[^{}]*+\}|null)(\s*+,\s*+)?')
_BILLING: Final = re.compile(rb'"text"\s*+:\s*+"x-anthropic-billing-header[^"\\]*+')
_REPLY: Final = re.compile(rb'"(?:role"\s*+:\s*+"assistant|type"\s*+:\s*+"(?:reasoning|\w{1,40}_call))"')
_USER: Final = re.compile(rb'"role"\s*+:\s*+"user"')


class Outline(NamedTuple):
    """The boundaries of a prompt: the end of each message, or fixed steps of a text. The last is the prompt's end.

    A chat with media ends before the first message that has any.

    Attributes:
        digests: for each boundary, a digest of the prompt up to there and of the request's other fields.
        sizes: for each boundary, the bytes of the prompt up to there.
        anchors: the digests of the last boundaries that belong to this conversation, not to a common system prompt.
        reply: the bytes of the model's last reply, which begins where the previous turn's prompt ended. In a text it
            may be anywhere, so it covers the whole prompt.
        text: the prompt, if it is a text.
    """

    digests: Sequence[int]
    sizes: Sequence[int]
    anchors: Sequence[int]
    reply: Span
    text: memoryview | None = None

    @property
    def size(self) -> int:
        """The size of the prompt in bytes."""
        return self.sizes[-1]

    def extends(self, boundary: int, digest: int, size: int) -> bool:
        """Return whether the prompt starts with the whole of another, given the last boundary that they share."""
        if self.digests[boundary] == digest:
            return True
        if self.text is None:
            return False
        rest = self.text[(boundary + 1) * TEXT_STEP_BYTES :][: size - self.sizes[boundary]]
        return xxh3_64_intdigest(rest, self.digests[boundary]) == digest


def outline_of(body: RequestBody, credentials: str) -> Outline:
    """Return the outline of a request's prompt. Requests with different ``credentials`` share no digest."""
    prompt, text = body.prompt, body.json.text
    assert prompt is not None
    digest, size = xxh3_64_intdigest(ascii((body.path, prompt.field, credentials)).encode()), 0
    for name in sorted(body.json.spans.keys() - UNRENDERED_FIELDS - {prompt.field}):
        value = stable_field(body, name)
        digest = xxh3_64_intdigest(value, xxh3_64_intdigest(ascii(name).encode(), digest))
        size += len(value) if name in CONTEXT_FIELDS else 0
    messages, string = prompt.messages[: prompt.first_media], None
    if prompt.messages:
        parts = [_without_markers(text, each) for each in messages]
        parts += [] if prompt.first_media is None else [b"media"]
    else:
        string = memoryview(text)[prompt.span.begin + 1 : prompt.span.end - 1]
        parts = [string[at : at + TEXT_STEP_BYTES] for at in range(0, max(1, len(string)), TEXT_STEP_BYTES)]
    digests, sizes = [], [size]
    for part in parts:
        digests.append(digest := xxh3_64_intdigest(part, digest))
        sizes.append(size := size + len(part))
    if string is not None:
        return Outline(digests, sizes[1:], digests[-LAST_BOUNDARIES:], Span(0, size), string)
    first, last = _replies(text, messages)
    anchors = digests[first:][-LAST_BOUNDARIES:] if last else digests[-1:]
    return Outline(digests, sizes[1:], anchors, Span(sizes[last.start], sizes[last.stop]))


def stable_field(body: RequestBody, name: str) -> bytes | memoryview:
    """Return a field's JSON without the parts that change with each turn and that engines do not render."""
    value = _without_markers(body.json.text, body.json.spans.get(name, Span(0, 0)))
    return _BILLING.sub(b"", value, count=1) if name == "system" and body.path == MESSAGES else value


def has_user_message(body: RequestBody, first: int) -> bool:
    """Return whether a chat has a message from its user, not a tool's result, at position ``first`` or later."""
    text, messages = body.json.text, body.prompt.messages[first:] if body.prompt else ()
    return any(_USER.search(text, *each) and text.find(b'"tool_result"', *each) < 0 for each in messages)


def _replies(text: bytes, messages: Sequence[Span]) -> tuple[int, range]:
    """Return the position of the model's first message, and the positions of its last consecutive messages."""

    def is_reply(at: int) -> bool:
        return _REPLY.search(text, *messages[at]) is not None

    if (first := next(filter(is_reply, range(len(messages))), None)) is None:
        return 0, range(0)
    start = last = next(filter(is_reply, reversed(range(len(messages)))))
    while start > first and is_reply(start - 1):
        start -= 1
    return first, range(start, last + 1)


def _without_markers(text: bytes, span: Span) -> bytes | memoryview:
    """Return a JSON value as the client would have written it without its ``cache_control`` members."""
    if text.find(b'"cache_control"', *span) < 0:
        return memoryview(text)[span.begin : span.end]
    *pieces, rest = _MARKER.split(text[span.begin : span.end], MARKERS_PER_PART)
    pairs = zip(pieces[::2], pieces[1::2], strict=True)
    return b"".join([*(before if comma else before.rstrip(b", \t\r\n") for before, comma in pairs), rest])
