"""Decodes JSON request bodies with bounded memory overhead. Safe to call from any thread.

Decoded JSON can take up to 30 times the memory of its text, and msgspec checks a list's length limit only after
building the list. To avoid this cost, a native scanner first splits a large body into its fields, so that list lengths
can be checked before decoding. Long lists of token IDs are packed into bytes without creating Python objects for all
IDs at once.
"""

from __future__ import annotations

import re
from difflib import get_close_matches
from functools import cache
from typing import Final, Generic, NamedTuple, TypeVar

import msgspec

from p2pkv.agent.http.errors import HttpError
from p2pkv.index import _core
from p2pkv.index.vllm_hashes import TOKEN_BYTES, pack_tokens
from p2pkv.query.types import CANDIDATES_MAX, HASHES_MAX, TOKENS_MAX, Token

NOTES_MAX: Final = 8
TOKENS: Final = "token_ids"
FIELDS_MAX: Final = 1_024
NAME_BYTES_MAX: Final = 256
"""JSON field names longer than this are treated as unknown, and are not decoded."""
DIRECT_BYTES: Final = 64 << 10
"""Maximum size of a JSON body that is decoded directly. Larger bodies are first scanned to check their field count and
list lengths.
"""
ITEMS_MAX: Final = max(HASHES_MAX, CANDIDATES_MAX)
"""Maximum length of any list in a request body, other than the token IDs."""

_Body = TypeVar("_Body", bound=msgspec.Struct)
_TOKEN_LIST: Final = msgspec.json.Decoder(list[Token], strict=False)


class DecodedBody(NamedTuple, Generic[_Body]):
    """A decoded request body. ``tokens`` holds the request's token IDs packed into bytes, if it has any. In that case
    the token list in ``body`` may be empty.
    """

    body: _Body
    tokens: bytes | None
    notes: list[str]


def read(data: bytes, kind: type[_Body]) -> DecodedBody[_Body]:
    """Decode a JSON request body. Unknown fields are ignored and reported as warnings in the result's ``notes``.

    Raises:
        HttpError: the body does not match its schema (status 422).
    """
    try:
        tokens, notes = None, list[str]()
        # Beyond this many commas the packed tokens could be several times the body, only to be refused.
        short = len(data) <= 2 * TOKENS_MAX or data.count(b",") < TOKENS_MAX
        if short and TOKENS in kind.__struct_fields__ and (found := _core.token_field(data, TOKENS.encode())):
            tokens, begin, end = found
            data = b"%b[]%b" % (data[:begin], data[end:])
        if len(data) > DIRECT_BYTES:
            data, long_tokens, notes = _known_fields(data, kind)
            tokens = long_tokens or tokens
        try:
            body = _decode(data, kind)
        except msgspec.ValidationError as error:
            if "unknown field" not in str(error):
                raise
            data, _, notes = _known_fields(data, kind)
            body = _decode(data, kind)
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
        raise HttpError(422, f"invalid request body: {error}", hint="See /openapi.json.") from error
    if not tokens and (ids := getattr(body, TOKENS, None)) is not None:
        tokens = pack_tokens(ids)
    return DecodedBody(body, tokens, notes)


def _decode(data: bytes, kind: type[_Body]) -> _Body:
    decoder: msgspec.json.Decoder[_Body] = _decoder(kind)
    try:
        return decoder.decode(data)
    except msgspec.ValidationError as error:
        if "got `float`" not in str(error):
            raise
    # In JSON 16.0 is an integer, and some clients have no other numbers.
    return msgspec.json.decode(data, type=kind, strict=False)


def _known_fields(data: bytes, kind: type[_Body]) -> tuple[bytes, bytes | None, list[str]]:
    """Strip the unknown fields and any long token ID list from a JSON request body.

    Returns:
        The remaining JSON, the removed token IDs packed into bytes (or None), and warnings about the unknown fields.
    """
    members = _core.json_members(data, 0, FIELDS_MAX + 1)
    if members is None or not re.match(rb"\s*\{", data):
        raise msgspec.DecodeError("JSON is malformed, or is not an object")
    if len(members) > FIELDS_MAX:
        raise msgspec.DecodeError(f"the object has more than {FIELDS_MAX} fields")
    if not members:
        return data, None, []
    known, spans, notes = kind.__struct_encode_fields__, dict[str, tuple[int, int]](), list[str]()
    for name_begin, name_end, begin, end in members:
        if name_end - name_begin > NAME_BYTES_MAX:
            name = data[name_begin : name_begin + NAME_BYTES_MAX].decode(errors="ignore")
        else:
            name = msgspec.json.decode(data[name_begin - 1 : name_end + 1], type=str)
        if name in known:
            spans[name] = begin, end
        elif len(notes) < NOTES_MAX:
            near = get_close_matches(name, known, 1)
            notes.append(f"unknown field {name[:64]!r} ignored" + (f"; did you mean {near[0]!r}?" if near else ""))
    view, tokens, parts = memoryview(data), None, list[bytes | memoryview]()
    for name, (begin, end) in spans.items():
        value: bytes | memoryview = view[begin:end]
        if data.startswith(b"[", begin):
            limit = TOKENS_MAX if name == TOKENS else ITEMS_MAX
            if data.count(b",", begin, end) >= limit:
                raise msgspec.DecodeError(f"Expected `array` of length <= {limit} - at `$.{name}`")
            if name == TOKENS and end - begin > DIRECT_BYTES and data.startswith(b"]", end - 1):
                tokens, value = _pack_in_chunks(data, begin + 1, end - 1), b"[]"
            elif name == TOKENS and end - begin > DIRECT_BYTES:
                raise msgspec.DecodeError(f"JSON is malformed: expected ']' (byte {end - 1})")
        parts += b',"%b":' % name.encode() if parts else b'"%b":' % name.encode(), value
    return b"".join([b"{", *parts, view[members[-1][3] :]]), tokens, notes


def _pack_in_chunks(data: bytes, begin: int, end: int) -> bytes:
    """Pack a JSON list of token IDs into bytes, decoding it in chunks.

    This is the fallback for lists that the native scanner rejects, such as a list containing ``1e5``. Raises
    ``msgspec.DecodeError`` at the first invalid element.
    """
    packed = bytearray()
    while begin <= end:
        cut = data.find(b",", begin + DIRECT_BYTES, end)
        cut = end if cut < 0 else cut
        try:
            ids = _TOKEN_LIST.decode(b"[%b]" % data[begin:cut])
        except msgspec.ValidationError as error:
            problem, _, place = str(error).partition(" - at `$[")
            index = len(packed) // TOKEN_BYTES + int(place.partition("]")[0] or 0)
            raise msgspec.DecodeError(f"{problem} - at `$.{TOKENS}[{index}]`") from error
        if not ids and (packed or cut < end):
            raise msgspec.DecodeError(f"JSON is malformed: stray comma in `$.{TOKENS}`")
        packed += pack_tokens(ids)
        begin = cut + 1
    return bytes(packed)


@cache
def _decoder(kind: type[_Body]) -> msgspec.json.Decoder[_Body]:
    return msgspec.json.Decoder(kind)
