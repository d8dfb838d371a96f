"""Encode message bodies with msgspec, and decode them with strict type and size validation."""

from __future__ import annotations

import threading
from collections.abc import Mapping
from typing import Final, TypeVar

import msgspec

from p2pkv.errors import RemoteProtocolError
from p2pkv.wire.frame import Frame, encode

_encoder: Final = msgspec.msgpack.Encoder()
_decoder_lock: Final = threading.Lock()
"""Lock that serializes the creation of msgspec decoders. Two threads that create decoders for the same struct at the
same time can see partly initialized field information, which crashes the process with a segmentation fault."""
_MALFORMED: Final = (msgspec.DecodeError, ValueError, RecursionError)

T = TypeVar("T", bound=msgspec.Struct)


def pack(value: msgspec.Struct) -> bytes:
    """Encode a struct as msgpack, without a frame header."""
    return _encoder.encode(value)


def unpack(data: bytes, decoder: msgspec.msgpack.Decoder[T], what: str) -> T:
    """Decode one msgpack struct that has no frame header.

    Raises:
        RemoteProtocolError: the data is malformed. ``what`` names the struct in the error message.
    """
    try:
        return decoder.decode(data)
    except _MALFORMED as error:
        raise _malformed(what, error) from error


class Codec:
    """Encodes and decodes the messages of one protocol, given the struct class of each frame type number."""

    def __init__(self, structs: dict[int, type[msgspec.Struct]]) -> None:
        self._structs = structs
        self._decoders: dict[int, msgspec.msgpack.Decoder[msgspec.Struct]] = {}  # created on first use
        self._types = {s: t for t, s in structs.items()}

    @property
    def structs(self) -> Mapping[int, type[msgspec.Struct]]:
        """The struct class of each frame type number."""
        return self._structs

    def encode(self, message: msgspec.Struct, request_id: int = 0) -> bytes:
        """Encode a message as a complete frame, with the type number of its struct class."""
        return encode(self._types[type(message)], _encoder.encode(message), request_id)

    def decode(self, frame: Frame) -> msgspec.Struct:
        """Decode a frame's body.

        Raises:
            RemoteProtocolError: the frame type is unknown, or the body does not match the type's schema.
        """
        decoder = self._decoders.get(frame.type)
        if decoder is None:
            struct_type = self._structs.get(frame.type)
            if struct_type is None:
                raise RemoteProtocolError("unknown message type", type=frame.type)
            with _decoder_lock:
                decoder = self._decoders[frame.type] = msgspec.msgpack.Decoder(struct_type, strict=True)
        try:
            return decoder.decode(frame.body)
        except _MALFORMED as error:
            raise _malformed(f"message of type {frame.type}", error) from error


def _malformed(what: str, error: Exception) -> RemoteProtocolError:
    return RemoteProtocolError(f"malformed {what}", reason=str(error)[:200])
