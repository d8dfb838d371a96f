"""Tests of the KV event publisher: replays, snapshots and slow consumers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest
import zmq

from p2pkv.agent.kv_events import publisher as module
from p2pkv.agent.kv_events.format import BlockStored, decode, encode
from p2pkv.agent.kv_events.publisher import BEHIND_MAX, Publisher, context
from p2pkv.errors import ConfigError

ANY = "tcp://127.0.0.1:0"
TOPIC = "kv@node@model"
EMPTY, SUBSCRIBED = encode(0.0, []), encode(1.0, [])
END = (b"", b"", b"\xff" * 8, b"")


Sockets = zmq.Context[zmq.Socket[bytes]]


@pytest.fixture
def sockets() -> Iterator[Sockets]:
    made = context()
    yield made
    made.destroy(linger=0)


@pytest.fixture
def publisher(sockets: Sockets) -> Iterator[Publisher]:
    with closing(Publisher(sockets, ANY, ANY)) as made:
        yield made


@pytest.fixture
def requester(sockets: Sockets, publisher: Publisher) -> Iterator[zmq.Socket[bytes]]:
    """A consumer's socket for requesting replays."""
    with sockets.socket(zmq.DEALER) as made:
        made.connect(publisher.replay_endpoint)
        yield made


def request_replay(publisher: Publisher, requester: zmq.Socket[bytes], *frames: bytes) -> list[tuple[bytes, ...]]:
    """Send a request to the replay socket and return the replayed messages."""
    requester.send_multipart(frames)
    assert publisher.replay.poll(10_000)
    publisher.serve()
    found = []
    while requester.poll(10_000) and (answer := tuple(requester.recv_multipart())) != END:
        found.append(answer)
    return found


def test_replay_starts_at_requested_number(publisher: Publisher, requester: zmq.Socket[bytes]) -> None:
    for i in range(5):
        publisher.publish(f"kv@a@{i}", b"%d" % i)
    everything = [(b"", b"kv@a@%d" % i, i.to_bytes(8, "big"), b"%d" % i) for i in range(5)]
    for first in (0, 3, 5, 1 << 63):
        assert request_replay(publisher, requester, b"", first.to_bytes(8, "big")) == everything[first:]


def test_malformed_replay_requests_are_ignored(publisher: Publisher, requester: zmq.Socket[bytes]) -> None:
    publisher.publish("", b"one")
    for garbage in ([b""], [b"", b""], [b"", b"1234567"], [b"", b"x" * 100_000], [b""] * 9, [b"12345678"]):
        requester.send_multipart(garbage)
        assert publisher.replay.poll(10_000)
        publisher.serve()
    publisher.serve()  # no request is pending
    assert request_replay(publisher, requester, b"", bytes(8)) == [(b"", b"", bytes(8), b"one")]


def test_replay_buffer_is_bounded(
    publisher: Publisher, requester: zmq.Socket[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "KEPT_BATCHES", 10)
    monkeypatch.setattr(module, "KEPT_BYTES", 1_000)
    for size, kept in ((1, 10), (300, 3)):
        for _ in range(20):
            publisher.publish("", bytes(size))
        numbers = [
            int.from_bytes(number, "big") for _, _, number, _ in request_replay(publisher, requester, b"", bytes(8))
        ]
        assert numbers == list(range(publisher.published - kept, publisher.published))


def test_late_consumer_gets_snapshot(sockets: Sockets, monkeypatch: pytest.MonkeyPatch) -> None:
    """The snapshot takes the most recent sequence numbers, so that the next live message follows without a gap."""
    monkeypatch.setattr(module, "KEPT_BATCHES", 5)
    everything = [("a", b"first"), ("b", b"second")]
    with (
        closing(Publisher(sockets, ANY, ANY, lambda: everything)) as publisher,
        sockets.socket(zmq.DEALER) as requester,
    ):
        requester.connect(publisher.replay_endpoint)
        for i in range(5):
            publisher.publish("", b"%d" % i)
        assert [each[3] for each in request_replay(publisher, requester, b"", bytes(8))] == [
            b"0",
            b"1",
            b"2",
            b"3",
            b"4",
        ]
        publisher.publish("", b"5")
        number = [i.to_bytes(8, "big") for i in range(7)]
        assert request_replay(publisher, requester, b"", number[0]) == [
            (b"", b"a", number[4], b"first"),
            (b"", b"b", number[5], b"second"),
        ]
        assert [each[3] for each in request_replay(publisher, requester, b"", number[1])] == [
            b"1",
            b"2",
            b"3",
            b"4",
            b"5",
        ]
        everything *= 4  # more messages than available sequence numbers
        assert [each[2] for each in request_replay(publisher, requester, b"", number[0])] == number[1:6]


class StrictConsumer:
    """Follows llm-d's rules: a replay starts at the requested number and has no gap; a lower live number is a restart.

    ``payloads`` are the non-empty batches that it has applied since its last reset.
    """

    def __init__(self, sockets: Sockets, publisher: Publisher) -> None:
        self.payloads: list[bytes] = []
        self._publisher = publisher
        self._next, self._last_live = 0, -1
        self._live, self._requester = sockets.socket(zmq.SUB), sockets.socket(zmq.DEALER)
        self._live.subscribe(b"kv@")
        self._live.connect(publisher.endpoint)
        self._requester.connect(publisher.replay_endpoint)

    def __enter__(self) -> StrictConsumer:
        while not self._live.poll(10):  # until the subscription has arrived
            self._publisher.publish(TOPIC, EMPTY)
        self._publisher.publish(TOPIC, SUBSCRIBED)
        while self._live.recv_multipart()[2] != SUBSCRIBED:
            pass
        return self

    def __exit__(self, *_: object) -> None:
        self._live.close(linger=0)
        self._requester.close(linger=0)

    def replay(self) -> None:
        for _, _, number, payload in request_replay(
            self._publisher, self._requester, b"", self._next.to_bytes(8, "big")
        ):
            assert int.from_bytes(number, "big") == self._next
            self._apply(payload)

    def read_until(self, wanted: bytes) -> None:
        payload = b""
        while payload != wanted:
            assert self._live.poll(10_000)
            _, frame, payload = self._live.recv_multipart()
            number = int.from_bytes(frame, "big")
            if number < self._last_live:
                self._next, self.payloads = 0, []
                self.replay()
            self._last_live = number
            if number > self._next:
                self.replay()
            if number == self._next:
                self._apply(payload)

    def _apply(self, payload: bytes) -> None:
        self._next += 1
        if decode(payload)[1]:
            self.payloads.append(payload)


def stored(block: int) -> bytes:
    event = BlockStored(block_hashes=[block], parent_block_hash=None, token_ids=[], block_size=16, medium="CPU")
    return encode(0.0, [event])


def test_llm_d_follows_a_publisher_whose_first_messages_are_gone(
    sockets: Sockets, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One consumer is up to date, having seen only replays, when a second one makes the sequence restart."""
    state = [(TOPIC, stored(1)), (TOPIC, stored(2))]
    with (
        closing(Publisher(sockets, ANY, ANY, lambda: state)) as publisher,
        StrictConsumer(sockets, publisher) as early,
        StrictConsumer(sockets, publisher) as late,
    ):
        publisher.publish(TOPIC, stored(0))
        early.replay()
        assert early.payloads == [stored(0)]
        monkeypatch.setattr(module, "KEPT_BATCHES", 2)
        publisher.publish(TOPIC, EMPTY)
        late.replay()
        assert late.payloads == [stored(1), stored(2)]
        publisher.publish(TOPIC, stored(3))
        for consumer in (early, late):
            consumer.read_until(stored(3))
            assert consumer.payloads == [stored(1), stored(2), stored(3)]


def test_an_oversized_snapshot_is_cut_off_and_restarts_the_sequence_only_once(
    sockets: Sockets, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Consumers answer a restart with a replay from 0, so a second restart would never end."""
    monkeypatch.setattr(module, "KEPT_BYTES", 1_000)
    state = [(TOPIC, bytes(300))] * 9
    with closing(Publisher(sockets, ANY, ANY, lambda: state)) as publisher, sockets.socket(zmq.DEALER) as requester:
        requester.connect(publisher.replay_endpoint)
        for _ in range(2):
            for _ in range(4):
                publisher.publish(TOPIC, bytes(300))
            first = request_replay(publisher, requester, b"", bytes(8))
            assert [int.from_bytes(each[2], "big") for each in first] == [0, 1, 2, 3]
            publisher.publish(TOPIC, bytes(900))
            assert request_replay(publisher, requester, b"", bytes(8)) == [
                *first,
                (b"", TOPIC.encode(), (4).to_bytes(8), bytes(900)),
            ]
        assert publisher.published == 10 and caplog.text.count("snapshot truncated") == 2


def test_slow_consumer_misses_messages_without_blocking_others(sockets: Sockets, publisher: Publisher) -> None:
    with sockets.socket(zmq.SUB) as slow, sockets.socket(zmq.SUB) as fast:
        _read_one_of_two(publisher, slow, fast)


def _read_one_of_two(publisher: Publisher, slow: zmq.Socket[bytes], fast: zmq.Socket[bytes]) -> None:
    slow.set_hwm(1)
    for each in (slow, fast):
        each.subscribe(b"")
        each.connect(publisher.endpoint)
        while not each.poll(10):  # until the subscription has arrived
            publisher.publish("", b"begin")
    while fast.poll(200):
        fast.recv_multipart()
    began = publisher.published
    for number in range(began, began + 4 * BEHIND_MAX):
        publisher.publish("", bytes(65_536))
        assert fast.poll(10_000) and fast.recv_multipart()[1] == number.to_bytes(8, "big")
    waiting = 0
    while slow.poll(1_000):
        waiting += int.from_bytes(slow.recv_multipart()[1], "big") >= began
    assert 0 < waiting < 2 * BEHIND_MAX  # with what the kernel had in its buffers


def test_address_in_use_error_names_the_setting(sockets: Sockets, publisher: Publisher) -> None:
    with pytest.raises(
        ConfigError, match=r"events.publish \(address=tcp://127.0.0.1:\d+, reason=Address already in use"
    ):
        Publisher(sockets, publisher.endpoint, "")
