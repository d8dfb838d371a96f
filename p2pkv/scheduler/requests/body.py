"""Extracts the few fields of a request body that routing needs, without decoding the rest. This module performs no I/O.

The body is never rejected here. If the body cannot be parsed, the request is routed by engine load, and the engine
validates it.

Memory use stays within a small multiple of the body size, because native code locates the fields and only short values
are decoded.
"""

from __future__ import annotations

import copy
import json
import math
import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from p2pkv.index._core import json_members, token_field
from p2pkv.scheduler.requests.routes import PROMPT_ROUTES

FIELDS_MAX: Final = 512
MESSAGES_MAX: Final = 20_000
BATCH_MAX: Final = 64
"""Number of prompts of a batch that the router can look up."""
SEQUENCES_MAX: Final = 1_024
"""Number of sequences that the router counts for one request. The engine has not validated the request yet."""
VALUE_BYTES_MAX: Final = 4_096
"""Maximum size in bytes of a JSON value that the router decodes from a request body, such as a model name or a cache
salt.
"""
PROMPT_BYTES_MAX: Final = 8 << 20
"""Maximum size in bytes of a prompt that the router tokenizes. This is about two million tokens of text, or one million
token ids.
"""
BYTES_PER_TOKEN: Final = 4
MEDIA_MESSAGE_BYTES: Final = 16 << 10
"""Maximum number of bytes that one chat message contributes to the estimated text size of a multimodal prompt. The
limit applies to the first message that contains media and to all later messages. It keeps base64 media data from being
counted as text.
"""
CONTEXT_FIELDS: Final = ("system", "instructions", "tools", "documents")
"""The request body fields whose text a chat template places before the messages."""
POOLING_FIELDS: Final = ("input", "texts", "query", "queries", "documents", "items", "text_1", "text_2")
"""Fields of embedding, scoring and reranking requests that hold one text or a list of texts."""

_BOM: Final = b"\xef\xbb\xbf"
_MEDIA: Final = re.compile(rb'"type"\s{0,4}:\s{0,4}"(?:input_)?(?:image|audio|video|file|document)')
"""Matches the ``type`` field of a media content part in a chat request. Message text cannot match, because quotes
inside a JSON string are escaped.
"""
_FORM_MODEL: Final = re.compile(rb'; name="?model"?\r\n(?:[^\r\n]{1,200}\r\n){0,4}\r\n([^\r\n]{1,1000})')
_FORM_EDGE_BYTES: Final = 1 << 20
"""Number of bytes at each end of a multipart form body that are searched for the model name. Form fields come before or
after the uploaded file, so the middle can be skipped.
"""


class Span(NamedTuple):
    """The start and end offsets of a JSON value in a request body."""

    begin: int
    end: int

    @property
    def size(self) -> int:
        """The length of the JSON value, in bytes."""
        return self.end - self.begin


class JsonObject:
    """A lazily decoded JSON object. ``spans`` maps each field name to the byte range of its value, and is empty if the
    text is not a JSON object.
    """

    def __init__(self, text: bytes, start: int = 0) -> None:
        self.text = text
        self.spans: dict[str, Span] = {}
        members = json_members(text, start, FIELDS_MAX + 1)
        self.is_object = members is not None and len(members) <= FIELDS_MAX
        if members is None or not self.is_object:
            return
        for name_begin, name_end, begin, end in members:
            if name_end > name_begin and isinstance(name := self._decode(Span(name_begin - 1, name_end + 1)), str):
                self.spans[name] = Span(begin, end)  # as in the engines, the last duplicate wins

    def raw(self, name: str) -> memoryview:
        """Return the raw JSON text of a field's value. The result is empty if the field is absent or null."""
        text = memoryview(self.text)[slice(*self.spans.get(name, (0, 0)))]
        return text[:0] if text == memoryview(b"null") else text

    def member(self, name: str) -> JsonObject:
        """Return a field's value as a JSON object, which has no fields if the value is absent or of another type."""
        return JsonObject(bytes(self.raw(name)))

    def value(self, name: str) -> object:
        """Decode and return the value of a JSON field. Return None if the field is absent, malformed, or larger than
        ``VALUE_BYTES_MAX`` bytes.
        """
        return self._decode(self.spans[name]) if name in self.spans else None

    def string(self, name: str) -> str:
        """Return the value of a JSON string field. Return "" if the field is absent, is not a string, or is too large
        to decode.
        """
        value = self.value(name)
        return value.encode(errors="replace").decode() if isinstance(value, str) else ""

    def count(self, name: str) -> int:
        """Return the value of a JSON integer field, or 0 if the field is absent or is not an integer."""
        value = self.value(name)
        return value if isinstance(value, int) else 0

    def encode(self, changes: Mapping[str, bytes | memoryview | None]) -> bytes:
        """Serialize the JSON object with ``changes`` applied. Each change replaces or adds a field, or removes the
        field if the new value is None.
        """
        view = memoryview(self.text)
        members = {name: view[begin:end] for name, (begin, end) in self.spans.items()} | dict(changes)
        parts: list[bytes | memoryview] = []
        for name, value in members.items():
            if value is not None:
                parts += b",", json.dumps(name).encode(), b":", value
        return b"".join([b"{", *parts[1:], b"}"])

    def _decode(self, span: Span) -> object:
        try:
            return json.loads(self.text[span.begin : span.end]) if span.size <= VALUE_BYTES_MAX else None
        except (ValueError, RecursionError):
            return None


class PromptLocation(NamedTuple):
    """The location and size of the prompt in a request body.

    Attributes:
        field: the name of the body field that holds the prompt.
        span: the byte range of the prompt's JSON text. For a batch, this is the range of the first prompt.
        text_bytes: the size of the prompt, including the system prompt and tools but excluding most media data.
        token_ids: the prompt's token ids as a byte string, or None if the client did not send token ids.
        messages: the byte range of each message, for a chat request.
        first_media: the index of the first message with media, or None.
        batch: whether the request is a batch of prompts.
    """

    field: str
    span: Span
    text_bytes: int
    token_ids: bytes | None = None
    messages: tuple[Span, ...] = ()
    first_media: int | None = None
    batch: bool = False


class RequestBody:
    """The parts of a request body that affect routing. The constructor releases the GIL while it scans the body.

    Attributes:
        model: the model that the request names, or "".
        prompt: the location of the prompt in the body, or None if the route takes no prompt or the body cannot be
            parsed.
        batch: the byte ranges of a batch's first ``BATCH_MAX + 1`` prompts. Empty for other requests.
        longest_bytes: the size in bytes of the request's longest input, which must fit in an engine's context length.
        batch_factor: the size of all its prompts, as a multiple of the first one's.
        sequences: the number of requests that an engine's metrics count for it, one for each sample of each input.
    """

    def __init__(self, path: str, content_type: str, text: bytes) -> None:
        self.path = path
        is_form = content_type.lower().startswith("multipart/")
        self.json = JsonObject(b"" if is_form else text, len(_BOM) if not is_form and text.startswith(_BOM) else 0)
        self.model = _form_model(text) if is_form else self.json.string("model")
        if adapter := self.json.string("lora_path"):  # SGLang's other way to write base:adapter
            self.model = self.model if ":" in self.model else f"{self.model}:{adapter}"
        self.prompt = self._find_prompt()
        self.batch: tuple[Span, ...] = ()
        if self.prompt is not None and self.prompt.batch:
            self.batch = _items(text, self.json.spans[self.prompt.field], BATCH_MAX + 1)
        sizes_by_field = self._input_sizes()
        self.longest_bytes = max(map(max, sizes_by_field), default=0)
        inputs = max(map(len, sizes_by_field), default=1)  # a reranker pairs one query with each document
        self.sequences = min(inputs * self._samples(), SEQUENCES_MAX)
        self.batch_factor = 1.0
        if self.batch:
            [prompt_sizes] = sizes_by_field
            self.batch_factor = sum(prompt_sizes) / prompt_sizes[0]

    def batch_item(self, position: int) -> RequestBody:
        """Return a view of this body whose ``prompt`` is another one of :attr:`batch`."""
        assert self.prompt is not None
        item, context_bytes = copy.copy(self), self.prompt.text_bytes - self.prompt.span.size
        item.prompt = self._text_or_ids(self.prompt.field, self.batch[position], context_bytes)
        return item

    @property
    def unreadable(self) -> bool:
        """Whether the HTTP route expects a prompt but the request body cannot be parsed, because it is compressed, not
        UTF-8, or malformed.
        """
        return self.path in PROMPT_ROUTES and not self.json.is_object and bool(self.json.text)

    @property
    def output_tokens(self) -> int:
        """The maximum number of output tokens that the request asks for, or 0 if the request sets no limit."""
        return max(0, *map(self.json.count, ("max_completion_tokens", "max_tokens", "max_output_tokens")))

    @property
    def truncated_to(self) -> float | None:
        """The number of prompt tokens that the engine keeps: infinite for as many as fit, or None for all."""
        if (keep := self.json.count("truncate_prompt_tokens")) > 0:
            return keep
        return math.inf if keep or self.json.value("truncation") == "auto" else None

    def _input_sizes(self) -> list[list[int]]:
        """Return the size in bytes of each input, for each field that has any."""
        prompt = self.prompt
        if prompt is not None and not prompt.batch:
            return [[prompt.text_bytes]]
        text = self.json.text
        sizes_by_field = []
        for name in [prompt.field] if prompt else POOLING_FIELDS:
            if span := self.json.spans.get(name):
                items = _items(text, span, MESSAGES_MAX)
                is_batch = items and text[items[0].begin] in b'"[{'
                sizes_by_field.append([item.size for item in items] if is_batch else [span.size])
        return sizes_by_field

    def _samples(self) -> int:
        """Return the number of samples or beams for each prompt."""
        has_sampling_params = "sampling_params" in self.json.spans
        sampling = self.json.member("sampling_params") if has_sampling_params else self.json
        return max(1, sampling.count("n"), sampling.count("best_of"))

    def _find_prompt(self) -> PromptLocation | None:
        route, text = PROMPT_ROUTES.get(self.path), self.json.text
        field = next((name for name in route.fields if self.json.raw(name)), None) if route else None
        if field is None:
            return None
        span = self.json.spans[field]
        context_bytes = sum(len(self.json.raw(name)) for name in CONTEXT_FIELDS)
        first = _items(text, span, 1)
        if first and text[first[0].begin] == ord("{"):
            return _chat(text, field, span, context_bytes)
        if first and text[first[0].begin] in b'"[':
            span = first[0]
        return self._text_or_ids(field, span, context_bytes)

    def _text_or_ids(self, field: str, span: Span, context_bytes: int) -> PromptLocation:
        text, token_ids = self.json.text, None
        if text[span.begin] == ord("[") and span.size <= PROMPT_BYTES_MAX:
            found = token_field(b"".join([b'{"ids":', memoryview(text)[span.begin : span.end], b"}"]), b"ids")
            token_ids = found[0] if found else None
        return PromptLocation(field, span, context_bytes + span.size, token_ids, batch=span != self.json.spans[field])


def _chat(text: bytes, field: str, span: Span, context_bytes: int) -> PromptLocation:
    messages = _items(text, span, MESSAGES_MAX)
    searched = min(messages[-1].end if messages else span.begin, span.begin + PROMPT_BYTES_MAX)
    media = _MEDIA.search(text, span.begin, searched)
    if media is None:
        return PromptLocation(field, span, context_bytes + span.size, messages=messages)
    first = next(index for index, each in enumerate(messages) if each.end > media.start())
    text_bytes = (
        messages[first].begin - span.begin + sum(min(each.size, MEDIA_MESSAGE_BYTES) for each in messages[first:])
    )
    return PromptLocation(field, span, context_bytes + text_bytes, messages=messages, first_media=first)


def _items(text: bytes, span: Span, limit: int) -> tuple[Span, ...]:
    """Return the byte ranges of the first ``limit`` items of a JSON array. The result is empty if the value is not an
    array.
    """
    members = json_members(text, span.begin, limit) if text[span.begin] == ord("[") else None
    return tuple(Span(begin, end) for _, _, begin, end in members or ())


def _form_model(text: bytes) -> str:
    found = _FORM_MODEL.search(text, 0, _FORM_EDGE_BYTES) or _FORM_MODEL.search(text, len(text) - _FORM_EDGE_BYTES)
    return found[1].decode("utf-8", "replace") if found else ""
