"""The messages of Envoy's external processing protocol, with only the fields that the endpoint picker uses.

Names and numbers are those of ``envoy/service/ext_proc/v3/external_processor.proto`` and its imports. Protobuf skips
all other fields. The classes are built in a private descriptor pool, so they cannot clash with another copy of Envoy's
API, and are not tied to a protobuf version as generated code is.
"""

from __future__ import annotations

import enum
from typing import Any, Final, NamedTuple

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory, struct_pb2

SERVICE: Final = "envoy.service.ext_proc.v3.ExternalProcessor"
SEND: Final = 1
"""A value of ``ProcessingMode.HeaderSendMode``."""
OVERWRITE_IF_EXISTS_OR_ADD: Final = 2
"""A value of ``HeaderValueOption.HeaderAppendAction``."""


class BodySendMode(enum.IntEnum):
    """How Envoy sends a body to the picker."""

    NONE = 0
    STREAMED = 1
    BUFFERED = 2
    BUFFERED_PARTIAL = 3
    FULL_DUPLEX_STREAMED = 4
    GRPC = 5

    @classmethod
    def name_of(cls, mode: int) -> str:
        """Return a mode's name, or its number if a newer Envoy has added it."""
        return next((each.name for each in cls if each == mode), str(mode))


class _Field(NamedTuple):
    """A message's field. Enums are declared as ``int32``, which has the same encoding."""

    type: str
    name: str
    number: int
    repeated: bool = False
    oneof: str = ""


_MESSAGES: Final = {
    "ProcessingRequest": [
        _Field("HttpHeaders", "request_headers", 2, oneof="request"),
        _Field("HttpHeaders", "response_headers", 3, oneof="request"),
        _Field("HttpBody", "request_body", 4, oneof="request"),
        _Field("HttpBody", "response_body", 5, oneof="request"),
        _Field("HttpTrailers", "request_trailers", 6, oneof="request"),
        _Field("HttpTrailers", "response_trailers", 7, oneof="request"),
        _Field("Metadata", "metadata_context", 8),
        _Field("ProtocolConfiguration", "protocol_config", 11),
    ],
    "HttpHeaders": [_Field("HeaderMap", "headers", 1), _Field("bool", "end_of_stream", 3)],
    "HeaderMap": [_Field("HeaderValue", "headers", 1, repeated=True)],
    "HeaderValue": [_Field("string", "key", 1), _Field("string", "value", 2), _Field("bytes", "raw_value", 3)],
    "HttpBody": [_Field("bytes", "body", 1), _Field("bool", "end_of_stream", 2)],
    "HttpTrailers": [],
    "Metadata": [_Field("Metadata.FilterMetadataEntry", "filter_metadata", 1, repeated=True)],
    "Metadata.FilterMetadataEntry": [_Field("string", "key", 1), _Field("google.protobuf.Struct", "value", 2)],
    "ProtocolConfiguration": [_Field("int32", "request_body_mode", 1), _Field("int32", "response_body_mode", 2)],
    "ProcessingResponse": [
        _Field("HeadersResponse", "request_headers", 1, oneof="response"),
        _Field("HeadersResponse", "response_headers", 2, oneof="response"),
        _Field("BodyResponse", "request_body", 3, oneof="response"),
        _Field("BodyResponse", "response_body", 4, oneof="response"),
        _Field("TrailersResponse", "request_trailers", 5, oneof="response"),
        _Field("TrailersResponse", "response_trailers", 6, oneof="response"),
        _Field("ImmediateResponse", "immediate_response", 7, oneof="response"),
        _Field("google.protobuf.Struct", "dynamic_metadata", 8),
        _Field("ProcessingMode", "mode_override", 9),
    ],
    "HeadersResponse": [_Field("CommonResponse", "response", 1)],
    "BodyResponse": [_Field("CommonResponse", "response", 1)],
    "TrailersResponse": [],
    "CommonResponse": [
        _Field("HeaderMutation", "header_mutation", 2),
        _Field("BodyMutation", "body_mutation", 3),
        _Field("bool", "clear_route_cache", 5),
    ],
    "HeaderMutation": [
        _Field("HeaderValueOption", "set_headers", 1, repeated=True),
        _Field("string", "remove_headers", 2, repeated=True),
    ],
    "HeaderValueOption": [_Field("HeaderValue", "header", 1), _Field("int32", "append_action", 3)],
    "BodyMutation": [
        _Field("bytes", "body", 1, oneof="mutation"),
        _Field("StreamedBodyResponse", "streamed_response", 3, oneof="mutation"),
    ],
    "StreamedBodyResponse": [_Field("bytes", "body", 1), _Field("bool", "end_of_stream", 2)],
    "ImmediateResponse": [
        _Field("HttpStatus", "status", 1),
        _Field("HeaderMutation", "headers", 2),
        _Field("bytes", "body", 3),
    ],
    "HttpStatus": [_Field("int32", "code", 1)],
    "ProcessingMode": [
        _Field("int32", "request_body_mode", 3),
        _Field("int32", "response_body_mode", 4),
        _Field("int32", "response_trailer_mode", 6),
    ],
}
"""The fields of each message. A message has at most one oneof, and a nested message is the entry of a map."""


def _build_classes() -> dict[str, Any]:
    """Return the class of each message, by name."""
    struct = struct_pb2.DESCRIPTOR
    file = descriptor_pb2.FileDescriptorProto(name="ext_proc.proto", syntax="proto3", dependency=[struct.name])
    messages: dict[str, Any] = {}
    for name, fields in _MESSAGES.items():
        outer, _, inner = name.partition(".")
        if inner:
            message = messages[outer].nested_type.add(name=inner, options={"map_entry": True})
        else:
            message = messages[name] = file.message_type.add(name=name)
        for each in fields:
            label = "LABEL_REPEATED" if each.repeated else "LABEL_OPTIONAL"
            field = message.field.add(name=each.name, number=each.number, label=label)
            if each.type.islower():
                field.type = field.Type.Value(f"TYPE_{each.type.upper()}")
            else:
                field.type, field.type_name = field.TYPE_MESSAGE, f".{each.type}"
            if each.oneof:
                field.oneof_index = 0
                if not message.oneof_decl:
                    message.oneof_decl.add(name=each.oneof)
    pool = descriptor_pool.DescriptorPool()
    pool.AddSerializedFile(struct.serialized_pb)
    pool.AddSerializedFile(file.SerializeToString())
    return dict(message_factory.GetMessageClassesForFiles([struct.name, file.name], pool))


_CLASSES: Final = _build_classes()
BodyMutation: Any = _CLASSES["BodyMutation"]
BodyResponse: Any = _CLASSES["BodyResponse"]
CommonResponse: Any = _CLASSES["CommonResponse"]
HeaderMutation: Any = _CLASSES["HeaderMutation"]
HeadersResponse: Any = _CLASSES["HeadersResponse"]
HttpBody: Any = _CLASSES["HttpBody"]
HttpHeaders: Any = _CLASSES["HttpHeaders"]
ImmediateResponse: Any = _CLASSES["ImmediateResponse"]
ProcessingMode: Any = _CLASSES["ProcessingMode"]
ProcessingRequest: Any = _CLASSES["ProcessingRequest"]
ProcessingResponse: Any = _CLASSES["ProcessingResponse"]
TrailersResponse: Any = _CLASSES["TrailersResponse"]
