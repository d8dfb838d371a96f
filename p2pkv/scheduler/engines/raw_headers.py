"""Lets aiohttp send header values byte for byte.

A header value may contain any byte above 0x7F (RFC 9110, 5.5). aiohttp encodes headers as UTF-8, and has no option to
send other bytes. Importing this module therefore wraps aiohttp's serializer, so that it writes surrogate escapes as the
bytes that they stand for. All other text is serialized as before.
"""

from __future__ import annotations

from collections.abc import Iterable

from aiohttp import http_writer
from multidict import CIMultiDict


def raw_headers(headers: Iterable[tuple[str, str]]) -> CIMultiDict[str]:
    """Convert headers whose values were decoded as Latin-1 to headers that aiohttp sends as the original bytes."""
    return CIMultiDict((name, value.encode("latin-1").decode(errors="surrogateescape")) for name, value in headers)


def _serialize(status_line: str, headers: CIMultiDict[str]) -> bytes:
    if all(map(str.isascii, headers.values())):
        return _serialize_as_utf8(status_line, headers)
    # With one character for each byte, aiohttp still checks the headers for control characters.
    widened = CIMultiDict((_widen(name), _widen(value)) for name, value in headers.items())
    return _serialize_as_utf8(_widen(status_line), widened).decode().encode("latin-1")


def _widen(text: str) -> str:
    return text.encode(errors="surrogateescape").decode("latin-1")


# The name is private. If a later aiohttp lacks it, only header values that are not UTF-8 are affected.
if hasattr(http_writer, "_serialize_headers"):
    _serialize_as_utf8 = http_writer._serialize_headers
    http_writer._serialize_headers = _serialize
