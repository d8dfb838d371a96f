"""Field types and messages that the peer and engine protocols share. Decoding enforces their size limits."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from p2pkv.errors import InvalidArgument
from p2pkv.wire.limits import ERROR_FIELDS_MAX, KEYS_MAX, NAME_CHARS_MAX, TEXT_CHARS_MAX

U16 = Annotated[int, Meta(ge=0, le=0xFFFF)]
U32 = Annotated[int, Meta(ge=0, le=0xFFFFFFFF)]
U64 = Annotated[int, Meta(ge=0)]
"""An unsigned 64-bit integer field.

No maximum is declared because msgspec cannot express a bound this large. msgpack already limits integers to 64 bits.
"""
BlockHash = Annotated[bytes, Meta(min_length=8, max_length=64)]
Hashes = Annotated[list[BlockHash], Meta(max_length=KEYS_MAX)]
Name = Annotated[str, Meta(max_length=NAME_CHARS_MAX)]
Text = Annotated[str, Meta(max_length=TEXT_CHARS_MAX)]
FieldNames = Annotated[list[Name], Meta(max_length=ERROR_FIELDS_MAX)]
PackedHashes = memoryview
"""The msgpack encoding of :data:`Hashes`. A receiver can compare two of these without copying or decoding them."""

PACKED_READS: Final = "packed-reads"
"""Feature of an agent that accepts PIN from engines, and LEASE_RUNS from engines and peers."""

_hashes: Final[msgspec.msgpack.Decoder[list[bytes]]] = msgspec.msgpack.Decoder(Hashes)


def pack_hashes(hashes: Sequence[bytes]) -> PackedHashes:
    """Encode a list or tuple of block hashes."""
    return memoryview(msgspec.msgpack.encode(hashes))


def unpack_hashes(packed: PackedHashes) -> list[bytes]:
    """Decode block hashes.

    Raises:
        InvalidArgument: the encoding is malformed, or exceeds the limits of :data:`Hashes`.
    """
    try:
        return _hashes.decode(packed)
    except (msgspec.DecodeError, ValueError) as error:
        raise InvalidArgument("the request's packed keys are malformed", reason=str(error)[:200]) from error


class Extent(msgspec.Struct, frozen=True, array_like=True):
    """A byte range in the agent's arena or in an engine's shared memory region."""

    offset: U64
    length: U64


class Delete(msgspec.Struct, frozen=True, array_like=True):
    """Request to delete blocks. The response is DELETED.

    An agent that receives this request from an engine adds it to the deletion log. Between agents, it is sent to
    nodes that advertise ``delete`` but not ``deletion-log``.

    With ``before_store``, these are PrisKV keys that seem to be new. The agent first sends the request to all agents,
    and logs only the keys that existed, or that an absent agent may hold.
    """

    namespace: U64
    keys: Hashes
    before_store: bool = False


class Deleted(msgspec.Struct, frozen=True, array_like=True):
    """Response to DELETE, listing the requested blocks that existed."""

    keys: Hashes
