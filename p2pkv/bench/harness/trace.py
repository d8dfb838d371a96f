"""Reads request traces, which have one JSON object per line and may be gzipped.

Only the fields ``timestamp`` (ms), ``hash_ids`` and, if present, ``output_length`` are used. A hash ID identifies a
block together with its whole prefix, so a given ID must have the same predecessor in every request. :func:`read`
enforces this rule.
"""

from __future__ import annotations

import gzip
import io
import unicodedata
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec

from p2pkv.config.files import encoding_of
from p2pkv.errors import InvalidArgument

GZIP_MAGIC = b"\x1f\x8b"


class Request(NamedTuple):
    """One traced request: its arrival time, and its blocks numbered in order of first appearance in the trace."""

    at_s: float
    chain: list[int]
    output_tokens: int = 1


def session_of(request: Request) -> int:
    """Identify a request's conversation by its second block, because all prompts may share the first."""
    return request.chain[:2][-1]


class _Line(msgspec.Struct):
    timestamp: float
    hash_ids: list[int | str]
    output_length: object = None


def read(path: Path) -> list[Request]:
    """Return a trace's requests in arrival order, skipping those shorter than one block.

    Raises:
        InvalidArgument: the file is unreadable or malformed. The error names the line.
    """
    requests: list[Request] = []
    before: dict[int | str, int | str | None] = {}
    numbers: dict[int | str, int] = {}
    decoder = msgspec.json.Decoder(_Line)
    for number, text in enumerate(_lines(path), start=1):
        if not text.strip():
            continue
        try:
            line = decoder.decode(text)
        except UnicodeError as error:
            raise _bad(path, number, "the line is not UTF-8; save the file as UTF-8") from error
        except msgspec.DecodeError as error:
            raise _bad(path, number, _cause(text, error)) from error
        last = None
        for key in line.hash_ids:
            if before.setdefault(key, last) != last:
                raise _bad(path, number, f"hash id {key!r} follows {last!r} here and {before[key]!r} elsewhere")
            last = key
        if line.hash_ids:
            chain = [numbers.setdefault(key, len(numbers)) for key in line.hash_ids]
            output_tokens = max(1, line.output_length) if isinstance(line.output_length, int) else 1
            requests.append(Request(line.timestamp / 1e3, chain, output_tokens))
    if not requests:
        raise InvalidArgument("the trace contains no request with a full block", path=path)
    return sorted(requests, key=lambda request: request.at_s)


def _lines(path: Path) -> Iterator[str]:
    """Yield the lines of a file in any Unicode encoding, with any line ends. The file may be a pipe."""
    try:
        with path.open("rb") as plain:
            file = gzip.GzipFile(fileobj=plain) if plain.peek(len(GZIP_MAGIC)).startswith(GZIP_MAGIC) else plain
            with io.TextIOWrapper(file, encoding_of(file.peek(4)), errors="surrogateescape") as text:
                for line in text:
                    # Files joined with cat have one byte order mark each, and pasted text may have no-break spaces.
                    yield line.lstrip("\ufeff").replace("\u00a0", " ")
    except (OSError, EOFError, UnicodeError, zlib.error) as error:
        raise InvalidArgument("cannot read the trace", path=path, reason=error) from error


def _cause(text: str, error: msgspec.DecodeError) -> str:
    """Return a readable explanation of why a trace line is not valid. Non-ASCII characters are named, because the
    parser's byte offset does not help to find an invisible character.
    """
    if text.lstrip().startswith("["):
        return "this is a JSON array; convert it to one request per line: jq -c '.[]'"
    if text.strip() == "{":
        return "the request spans several lines; convert it to one request per line: jq -c ."
    if not isinstance(error, msgspec.ValidationError) and (odd := next((c for c in text if not c.isascii()), None)):
        return f"{error}; the line contains U+{ord(odd):04X} {unicodedata.name(odd, '')}".rstrip()
    return str(error)


def _bad(path: Path, number: int, reason: str) -> InvalidArgument:
    hint = (
        'Each line must look like {"timestamp": 1500, "hash_ids": [1, 2, 3]}: milliseconds, and one ID per block '
        "that identifies the block together with its prefix."
    )
    return InvalidArgument(f"line {number} of the trace is not a valid request", path=path, reason=reason, hint=hint)
