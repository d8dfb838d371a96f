"""Tests of encoding KV events, and of decoding every format that engines have used."""

from __future__ import annotations

import contextlib
from typing import Any

import msgspec
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from p2pkv.agent.kv_events.format import AllBlocksCleared, BlockRemoved, BlockStored, Event, decode, encode, messages
from p2pkv.errors import RemoteProtocolError

BIG = (1 << 64) - 5
DIGEST = bytes(24) + BIG.to_bytes(8, "big")


def stored(**changes: Any) -> BlockStored:
    fields: dict[str, Any] = {
        "block_hashes": [BIG, 7],
        "parent_block_hash": 3,
        "token_ids": [1, 2, 3, 4],
        "block_size": 2,
    }
    return BlockStored(**fields | {"medium": "GPU"} | changes)


def read(events: list[Any]) -> list[Event]:
    return decode(msgspec.msgpack.encode([1.5, events, 0]))[1]


def test_events_round_trip() -> None:
    events = [
        stored(lora_name="a", extra_keys=[["a"], None], group_idx=1),
        BlockRemoved(block_hashes=[BIG], medium="CPU"),
    ]
    assert decode(encode(2.5, [*events, AllBlocksCleared()])) == (2.5, [*events, AllBlocksCleared()])


@pytest.mark.parametrize("block", [BIG, BIG - (1 << 64), DIGEST], ids=["unsigned", "signed", "digest"])
def test_signed_unsigned_and_digest_hashes_are_decoded(block: int | bytes) -> None:
    [event, gone] = read([["BlockStored", [block], block, [1], 1, None], ["BlockRemoved", [block]]])
    assert event == stored(block_hashes=[BIG], parent_block_hash=BIG, token_ids=[1], block_size=1, medium=None)
    assert gone == BlockRemoved(block_hashes=[BIG], medium=None)


def test_unknown_fields_and_event_types_are_ignored() -> None:
    later = {
        "type": "BlockStored",
        "block_hashes": [1],
        "token_ids": [1],
        "block_size": 1,
        "medium": "GPU",
        "new": {"a": 1},
    }
    events = read([later, {"type": "BlockMoved", "to": 5.0}, ["BlockMoved", 1], ["AllBlocksCleared", "GPU"]])
    assert events == [stored(block_hashes=[1], parent_block_hash=None, token_ids=[1], block_size=1), AllBlocksCleared()]


@given(
    st.binary()
    | st.recursive(st.integers(-5, 5) | st.text(), lambda inner: st.lists(inner, max_size=6)).map(
        msgspec.msgpack.encode
    )
)
@example(b"")
@example(msgspec.msgpack.encode([1.0, [["BlockStored", "abc"]]]))
@example(msgspec.msgpack.encode([1.0, [[]]]))
@example(msgspec.msgpack.encode([1.0, [5]]))
@example(b"\x92\xcb" + bytes(8) + b"\x91" * 100_000)
def test_malformed_payload_raises_only_protocol_error(payload: bytes) -> None:
    with contextlib.suppress(RemoteProtocolError):
        decode(payload)


def test_messages_are_split_between_events() -> None:
    events = [stored(token_ids=[1] * 5_000) for _ in range(7)]
    parts = list(messages(events))
    assert [len(part) for part in parts] == [3, 3, 1] and [event for part in parts for event in part] == events
    assert list(messages([])) == []
