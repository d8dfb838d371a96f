"""Peer and engine messages round-trip through the codec, and malformed input raises a typed error."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pkv.errors import RemoteProtocolError
from p2pkv.types import Layout, Tier
from p2pkv.wire import (
    catalog,
    checkpoints,
    curve,
    deletions,
    engine,
    engine_deletions,
    eviction,
    hand_over,
    pages,
    peer,
    pool,
    prefetch,
    protect,
    retention,
)
from p2pkv.wire.codec import Codec
from p2pkv.wire.fields import Delete, Deleted, Extent
from p2pkv.wire.frame import BODY_BYTES_MAX, HEADER_BYTES, Frame, FrameDecoder
from p2pkv.wire.limits import KEYS_MAX
from p2pkv.wire.saved import SavedPrefill
from p2pkv.wire.trace import ReportRead, TraceContext

pytestmark = pytest.mark.deep

CODECS = {"peer": peer.CODEC, "engine": engine.CODEC}

names = st.text(max_size=40)
u8, u16, u32, u64 = (st.integers(0, (1 << bits) - 1) for bits in (8, 16, 32, 64))
hashes = st.lists(st.binary(min_size=8, max_size=64), max_size=5)
slots = st.lists(u32, max_size=5)
extents = st.lists(st.builds(Extent, st.integers(0, 1 << 63), st.integers(0, 1 << 63)), max_size=4)
layouts = st.builds(
    Layout,
    model=names,
    revision=names,
    kv_dtype=names,
    block_tokens=st.integers(1, 1 << 20),
    block_bytes=st.integers(1, 1 << 27),
    tenant=names,
    hash_seed=names,
)
lease_ids = st.text(min_size=1, max_size=8)
amounts = st.floats(0, 1e9)
usage = st.tuples(u32, u32, u32, u32, amounts, amounts, st.booleans())
addresses = st.builds(peer.Address, names, u16)
cards = st.builds(
    peer.NodeMetadata,
    u64,
    u32,
    addresses,
    names,
    names,
    st.lists(layouts, max_size=2),
    st.lists(names, max_size=3),
    u64,
    st.lists(names, max_size=2),
    names,
    u32,
)
endpoints = st.builds(peer.NixlEndpoint, names, st.binary(max_size=50), u64, u64)
tiers = st.lists(st.binary(max_size=64), max_size=5)
parts = st.lists(st.lists(st.builds(pages.PagePart, u32, u32, u32, u32), max_size=2), max_size=2)
workers = st.builds(pages.WorkerPages, names, u32, u32, st.sampled_from(["DRAM", "VRAM"]), u32, parts, st.binary())
filled = st.builds(
    pages.FilledPage, u32, st.integers(1, 1 << 63), st.integers(0, 255), st.binary(min_size=8, max_size=64)
)
positions = st.dictionaries(u64, u64, max_size=2)
entries = st.builds(deletions.Entry, u64, u64, st.binary(max_size=20))
batches = st.builds(deletions.Batch, st.lists(entries, max_size=2), positions, positions)
PASSED_ON = [
    st.builds(Delete, u64, hashes),
    st.builds(Deleted, hashes),
    st.builds(pages.LeaseRuns, u64, st.binary(), u32),
    st.builds(
        pages.RunsLeased,
        st.lists(st.builds(pages.RunLease, u64, u64, names, st.lists(st.tuples(u32, u32)), st.binary()), max_size=2),
    ),
    st.builds(pages.DescribePool, u64, u64),
    st.builds(pages.PoolDescribed, st.lists(workers, min_size=1, max_size=2)),
    st.builds(pages.ReleasePages, u64, u64, u64, u32),
    st.builds(pages.PagesReleased, st.binary(max_size=9)),
]

MESSAGES: dict[str, list[st.SearchStrategy[Any]]] = {
    "peer": [
        *PASSED_ON,
        st.builds(peer.Hello, u16, u16, names, names, cards),
        st.builds(peer.Welcome, u16, cards, names, st.binary(max_size=256)),
        st.builds(peer.Bye),
        st.builds(peer.Pin, u64, hashes, u32, st.booleans()),
        st.builds(
            peer.Pinned,
            u64,
            u32,
            st.binary(max_size=9),
            extents,
            st.lists(u64, max_size=3),
            st.binary(max_size=48),
            names,
        ),
        st.builds(peer.Release, u64),
        st.builds(peer.Released, st.booleans()),
        st.builds(peer.Get, u64, hashes, u32),
        st.builds(peer.NixlConnect, endpoints, u32),
        st.builds(peer.Suspect, u64, st.lists(st.binary(min_size=8, max_size=64), min_size=1, max_size=4)),
        st.builds(peer.Suspected, st.binary(max_size=peer.SUSPECTS_MAX)),
        st.builds(peer.HotKeysRequest, u64, u32, st.binary(max_size=64)),
        st.builds(peer.HotKeys, hashes),
        st.builds(
            peer.Replicate, u64, st.lists(st.binary(min_size=8, max_size=64), min_size=1, max_size=4), st.booleans()
        ),
        st.builds(peer.Replicated, u32, u32),
        st.builds(peer.Prepare, u64, hashes, u32),
        st.builds(peer.Prepared, u32),
        st.builds(peer.Recheck, u64, st.lists(st.binary(min_size=8, max_size=64), min_size=1, max_size=4)),
        st.builds(peer.Rechecked, u32),
        st.builds(
            checkpoints.Attach,
            st.lists(
                st.builds(
                    checkpoints.OfferedCheckpoint,
                    u64,
                    st.binary(min_size=8, max_size=64),
                    st.lists(st.tuples(u64, hashes), max_size=2),
                    u32,
                ),
                max_size=2,
            ),
        ),
        st.builds(checkpoints.Attached, st.binary(max_size=8)),
        st.builds(pool.Keep, u64, hashes, u32),
        st.builds(pool.Kept, st.binary(max_size=8)),
        st.builds(pool.AskPrice, u64, st.booleans(), st.integers(0, 16_384)),
        st.builds(pool.Price, amounts, st.floats(-1e9, 1e9), st.binary(max_size=24)),
        st.builds(pool.Offer, u64, hashes, st.lists(usage, min_size=1, max_size=3)),
        st.builds(pool.Offered, st.booleans(), amounts),
        st.builds(pool.Collect, u64, hashes, st.binary(max_size=8)),
        st.builds(pool.Collected, st.binary(max_size=8)),
        st.builds(pool.Withdraw),
        st.builds(pool.Withdrawn),
        st.builds(pool.Claim, u64, hashes),
        st.builds(pool.Claimed, st.binary(max_size=8)),
        st.builds(
            eviction.Evict,
            u64,
            st.sampled_from(eviction.Step),
            st.booleans(),
            st.builds(eviction.Selection, names),
            st.booleans(),
            names,
        ),
        st.builds(eviction.EvictProgress, st.booleans(), names, st.lists(st.tuples(u64, names, u64, u64), max_size=2)),
        st.builds(hand_over.HandOver, layouts, hashes, u32, st.booleans()),
        st.builds(hand_over.HandedOver, st.binary(max_size=8)),
        st.builds(retention.Grant, layouts, hashes, lease_ids, u32, u64),
        st.builds(retention.Granted, st.binary(max_size=8), u32),
        st.builds(retention.Revoke, names, lease_ids, u64, hashes, u64, u32),
        st.builds(retention.Revoked, u64),
        st.builds(retention.PlaceLease, layouts, hashes, lease_ids, u32),
        st.builds(retention.Retained, u64, u32, u32),
        st.builds(retention.EndLease, names, lease_ids),
        st.builds(retention.RetentionEnded, u64, u32),
        st.builds(prefetch.PrefetchBlocks, layouts, hashes),
        st.builds(prefetch.BlocksPrefetched, u32),
        st.builds(deletions.Append, entries),
        st.builds(deletions.HeldKeys, st.binary(max_size=16)),
        st.builds(deletions.Appended, hashes, u64, st.booleans(), st.none() | st.booleans()),
        st.builds(deletions.SyncLog, positions, batches, amounts),
        st.builds(deletions.LogSynced, positions, batches, amounts, st.none() | positions),
        st.builds(protect.Protect, st.binary(max_size=64), st.integers(0, protect.TTL_MS_MAX)),
        st.builds(protect.Protected, st.integers(0, 1 << 16)),
        st.builds(peer.Examine, st.integers(0, peer.PAD_BYTES_MAX), st.binary(max_size=64)),
        st.builds(
            peer.Examined,
            names,
            names,
            u64,
            u32,
            st.booleans(),
            st.lists(u64, max_size=3),
            u64,
            u64,
            st.lists(st.builds(peer.Diagnostic, names, names, names, names), max_size=3),
            st.binary(max_size=64),
        ),
        st.builds(
            curve.Simulate,
            st.floats(0, 1e9),
            u64,
            st.floats(0, 1),
            st.lists(st.tuples(st.floats(0, 1e9), u32, u64, u32, u32, st.binary(max_size=16)), max_size=3),
        ),
        st.builds(curve.Simulated, st.booleans(), st.floats(0, 1e9), st.none()),
        st.builds(peer.NodeStatsRequest),
        st.builds(
            peer.NodeStats,
            names,
            u64,
            u64,
            u64,
            u64,
            u32,
            u64,
            u64,
            u64,
            u64,
            st.lists(st.builds(peer.PulledFrom, u64, u64), max_size=3),
            st.booleans(),
            u64,
            st.lists(st.builds(peer.ReadRate, u64, u32, u64, u64), max_size=3),
            pool=st.none() | st.builds(peer.PoolUsage, u64, u64, u64, u64, u64),
        ),
        st.builds(peer.NixlEndpointReply, st.none() | endpoints),
        st.builds(peer.PeerError, names, names, st.lists(names, max_size=3)),
    ],
    "engine": [
        st.builds(engine_deletions.WatchDeletions, st.lists(layouts, max_size=2), st.none(), amounts, st.booleans()),
        st.builds(engine_deletions.DeletionsDue, st.dictionaries(u64, u32, max_size=2), st.booleans()),
        st.builds(ReportRead, u64, st.builds(TraceContext, names, names), u64, u64, u32, u32, u32),
        *PASSED_ON,
        st.builds(catalog.SyncCatalog, u64, st.just([catalog.DescribedBlock(2**64 - 1, None, b"d")]), st.booleans()),
        st.builds(catalog.CatalogChanges, st.lists(st.builds(catalog.BlockChange, u64, st.sampled_from(Tier)))),
        st.builds(pages.AskFabric),
        st.builds(pages.ExpirePages, st.booleans(), st.binary(max_size=16), st.binary(max_size=16), st.booleans()),
        st.builds(pages.PagesExpired, st.booleans(), st.booleans()),
        st.builds(pages.FinishSaves),
        st.builds(pages.Fabric, st.booleans(), st.dictionaries(names, names, max_size=2)),
        st.builds(pages.AttachWorker, workers),
        st.builds(pages.AttachPool, st.just([1]), st.just(["a"]), st.integers(1, 1 << 24), u32, st.booleans()),
        st.builds(pages.UpdatePages.of, slots, st.lists(filled, max_size=2)),
        st.builds(pages.PagesChanged, slots, st.lists(filled, max_size=2)),
        st.builds(engine.Attach, u32, u32, names, u32),
        st.builds(engine.Ready, u32, u64, u32, u64, u32, u32),
        st.builds(engine.Open, layouts),
        st.builds(engine.Opened, u64),
        st.builds(engine.MapRegion, u32, u64, u64, u32),
        st.builds(engine.UnmapRegion, u32),
        st.builds(engine.Store, u64, hashes, u32, slots, u32),
        st.builds(engine.Load, u64, hashes, u32, slots, u32),
        st.builds(engine.Done, st.binary(max_size=9), st.binary(max_size=9), u64, u64),
        st.builds(engine.Pin, u64, st.binary(), u32, st.booleans()),
        st.builds(engine.Pinned, u64, u32, st.lists(st.tuples(u32, u32, u32)), st.binary(), u64, st.booleans()),
        st.builds(engine.ReleaseLease, u64),
        st.builds(engine.MatchKeys, u64, hashes, st.booleans()),
        st.builds(
            engine.Matched,
            st.binary(max_size=9),
            u32,
            u32,
            st.lists(st.builds(engine.NodeMatch, u64, u32, u32, u32, u32, u32), max_size=3),
        ),
        st.builds(
            engine.ReportPrefill,
            u64,
            st.dictionaries(names, u64, max_size=3),
            st.lists(st.builds(engine.MissedBlocks, u64, hashes), max_size=2),
            st.none() | st.builds(SavedPrefill, u64, u64, u64, u64),
        ),
        st.builds(engine.Prefetch, u64, hashes, u32),
        st.builds(engine.Replicate, u64, hashes, st.lists(u64, min_size=1, max_size=3)),
        st.builds(engine.Replicated, slots, slots, st.lists(names, max_size=3)),
        st.builds(engine.Warm, u64, u32, st.booleans()),
        st.builds(engine.Warming, st.booleans(), st.booleans(), u32, u64, u64, u64, u64, u64, u64, u64, names),
        st.builds(retention.Retain, u64, hashes, lease_ids, u32),
        st.builds(retention.Retained, u64, u32, u32),
        st.builds(retention.EndRetention, u64, lease_ids),
        st.builds(retention.RetentionEnded, u64, u32),
        st.builds(engine.Ok),
        st.builds(engine.EngineError, names, names, st.lists(names, max_size=3)),
    ],
}


def through_the_wire(codec: Codec, message: msgspec.Struct, request_id: int) -> tuple[msgspec.Struct, int]:
    [frame] = FrameDecoder().feed(codec.encode(message, request_id))
    return codec.decode(frame), frame.request_id


@pytest.mark.parametrize("name", CODECS)
@settings(max_examples=120)
@given(data=st.data(), request_id=u32)
def test_messages_round_trip(name: str, data: st.DataObject, request_id: int) -> None:
    message = data.draw(st.one_of(MESSAGES[name]))
    assert through_the_wire(CODECS[name], message, request_id) == (message, request_id)


@pytest.mark.parametrize("name", CODECS)
def test_every_message_type_has_a_round_trip_case(name: str) -> None:
    assert len(MESSAGES[name]) == len(CODECS[name]._types)


@pytest.mark.parametrize("name", CODECS)
@settings(max_examples=120)
@given(message_type=u8, body=st.binary(max_size=200))
def test_random_bodies_are_messages_or_a_remote_protocol_error(name: str, message_type: int, body: bytes) -> None:
    try:
        CODECS[name].decode(Frame(message_type, 1, 0, body))
    except RemoteProtocolError:
        pass


json_like = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats()
    | st.text(max_size=5)
    | st.binary(max_size=80),
    lambda inner: st.lists(inner, max_size=8) | st.dictionaries(st.text(max_size=3), inner, max_size=3),
    max_leaves=12,
)


@pytest.mark.parametrize("name", CODECS)
@settings(max_examples=150)
@given(data=st.data(), fields=st.lists(json_like, max_size=9))
def test_msgpack_of_the_wrong_shape_is_a_message_or_a_remote_protocol_error(
    name: str, data: st.DataObject, fields: list[object]
) -> None:
    codec = CODECS[name]
    message_type = data.draw(st.sampled_from(sorted(codec._structs)))
    try:
        codec.decode(Frame(message_type, 1, 0, msgspec.msgpack.encode(fields)))
    except RemoteProtocolError:
        pass


@pytest.mark.parametrize("name", CODECS)
@settings(max_examples=80)
@given(data=st.data())
def test_truncated_message_is_a_remote_protocol_error(name: str, data: st.DataObject) -> None:
    message = data.draw(st.one_of(MESSAGES[name]))
    [frame] = FrameDecoder().feed(CODECS[name].encode(message))
    if frame.body:
        cut = data.draw(st.integers(0, len(frame.body) - 1))
        with pytest.raises(RemoteProtocolError):
            CODECS[name].decode(msgspec.structs.replace(frame, body=frame.body[:cut]))


@pytest.mark.parametrize(
    ("message_type", "fields"),
    [
        (peer.PeerType.GET, [1, [bytes(7)], 1]),
        (peer.PeerType.GET, [1, [bytes(65)], 1]),
        (peer.PeerType.GET, [1, [bytes(8)] * (KEYS_MAX + 1), 1]),
        (peer.PeerType.GET, [1, [], 1 << 32]),
        (peer.PeerType.GET, [-1, [], 1]),
        (peer.PeerType.GET, [True, [], 1]),
        (peer.PeerType.GET, [1, ["12345678"], 1]),
        (peer.PeerType.GET, [1.0, [], 1]),
        (peer.PeerType.WELCOME, [1, None, []]),
    ],
)
def test_values_out_of_bounds_are_refused(message_type: int, fields: list[object]) -> None:
    with pytest.raises(RemoteProtocolError, match="malformed"):
        peer.CODEC.decode(Frame(message_type, 1, 0, msgspec.msgpack.encode(fields)))


def test_deep_nesting_is_a_remote_protocol_error() -> None:
    depth = 1_000_000  # beyond the recursion limit of every Python; shallower unknown fields are skipped
    for codec in CODECS.values():
        for message_type in codec._structs:
            with pytest.raises(RemoteProtocolError):
                codec.decode(Frame(message_type, 1, 0, b"\x91" * depth + b"\x90"))


def test_largest_valid_messages_fit_a_frame() -> None:
    keys = [bytes(64)] * KEYS_MAX
    largest = [
        peer.CODEC.encode(peer.Get((1 << 64) - 1, keys, 1)),
        engine.CODEC.encode(engine.Store(1, keys, 1, [0xFFFF_FFFF] * KEYS_MAX, 1)),
        peer.CODEC.encode(
            peer.Pinned(
                1,
                1,
                bytes(KEYS_MAX),
                [Extent(1 << 60, 1 << 27)] * KEYS_MAX,
                [1 << 60] * KEYS_MAX,
                bytes(16 * KEYS_MAX),
                "x" * 256,
            )
        ),
    ]
    assert all(len(frame) - HEADER_BYTES <= BODY_BYTES_MAX for frame in largest)


def test_a_got_record_is_laid_out_as_documented() -> None:
    record = peer.GOT_RECORD.pack(2, 0x01020304, 5, bytes(range(16)))
    assert record == b"\x02\0\0\0" + b"\4\3\2\1" + b"\5\0\0\0\0\0\0\0" + bytes(range(16))
