"""The frame format of all stream sockets: a 12-byte header followed by a msgpack body.

    offset  size  field
    0       4     body length in bytes, little-endian
    4       1     version of the frame format
    5       1     message type
    6       2     flags (none defined yet; receivers ignore unknown flags)
    8       4     request id, chosen by the requester and repeated in the response; 0 if there is no response

The decoder performs no I/O. The caller feeds it received bytes, and it yields complete frames. It buffers at most one
frame of the maximum size. An oversized frame is rejected based on its header, before the body is buffered.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Final

import msgspec

from p2pkv.errors import LocalProtocolError, RemoteProtocolError

FRAME_VERSION: Final = 1
HEADER: Final = struct.Struct("<IBBHI")
HEADER_BYTES: Final = HEADER.size

PROTOCOL_MIN: Final = 1
PROTOCOL_MAX: Final = 1
"""Newest version of the peer protocol that this build supports.

The HELLO message carries the sender's supported range, and the WELCOME response carries the highest common version.
"""

BODY_BYTES_MAX: Final = 4 << 20
"""Maximum size of a frame body in bytes. This bounds the memory that a peer can make this node buffer.

The limit fits the largest valid messages: a list of 16,384 keys of 64 bytes, or one part of a block index snapshot.
"""


class Frame(msgspec.Struct, frozen=True):
    """A received frame whose body has not been decoded yet. ``body`` is a copy that the receiver may keep."""

    type: int
    request_id: int
    flags: int
    body: bytes


def encode(message_type: int, body: bytes, request_id: int = 0) -> bytes:
    """Prepend the frame header to a body, so that the frame can be sent in one call."""
    if len(body) > BODY_BYTES_MAX:
        raise LocalProtocolError("message is too large for a frame", bytes=len(body), limit=BODY_BYTES_MAX)
    return HEADER.pack(len(body), FRAME_VERSION, message_type, 0, request_id) + body


def parse_header(
    header: bytes | bytearray | memoryview, body_bytes_max: int = BODY_BYTES_MAX, at: int = 0
) -> tuple[int, int, int, int]:
    """Validate a 12-byte frame header, and return (body length, type, flags, request id)."""
    length, version, message_type, flags, request_id = HEADER.unpack_from(header, at)
    if version != FRAME_VERSION:
        raise RemoteProtocolError(
            "received a frame with an unsupported format version", version=version, speaks=FRAME_VERSION,
            hint="Is something other than p2pkv, or a newer p2pkv, connected to this port?",
        )  # fmt: skip
    if length > body_bytes_max:
        raise RemoteProtocolError(
            "a received frame is too large", bytes=length, limit=body_bytes_max, type=message_type
        )
    return length, message_type, flags, request_id


class FrameDecoder:
    """Splits a byte stream into frames. Not thread-safe, and must not be used again after an error."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes | bytearray | memoryview) -> Iterator[Frame]:
        """Add received bytes to the decoder's buffer, and yield all frames that are now complete.

        Raises:
            RemoteProtocolError: a frame has an unknown format version, or its body exceeds the size limit.
        """
        if self._buffer:  # otherwise parse the input in place, since most frames arrive complete
            self._buffer += data
            data = self._buffer
        start, size = 0, len(data)
        try:
            while size - start >= HEADER_BYTES:
                length, message_type, flags, request_id = parse_header(data, BODY_BYTES_MAX, start)
                end = start + HEADER_BYTES + length
                if size < end:
                    break
                body = bytes(memoryview(data)[start + HEADER_BYTES : end])
                start = end
                yield Frame(message_type, request_id, flags, body)
        finally:
            if data is self._buffer:
                del self._buffer[:start]
            elif start < size:
                self._buffer += data[start:]

    @property
    def pending_bytes(self) -> int:
        """The number of buffered bytes that belong to an incomplete frame."""
        return len(self._buffer)
