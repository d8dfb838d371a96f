"""Tests of datagram encryption, authentication and replay protection."""

from __future__ import annotations

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pkv.gossip._gossip import ReplayWindow
from p2pkv.gossip.auth import sealed
from p2pkv.gossip.auth.keyring import Key, Keyring
from p2pkv.gossip.auth.sealed import (
    FRAME_BYTES_MAX,
    HEADER,
    NEW_SENDERS_PER_S,
    SENDERS_MAX,
    TAG_BYTES,
    Incarnation,
    OpenedFrame,
    Opener,
    RejectReason,
    Sealer,
)

A, B = (Key(bytes([n]) * 32) for n in (1, 2))
ONE, BOTH, ROTATED, OTHER = Keyring([A]), Keyring([A, B]), Keyring([B, A]), Keyring([B])
ME = Incarnation(7, 3, 99)
PAYLOAD_BYTES_MAX = FRAME_BYTES_MAX - HEADER.size - TAG_BYTES
WINDOW = ReplayWindow.FRAMES


def pair() -> tuple[Sealer, Opener]:
    return Sealer(ONE, "cell", ME), Opener(ONE, "cell", 0.0)


@given(st.lists(st.binary(max_size=PAYLOAD_BYTES_MAX), min_size=1, max_size=20))
def test_sealed_frames_round_trip(payloads: list[bytes]) -> None:
    sealer, opener = pair()
    frames = [sealer.seal(payload) for payload in payloads]
    assert [opener.open(frame, 0.0) for frame in frames] == [OpenedFrame(ME, payload) for payload in payloads]
    assert max(map(len, frames)) <= FRAME_BYTES_MAX


@settings(max_examples=200)
@given(st.binary(max_size=60), st.data())
def test_any_flipped_bit_is_rejected(payload: bytes, data: st.DataObject) -> None:
    sealer, opener = pair()
    frame = bytearray(sealer.seal(payload))
    bit = data.draw(st.integers(0, 8 * len(frame) - 1))
    frame[bit // 8] ^= 1 << bit % 8
    assert isinstance(opener.open(bytes(frame), 0.0), RejectReason)
    frame[bit // 8] ^= 1 << bit % 8
    assert opener.open(bytes(frame), 0.0) == OpenedFrame(ME, payload), "a rejected frame does not consume its counter"


@settings(max_examples=300)
@given(st.binary(max_size=1_500))
def test_random_bytes_are_rejected(data: bytes) -> None:
    _, opener = pair()
    assert isinstance(opener.open(data, 0.0), RejectReason)


def test_truncated_or_extended_frame_is_rejected() -> None:
    sealer, opener = pair()
    frame = sealer.seal(b"payload")
    for length in range(len(frame)):
        assert isinstance(opener.open(frame[:length], 0.0), RejectReason)
    assert isinstance(opener.open(frame + b"x", 0.0), RejectReason)
    assert isinstance(opener.open(frame, 0.0), OpenedFrame)


def test_replayed_frame_is_rejected() -> None:
    sealer, opener = pair()
    frames = [sealer.seal(bytes([i])) for i in range(5)]
    assert all(isinstance(opener.open(frame, 0.0), OpenedFrame) for frame in frames)
    assert [opener.open(frame, 0.0) for frame in frames] == [RejectReason.REPLAYED] * 5


@given(st.permutations(range(40)), st.integers(0, 3))
def test_reordered_frames_are_accepted(order: list[int], lost: int) -> None:
    sealer, opener = pair()
    frames = [sealer.seal(bytes([i])) for i in range(40)]
    arrived = order[lost:]
    assert [opener.open(frames[i], 0.0) for i in arrived] == [OpenedFrame(ME, bytes([i])) for i in arrived]
    assert {opener.open(frames[i], 0.0) for i in arrived} == {RejectReason.REPLAYED}


def test_frame_behind_window_counts_as_replay() -> None:
    sealer, opener = pair()
    frames = [sealer.seal(b"") for _ in range(3 * WINDOW)]
    assert isinstance(opener.open(frames[WINDOW + 5], 0.0), OpenedFrame)
    assert isinstance(opener.open(frames[6], 0.0), OpenedFrame), "the last one within the window"
    assert opener.open(frames[5], 0.0) is RejectReason.REPLAYED
    assert isinstance(opener.open(frames[-1], 0.0), OpenedFrame), "a jump past the window"
    assert opener.open(frames[WINDOW + 5], 0.0) is RejectReason.REPLAYED
    assert isinstance(opener.open(frames[-2], 0.0), OpenedFrame)


@given(st.lists(st.integers(0, 3 * WINDOW), max_size=200))
def test_replay_window_matches_reference_set(counters: list[int]) -> None:
    window = ReplayWindow()
    used: set[int] = set()
    for counter in counters:
        behind = max(used, default=-1) - counter
        assert window.fresh(counter) == (counter not in used and behind < WINDOW)
        if window.fresh(counter):
            window.use(counter)
            used.add(counter)
    assert not window.fresh((1 << 64) - 1), "the next counter would wrap around"


def test_counters_are_never_used_twice() -> None:
    ring_of = [ONE, BOTH, ROTATED, OTHER]
    sealer, _ = pair()
    seen = set()
    for i in range(400):
        sealer.keyring = ring_of[i // 100]  # a rotation does not reset the counter
        seen.add(HEADER.unpack(sealer.seal(b"same")[: HEADER.size])[-1])
    assert len(seen) == 400


def test_two_processes_of_one_identity_do_not_share_a_key() -> None:
    """A shared key would reuse each nonce, which exposes the payloads under AES-GCM."""
    ours, theirs = (Sealer(ONE, "cell", ME._replace(instance=n)) for n in (1, 2))
    assert ours.seal(bytes(64))[HEADER.size :] != theirs.seal(bytes(64))[HEADER.size :]


def test_wrong_key_and_wrong_cell_are_distinguished() -> None:
    sealer, _ = pair()
    frame = sealer.seal(b"secret")
    assert Opener(OTHER, "cell", 0.0).open(frame, 0.0) is RejectReason.UNKNOWN_KEY
    assert Opener(ONE, "other", 0.0).open(frame, 0.0) is RejectReason.FORGED
    assert b"secret" not in frame


def test_modified_header_is_rejected() -> None:
    sealer, opener = pair()
    frame = sealer.seal(b"")
    for at, field in ((6, 8), (14, 4), (18, 8), (26, 8)):
        forged = frame[:at] + bytes(b ^ 1 for b in frame[at : at + field]) + frame[at + field :]
        assert opener.open(forged, 0.0) is RejectReason.FORGED


def test_each_incarnation_has_its_own_window() -> None:
    """The gossip core needs frames of older incarnations too, so that it can reply STALE."""
    opener = Opener(ONE, "cell", 0.0)
    incarnations = [Incarnation(7, 3, 1), Incarnation(7, 4, 2), Incarnation(7, 4, 3)]
    sealers = [Sealer(ONE, "cell", incarnation) for incarnation in incarnations]
    for _ in range(3):
        frames = [sealer.seal(b"") for sealer in sealers]
        assert [opener.open(frame, 0.0).incarnation for frame in frames] == incarnations  # type: ignore[union-attr]
        assert {opener.open(frame, 0.0) for frame in frames} == {RejectReason.REPLAYED}


def test_forged_later_epoch_is_rejected() -> None:
    opener = Opener(ONE, "cell", 0.0)
    ours = Sealer(ONE, "cell", ME)
    assert isinstance(opener.open(ours.seal(b""), 0.0), OpenedFrame)
    forged = bytearray(ours.seal(b""))
    forged[14:18] = (100).to_bytes(4, "little")  # an epoch that would make the node's own frames stale
    assert opener.open(bytes(forged), 0.0) is RejectReason.FORGED
    assert isinstance(opener.open(ours.seal(b""), 0.0), OpenedFrame)


def test_key_rotation_loses_no_frames() -> None:
    """Every frame is accepted while the members go through the three rotation steps at different times."""
    steps = [ONE, BOTH, ROTATED, OTHER]
    incarnations = [Incarnation(n, 1, n) for n in range(4)]
    sealers = [Sealer(ONE, "cell", incarnation) for incarnation in incarnations]
    openers = [Opener(ONE, "cell", 0.0) for _ in incarnations]
    rng = random.Random(1)

    def talk() -> None:
        for sealer in sealers:
            frame = sealer.seal(b"now")
            assert all(isinstance(opener.open(frame, 0.0), OpenedFrame) for opener in openers)

    for step in steps:
        for n in rng.sample(range(4), 4):
            sealers[n].keyring = step
            openers[n].keyring = step
            talk()
    old = Sealer(ONE, "cell", incarnations[0])
    assert openers[1].open(old.seal(b""), 0.0) is RejectReason.UNKNOWN_KEY, "even though its cipher is cached"


def test_unknown_senders_are_rate_limited() -> None:
    opener = Opener(ONE, "cell", 0.0)
    most = int(NEW_SENDERS_PER_S)
    known = Sealer(ONE, "cell", ME)
    assert isinstance(opener.open(known.seal(b""), 0.0), OpenedFrame)
    forged = [HEADER.pack(1, 0, A.id, node + 100, 1, 1, 0) + bytes(16) for node in range(most + 10)]
    found = [opener.open(frame, 0.0) for frame in forged]
    assert found == [RejectReason.FORGED] * (most - 1) + [RejectReason.FLOODED] * 11
    assert isinstance(opener.open(known.seal(b""), 0.0), OpenedFrame), "known senders are not rate-limited"
    assert opener.open(forged[-1], 0.5) is RejectReason.FORGED
    assert len(opener._senders) == 1, "no state is kept for unauthenticated senders"


def test_least_recently_seen_sender_is_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sealed, "SENDERS_MAX", 3)
    opener = Opener(ONE, "cell", 0.0)
    sealers = [Sealer(ONE, "cell", Incarnation(n, 1, 1)) for n in range(4)]
    firsts = [sealer.seal(b"") for sealer in sealers]
    for now, frame in enumerate((firsts[0], firsts[1], firsts[2], sealers[0].seal(b""), firsts[3])):
        assert isinstance(opener.open(frame, float(now)), OpenedFrame)
    assert {sender.incarnation.node for sender in opener._senders.values()} == {0, 2, 3}
    assert opener.open(firsts[0], 9.0) is RejectReason.REPLAYED
    assert SENDERS_MAX >= 1_024


def test_new_incarnation_gets_new_key_and_counters() -> None:
    sealer, opener = pair()
    first = sealer.seal(b"same")
    sealer.begin(ME._replace(epoch=ME.epoch + 1, instance=99))
    second = sealer.seal(b"same")
    assert HEADER.unpack(second[: HEADER.size])[-1] == HEADER.unpack(first[: HEADER.size])[-1]
    assert first[HEADER.size :] != second[HEADER.size :]
    assert isinstance(opener.open(second, 0.0), OpenedFrame)
