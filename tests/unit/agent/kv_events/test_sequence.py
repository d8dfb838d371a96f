"""Tests that a subscriber always holds a gap-free range of its publisher's messages."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from p2pkv.agent.kv_events.sequence import MessageSequencer

KEPT = 12


class Publisher:
    """A fake publisher. Its payloads include its run number, so that messages of different runs are distinguishable."""

    def __init__(self, run: int) -> None:
        self.sent = [b"%d:0" % run]
        self.run = run

    def publish(self) -> tuple[int, bytes]:
        self.sent.append(b"%d:%d" % (self.run, len(self.sent)))
        return len(self.sent) - 1, self.sent[-1]


class Consumer:
    def __init__(self, *, replays: bool) -> None:
        self.known: list[bytes] = []
        self.requested: list[int] = []
        self.stream = MessageSequencer(self.known.append, self.known.clear, self.requested.append if replays else None)

    def check(self, publisher: Publisher) -> None:
        end = publisher.sent.index(self.known[-1]) + 1 if self.known else 0
        assert self.known == publisher.sent[end - len(self.known) : end]


steps = st.lists(
    st.sampled_from(["say", "say", "lose", "restart", "cut", "answer", "half an answer", "silence"]), max_size=60
)


@given(steps, st.booleans())
def test_applied_messages_have_no_gaps(what: list[str], replays: bool) -> None:
    publisher, consumer = Publisher(0), Consumer(replays=replays)
    consumer.stream.on_connected()
    for step in [*what, "say", "answer", "say", "answer", "answer"]:
        if step == "say":
            consumer.stream.live(*publisher.publish())
        elif step == "lose":
            publisher.publish()
        elif step == "restart":
            publisher = Publisher(publisher.run + 1)
            consumer.stream.on_disconnected()
            consumer.requested.clear()
            consumer.stream.on_connected()
        elif step == "cut":  # disconnect, then reconnect to the same publisher
            consumer.stream.on_disconnected()
            consumer.requested.clear()
            consumer.stream.on_connected()
        elif consumer.requested:
            first = consumer.requested.pop()
            assert not consumer.requested
            if step != "silence":
                for number in range(max(first, len(publisher.sent) - KEPT), len(publisher.sent)):
                    if step == "answer" or number % 2:
                        consumer.stream.replayed(number, publisher.sent[number])
            consumer.stream.replay_ended()
        consumer.check(publisher)
    assert consumer.known[-1] == publisher.sent[-1]
    if replays and not {"half an answer", "silence"}.intersection(what):
        assert len(consumer.known) >= min(KEPT, len(publisher.sent))


def test_lower_sequence_number_means_restart() -> None:
    consumer = Consumer(replays=True)
    consumer.stream.on_connected()
    consumer.stream.replay_ended()
    for number in (7, 8, 9):
        consumer.stream.live(number, b"old")
    consumer.stream.live(2, b"new 2")
    assert (consumer.known, consumer.requested) == ([], [0, 0])
    consumer.stream.replayed(0, b"new 0")
    consumer.stream.replayed(1, b"new 1")
    consumer.stream.replay_ended()
    assert consumer.known == [b"new 0", b"new 1", b"new 2"]


def test_gap_during_replay_triggers_another_replay() -> None:
    consumer = Consumer(replays=True)
    consumer.stream.on_connected()
    consumer.stream.live(3, b"3")
    consumer.stream.replayed(0, b"0")
    consumer.stream.replayed(1, b"1")
    consumer.stream.replay_ended()
    assert (consumer.known, consumer.requested) == ([b"0", b"1"], [0, 2])
    consumer.stream.replayed(2, b"2")
    consumer.stream.replayed(3, b"3")
    consumer.stream.replay_ended()
    assert consumer.known == [b"0", b"1", b"2", b"3"]
