"""Corrects the token usage in a decoder's response after a handoff. This module performs no I/O.

A decoder counts every block that it loads as cached, including those that a prefiller has just computed for the same
request. Bills and hit rates go by that figure, so the client gets the prefiller's instead.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from p2pkv.scheduler.requests.body import JsonObject
from p2pkv.scheduler.requests.handoff import PARAMS

BUFFER_BYTES_MAX: Final = 32 << 20
"""Maximum size of an unstreamed response, or of one event, that is buffered for its usage."""
_FIELDS: Final = (
    ("prompt_tokens_details", "cached_tokens", "created_cache_tokens"),  # completions, chat and generate
    ("input_tokens_details", "cached_tokens", "cache_write_tokens"),  # Responses
    ("", "cache_read_input_tokens", "cache_creation_input_tokens"),  # Messages
)
"""For each API: the member of ``usage`` with the cache counts, and the names of the read and the written tokens."""
_MARK: Final = b'"cache'
_DATA: Final = b"data:"


class CacheUsage(NamedTuple):
    """The prompt tokens that a prefiller read from a cache, and those that it wrote to one if it reports them."""

    read_tokens: int
    written_tokens: int | None = None


def reported_usage(response: bytes) -> CacheUsage | None:
    """Return the cache usage in a prefiller's unstreamed response, or None if it has none."""
    fields = JsonObject(response)
    if found := _cache_counts(fields.value("usage")):
        counts, read, written = found
        return CacheUsage(counts[read], counts[written] if isinstance(counts.get(written), int) else None)
    offered = fields.member(PARAMS).value("remote_prefill_cached_tokens")
    return CacheUsage(offered) if isinstance(offered, int) else None


class UsageCorrection:
    """Rewrites the usage in one response body, however it is split into chunks. All other bytes stay as they are.

    A complete event is never delayed, and is parsed only if it mentions a cache.

    Args:
        streams: whether the body consists of server-sent events. Otherwise it is one JSON object.
        on_skipped: a callback that receives the reason if the usage cannot be corrected.
    """

    def __init__(self, prefill: CacheUsage, *, streams: bool, on_skipped: Callable[[str], None]) -> None:
        self._prefill = prefill
        self._streams = streams
        self._on_skipped = on_skipped
        self._buffer = bytearray()
        self._done = False

    def feed(self, chunk: bytes) -> bytes:
        """Take the next chunk of the body, and return the bytes that can be sent now."""
        if self._done or (self._streams and not self._buffer and chunk.endswith(b"\n") and _MARK not in chunk):
            return chunk
        self._buffer += chunk
        if len(self._buffer) > BUFFER_BYTES_MAX:
            self._done = True
            self._on_skipped(f"a response or one of its events exceeds {BUFFER_BYTES_MAX >> 20} MiB")
            return self.flush()
        if self._streams and b"\n" in chunk:
            *lines, rest = self.flush().split(b"\n")
            self._buffer += rest
            return b"".join(self._line(line) + b"\n" for line in lines)
        if not self._streams and chunk.rstrip().endswith(b"}") and JsonObject(bytes(self._buffer)).is_object:
            self._done = True
            return self._document(self.flush(), 0)
        return b""

    def flush(self) -> bytes:
        """Return the buffered bytes unchanged. Call this at the end of the body."""
        rest, self._buffer = bytes(self._buffer), bytearray()
        return rest

    def _line(self, line: bytes) -> bytes:
        return self._document(line, len(_DATA)) if line.startswith(_DATA) and _MARK in line else line

    def _document(self, text: bytes, start: int) -> bytes:
        # A search would also find "usage" in a tool call's input, or in the tools that a response echoes.
        fields = JsonObject(text, start)
        if "usage" not in fields.spans and (inner := fields.spans.get("message") or fields.spans.get("response")):
            fields = JsonObject(text, inner.begin)
        usage = fields.value("usage")
        if not _correct(usage, self._prefill):
            return text
        begin, end = fields.spans["usage"]
        return b"".join([text[:begin], json.dumps(usage, separators=(",", ":")).encode(), text[end:]])


def _cache_counts(usage: object) -> tuple[dict[str, Any], str, str] | None:
    for member, read, written in _FIELDS:
        counts = usage.get(member) if member and isinstance(usage, dict) else usage
        if isinstance(counts, dict) and isinstance(counts.get(read), int):
            return counts, read, written
    return None


def _correct(usage: object, prefill: CacheUsage) -> bool:
    """Take the tokens that the prefiller computed out of the cached ones, in place. Return whether there were any."""
    if (found := _cache_counts(usage)) is None:
        return False
    counts, read, written = found
    match counts.get("cached_tokens_per_turn"):
        case [int(first), *later]:  # each call of a built-in tool starts a turn, and only the first was handed off
            computed = min(first - prefill.read_tokens, counts[read])
            counts["cached_tokens_per_turn"] = [first - computed, *later]
        case _:
            computed = counts[read] - prefill.read_tokens
    if computed <= 0:
        return False
    counts[read] -= computed
    stored = 0
    if isinstance(counts.get(written), int):
        missing = computed if prefill.written_tokens is None else prefill.written_tokens - counts[written]
        stored = max(0, min(computed, missing))
        counts[written] += stored
    if counts is usage and isinstance(counts.get("input_tokens"), int):  # in Messages, the three add up to the prompt
        counts["input_tokens"] += computed - stored
    return True
