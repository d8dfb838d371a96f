"""The KV event wire format of vLLM 0.31 to 0.36 and SGLang (``vllm/distributed/kv_events.py``). Performs no I/O.

A message has three frames: the topic, an 8-byte big-endian sequence number, and a MessagePack array of the timestamp,
the events and the data-parallel rank. An event is a map with a ``type`` field. A block hash is the last 8 bytes of
vLLM's digest as an integer, from which the index key is derived (``index/core/index_key.hpp``).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

import msgspec

from p2pkv.errors import RemoteProtocolError
from p2pkv.types import MASK64, Layout, Tier

MEDIA: Final = {Tier.HBM: "GPU", Tier.DRAM: "CPU", Tier.SSD: "STORAGE"}
"""vLLM's medium name for each storage tier."""
SEQUENCE_BYTES: Final = 8
MESSAGE_NUMBERS: Final = 12_000
"""Size threshold for a KV event message, as the total number of token ids and block hashes. Once a message exceeds the
threshold, further events go into a new message. An encoded token id or hash takes 5 or 9 bytes.
"""
END: Final = (-1).to_bytes(SEQUENCE_BYTES, "big", signed=True)
"""The sequence number of the message that marks the end of a replay."""


class BlockStored(msgspec.Struct, tag=True, omit_defaults=True, kw_only=True):
    """A KV event: consecutive blocks of a prompt were stored in ``medium``.

    ``token_ids`` has ``block_size`` tokens per block, or is empty if the tokens are unknown. ``parent_block_hash`` is
    the hash of the preceding block, or None if there is no such block or it is unknown. Required fields and fields with
    a ``default_factory`` are always encoded, even if they are None.
    """

    block_hashes: list[int]
    parent_block_hash: int | None
    token_ids: list[int]
    block_size: int
    lora_id: int | None = msgspec.field(default_factory=lambda: None)
    medium: str | None
    lora_name: str | None = msgspec.field(default_factory=lambda: None)
    extra_keys: list[Any] | None = None
    group_idx: int | None = None
    kv_cache_spec_kind: str | None = None
    kv_cache_spec_sliding_window: int | None = None


class BlockRemoved(msgspec.Struct, tag=True, omit_defaults=True, kw_only=True):
    """A KV event: blocks were removed from ``medium``."""

    block_hashes: list[int]
    medium: str | None
    group_idx: int | None = None


class AllBlocksCleared(msgspec.Struct, tag=True):
    """A KV event: all of the publisher's blocks were removed from every medium."""


Event = BlockStored | BlockRemoved | AllBlocksCleared


def encode(now: float, events: Sequence[Event], rank: int = 0) -> bytes:
    """Encode KV events as the payload frame of a message. ``now`` is a Unix timestamp in seconds."""
    return msgspec.msgpack.encode((now, events, rank))


def messages(events: Iterable[Event]) -> Iterator[list[Event]]:
    """Split KV events into batches of about 64 KiB. A single event is never split."""
    part, weight = list[Event](), 0
    for event in events:
        part.append(event)
        if not isinstance(event, AllBlocksCleared):
            weight += len(event.block_hashes) + (len(event.token_ids) if isinstance(event, BlockStored) else 0)
        if weight > MESSAGE_NUMBERS:
            yield part
            part, weight = [], 0
    if part:
        yield part


def group_fields(layout: Layout) -> dict[str, Any]:
    """Return the KV event fields that describe a layout's KV cache group. The result is empty for group 0 with full
    attention.
    """
    if not layout.group and not layout.window_tokens:
        return {}
    if not layout.window_tokens:
        return {"group_idx": layout.group, "kv_cache_spec_kind": "full_attention"}
    kind = "mamba" if layout.window_tokens == 1 else "sliding_window"
    window = None if kind == "mamba" else layout.window_tokens
    return {"group_idx": layout.group, "kv_cache_spec_kind": kind, "kv_cache_spec_sliding_window": window}


class _RawEvent(msgspec.Struct):
    """A decoded KV event of any type, before it is normalized."""

    type: str
    block_hashes: list[int | bytes] = []
    parent_block_hash: int | bytes | None = None
    token_ids: list[Any] = []
    block_size: int = 0
    lora_id: Any = None
    medium: str | None = None
    lora_name: str | None = None
    extra_keys: list[Any] | None = None
    group_idx: int | None = None
    kv_cache_spec_kind: str | None = None
    kv_cache_spec_sliding_window: int | None = None


class _Batch(msgspec.Struct, array_like=True):
    ts: float
    events: list[msgspec.Raw]


_FIELDS: Final[dict[str, tuple[str, ...]]] = {
    "BlockStored": _RawEvent.__struct_fields__[1:],
    "BlockRemoved": ("block_hashes", "medium", "group_idx"),
}
"""The field names of each event type, in the order used by the older array encoding."""
_ARRAY: Final = 0x90  # 0x9_, 0xDC and 0xDD begin arrays in MessagePack
_LONG_ARRAYS: Final = (0xDC, 0xDD)
_read_batch: Final = msgspec.msgpack.Decoder(_Batch).decode
_read_event: Final = msgspec.msgpack.Decoder(_RawEvent).decode


def decode(payload: bytes) -> tuple[float, list[Event]]:
    """Decode a message payload into its timestamp and KV events, skipping unknown event types.

    An event is a map or, in earlier vLLM versions, an array that starts with its type. Hashes may be signed integers,
    unsigned integers or full digests.

    Raises:
        RemoteProtocolError: the payload is malformed.
    """
    try:
        batch = _read_batch(payload)
        return batch.ts, [event for raw in batch.events if (event := _decode_event(bytes(raw))) is not None]
    except (msgspec.MsgspecError, RecursionError) as error:
        raise RemoteProtocolError("malformed KV events", reason=str(error)) from error


def _decode_event(raw: bytes) -> Event | None:
    if raw[0] & 0xF0 == _ARRAY or raw[0] in _LONG_ARRAYS:
        kind, *values = msgspec.msgpack.decode(raw, type=list[Any]) or [""]
        names = _FIELDS.get(kind, ()) if isinstance(kind, str) else ()
        read = msgspec.convert({"type": kind, **dict(zip(names, values, strict=False))}, _RawEvent)
    else:
        read = _read_event(raw)
    if read.type == "BlockStored":
        return BlockStored(
            block_hashes=[_hash_as_int(each) for each in read.block_hashes],
            parent_block_hash=None if read.parent_block_hash is None else _hash_as_int(read.parent_block_hash),
            token_ids=read.token_ids,
            block_size=read.block_size,
            lora_id=read.lora_id,
            medium=read.medium,
            lora_name=read.lora_name,
            extra_keys=read.extra_keys,
            group_idx=read.group_idx,
            kv_cache_spec_kind=read.kv_cache_spec_kind,
            kv_cache_spec_sliding_window=read.kv_cache_spec_sliding_window,
        )
    if read.type == "BlockRemoved":
        hashes = [_hash_as_int(each) for each in read.block_hashes]
        return BlockRemoved(block_hashes=hashes, medium=read.medium, group_idx=read.group_idx)
    return AllBlocksCleared() if read.type == "AllBlocksCleared" else None


def _hash_as_int(block_hash: int | bytes) -> int:
    return int.from_bytes(block_hash[-8:], "big") if isinstance(block_hash, bytes) else block_hash & MASK64
