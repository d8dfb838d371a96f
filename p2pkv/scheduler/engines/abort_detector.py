"""Recognizes the responses to requests that vLLM has aborted. They have status 200. This module performs no I/O.

Responses are decoded rather than searched, because tool calls and echoed metadata can contain any field name.
"""

from __future__ import annotations

import re
from typing import Final

import msgspec

_FINAL_EVENT: Final = re.compile(rb'"(?:abort|message_delta|message-end|response\.completed)"')
"""Matches every event that can show an abort, so that the events of ordinary tokens need no decoding."""


class _Usage(msgspec.Struct):
    output_tokens: float | None = None
    completion_tokens: int | None = None
    tokens: _Usage | None = None  # Cohere nests the counts


class _Part(msgspec.Struct):
    """The fields that tell how generation ended, in a response, an event or a choice of any of vLLM's APIs."""

    type: str = ""
    status: str = ""
    role: str | None = None
    finish_reason: str | None = None
    stop_reason: str | int | None = None
    usage: _Usage | None = None
    choices: tuple[_Part, ...] = ()
    delta: _Part | None = None
    response: _Part | None = None

    @property
    def is_aborted(self) -> bool:
        """Whether generation ended without a regular reason, or without any token, not even the end token."""
        if self.choices:
            return any(choice.finish_reason == "abort" for choice in self.choices)
        match self.type:
            case "message":
                return self.stop_reason is None
            case "message_delta":
                return self._has_no_output or (self.delta is not None and self.delta.stop_reason is None)
            case "message-end":
                return self.delta is not None and self.delta.is_aborted
            case "response.completed":
                return self.response is not None and self.response.is_aborted
        claims_success = self.status == "completed" or self.finish_reason == "COMPLETE"
        return self.status == "cancelled" or (claims_success and self._has_no_output)

    @property
    def only_announces_role(self) -> bool:
        """Whether this is the event that precedes a chat's output."""
        return any(choice.delta and choice.delta.role and not choice.finish_reason for choice in self.choices)

    @property
    def is_empty_usage(self) -> bool:
        """Whether this is the last event of a completion or a chat, and counts no generated token."""
        return not self.choices and self.usage is not None and self.usage.completion_tokens == 0

    @property
    def _has_no_output(self) -> bool:
        return self.usage is not None and (self.usage.tokens or self.usage).output_tokens == 0


_DECODER: Final = msgspec.json.Decoder(_Part)


class AbortDetector:
    """Looks for an abort in one response. An event that is split between two chunks is not examined."""

    def __init__(self) -> None:
        self._has_output = False

    def is_in(self, chunk: bytes) -> bool:
        """Take a whole JSON response or the next chunk of a stream, and return whether it shows an abort."""
        is_whole_response = not self._has_output and chunk.startswith(b"{")
        if is_whole_response:
            self._has_output = True
            return _decode(chunk).is_aborted
        if self._has_output and _FINAL_EVENT.search(chunk) is None:
            return False
        return any(self._is_in_line(line.strip()) for line in chunk.split(b"\n"))

    def _is_in_line(self, line: bytes) -> bool:
        if not line or line.startswith(b":"):
            return False
        event = _decode(line.removeprefix(b"data:")) if line.startswith(b"data:") else _Part()
        # vLLM 0.32 sends no finish reason for a request that it aborts before the first token.
        if line == b"data: [DONE]" or event.is_empty_usage:
            return not self._has_output
        self._has_output |= not event.only_announces_role
        return event.is_aborted


def names_abort(body: bytes) -> bool:
    """Return whether an aborted response says so, in which case a client cannot mistake it for a success."""
    return re.search(rb'"finish_reason": ?"abort"', body) is not None


def _decode(document: bytes) -> _Part:
    try:
        return _DECODER.decode(document)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return _Part()
