"""Reads request traces, which have one JSON object per line and may be gzipped.

Only the fields ``timestamp`` (ms), ``hash_ids`` and, if present, ``input_length``, ``output_length`` and ``session``
are used. A hash ID identifies a block together with its whole prefix, so a given ID must have the same predecessor in
every request. :func:`read` enforces this rule.
"""

from __future__ import annotations

import gzip
import io
import unicodedata
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Final, NamedTuple

import msgspec

from p2pkv.config.files import TOO_DEEP, encoding_of
from p2pkv.errors import InvalidArgument

GZIP_MAGIC = b"\x1f\x8b"
LINE_CHARS_MAX: Final = 16 << 20
LINES_MAX: Final = 10_000_000
BLOCKS_MAX: Final = 200_000_000
DISTINCT_BLOCKS_MAX: Final = 20_000_000
"""Limits on a whole trace, which is held in memory. Each of the three stands for 2 to 4 GB."""
ID_CHARS_MAX: Final = 256
OUTPUT_TOKENS_MAX: Final = 10_000_000
PROMPT_TOKENS_MAX: Final = 100_000_000


class Request(NamedTuple):
    """One traced request: its arrival time, and its blocks numbered in order of first appearance in the trace.

    Attributes:
        session: the session that was inferred from the blocks.
        named_session: the session that the trace itself names, if any.
        prompt_tokens: the prompt's length, if the trace has it.
    """

    at_s: float
    chain: list[int]
    output_tokens: int = 1
    session: int | None = None
    named_session: int | str | None = None
    prompt_tokens: int | None = None


def session_of(request: Request) -> int:
    """Return a request's session. If none has been inferred, use its second block: all prompts may share the first."""
    return request.chain[:2][-1] if request.session is None else request.session


class _Line(msgspec.Struct):
    timestamp: float
    hash_ids: list[int | Annotated[str, msgspec.Meta(max_length=ID_CHARS_MAX)]]
    output_length: object = None
    input_length: object = None
    session: object = None

    @property
    def prompt_tokens(self) -> int | None:
        length = self.input_length
        return length if isinstance(length, int) and 0 < length <= PROMPT_TOKENS_MAX else None

    @property
    def named_session(self) -> int | str | None:
        if isinstance(self.session, str):
            return self.session[:ID_CHARS_MAX] or None
        return self.session if isinstance(self.session, int) else None


def read(path: Path) -> list[Request]:
    """Return a trace's requests in arrival order, skipping those shorter than one block.

    Raises:
        InvalidArgument: the file is unreadable, malformed or too large. The error names the line.
    """
    requests: list[Request] = []
    before: dict[int | str, int | str | None] = {}
    numbers: dict[int | str, int] = {}
    decoder, blocks = msgspec.json.Decoder(_Line), 0
    for number, raw in enumerate(_lines(path), start=1):
        _check_size(path, "lines", number, LINES_MAX)
        if len(raw) > LINE_CHARS_MAX:
            raise _bad(path, number, f"it exceeds the limit of {LINE_CHARS_MAX:,} characters{_array_advice(raw)}")
        # Files joined with cat have one byte order mark each, and pasted text may have no-break spaces.
        text = raw.lstrip("\ufeff").replace("\u00a0", " ")
        if not text.strip():
            continue
        try:
            line = decoder.decode(text)
        except RecursionError:
            raise _bad(path, number, TOO_DEEP) from None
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
            if output_tokens > OUTPUT_TOKENS_MAX:
                raise _bad(path, number, f"output_length exceeds the limit of {OUTPUT_TOKENS_MAX:,}")
            _check_size(path, "blocks", blocks := blocks + len(chain), BLOCKS_MAX)
            _check_size(path, "distinct blocks", len(numbers), DISTINCT_BLOCKS_MAX)
            at_s = line.timestamp / 1e3
            requests.append(Request(at_s, chain, output_tokens, None, line.named_session, line.prompt_tokens))
    if not requests:
        raise InvalidArgument("the trace contains no request with a full block", path=path)
    return sorted(requests, key=lambda request: request.at_s)


def _lines(path: Path) -> Iterator[str]:
    """Yield the lines of a file in any Unicode encoding, with any line ends. The file may be a pipe."""
    try:
        with path.open("rb") as plain:
            file = gzip.GzipFile(fileobj=plain) if plain.peek(len(GZIP_MAGIC)).startswith(GZIP_MAGIC) else plain
            with io.TextIOWrapper(file, encoding_of(file.peek(4)), errors="surrogateescape") as text:
                while line := text.readline(LINE_CHARS_MAX + 1):
                    yield line
    except (OSError, EOFError, UnicodeError, zlib.error) as error:
        raise InvalidArgument("cannot read the trace", path=path, reason=error) from error


def _cause(text: str, error: msgspec.DecodeError) -> str:
    """Return a readable explanation of why a trace line is not valid. Non-ASCII characters are named, because the
    parser's byte offset does not help to find an invisible character.
    """
    if advice := _array_advice(text):
        return f"it is not an object{advice}"
    if text.strip() == "{":
        return "the request spans several lines; convert it to one request per line: jq -c ."
    if not isinstance(error, msgspec.ValidationError) and (odd := next((c for c in text if not c.isascii()), None)):
        return f"{error}; the line contains U+{ord(odd):04X} {unicodedata.name(odd, '')}".rstrip()
    return str(error)


def _array_advice(text: str) -> str:
    is_array = text.lstrip().startswith("[")
    return "; convert this JSON array to one request per line: jq -c '.[]'" if is_array else ""


def _check_size(path: Path, what: str, count: int, limit: int) -> None:
    if count > limit:
        raise InvalidArgument(f"the trace has too many {what}", path=path, limit=limit, hint="Use a part of it.")


def _bad(path: Path, number: int, reason: str) -> InvalidArgument:
    hint = (
        'Each line must look like {"timestamp": 1500, "hash_ids": [1, 2, 3]}: milliseconds, and one ID per block '
        "that identifies the block together with its prefix."
    )
    return InvalidArgument(f"line {number} of the trace is not a valid request", path=path, reason=reason, hint=hint)
