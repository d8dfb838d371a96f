"""Typed bodies of frames: msgspec encodes them, and decodes nothing that is not exactly what it should be."""

from __future__ import annotations

import threading
from typing import Final, TypeVar

import msgspec

from p2pkv.errors import RemoteProtocolError
from p2pkv.wire.frame import Frame, encode

_encoder: Final = msgspec.msgpack.Encoder()
_making: Final = threading.Lock()
"""Held while a decoder is made: msgspec learns a struct's fields then, and a second thread that makes one of the same
struct meanwhile uses what is not there yet. The process ends with a segmentation fault."""
_MALFORMED: Final = (msgspec.DecodeError, ValueError, RecursionError)

T = TypeVar("T", bound=msgspec.Struct)


def pack(value: msgspec.Struct) -> bytes:
    """One struct by itself, unframed."""
    return _encoder.encode(value)


def unpack(data: bytes, decoder: msgspec.msgpack.Decoder[T], what: str) -> T:
    """One struct.

    Raises:
        RemoteProtocolError: it is not one. ``what``: in words.
    """
    try:
        return decoder.decode(data)
    except _MALFORMED as error:
        raise _malformed(what, error) from error


class Codec:
    """Typed bodies for one message set: an enum of types, and the struct of each."""

    def __init__(self, structs: dict[int, type[msgspec.Struct]]) -> None:
        self._structs = structs
        self._decoders: dict[int, msgspec.msgpack.Decoder[msgspec.Struct]] = {}  # made when first needed
        self._types = {s: t for t, s in structs.items()}

    def encode(self, message: msgspec.Struct, request_id: int = 0) -> bytes:
        """Frame a message by its struct's type."""
        return encode(self._types[type(message)], _encoder.encode(message), request_id)

    def decode(self, frame: Frame) -> msgspec.Struct:
        """Decode a frame's body.

        Raises:
            RemoteProtocolError: the type is unknown, or the body is not what the type says.
        """
        decoder = self._decoders.get(frame.type)
        if decoder is None:
            struct_type = self._structs.get(frame.type)
            if struct_type is None:
                raise RemoteProtocolError("unknown message type", type=frame.type)
            with _making:
                decoder = self._decoders[frame.type] = msgspec.msgpack.Decoder(struct_type, strict=True)
        try:
            return decoder.decode(frame.body)
        except _MALFORMED as error:
            raise _malformed(f"message of type {frame.type}", error) from error


def _malformed(what: str, error: Exception) -> RemoteProtocolError:
    return RemoteProtocolError(f"malformed {what}", reason=str(error)[:200])
