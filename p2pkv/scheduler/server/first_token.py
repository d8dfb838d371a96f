"""Finds the model's first output in a response body. This module performs no I/O."""

from __future__ import annotations

from typing import Final

_FIELDS: Final = (b":", b"event:", b"id:", b"retry:")
"""The beginnings of the lines of server-sent events that carry no data."""
_EARLY_EVENTS: Final = (b"ping", b"response.created", b"response.queued", b"response.in_progress")
_LINE_BYTES: Final = 64  # enough to classify a line


class FirstToken:
    """Skips the keep-alives and announcements that may precede a prefill, however the body is split into chunks."""

    def __init__(self) -> None:
        self._partial_line = b""
        self._event = b""

    def is_in(self, chunk: bytes) -> bool:
        """Take the next chunk of the body, and return whether the output has begun. Stop calling once it has."""
        *lines, rest = (self._partial_line + chunk).split(b"\n")
        self._partial_line = rest[:_LINE_BYTES]
        for line in lines:
            if line.startswith(b"event:") or not line.strip():
                self._event = line[:_LINE_BYTES].removeprefix(b"event:").strip()
            elif self._is_output(line):
                return True
        return self._is_output(rest)

    def _is_output(self, line: bytes) -> bool:
        if self._event in _EARLY_EVENTS or b"data:".startswith(line.strip()):
            return False
        return not any(each.startswith(line[: len(each)]) for each in _FIELDS)
