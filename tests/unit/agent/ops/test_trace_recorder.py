"""Tests that trace recordings return each request once, are bounded, and expire."""

from __future__ import annotations

import pytest

from p2pkv.agent.ops import trace_recorder as module
from p2pkv.agent.ops.trace_recorder import Recordings
from p2pkv.agent.ops.types import RecordRequest
from p2pkv.errors import InvalidArgument


class Clock:
    now = 100.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


def test_each_request_is_fetched_once_with_its_time(clock: Clock) -> None:
    recordings = Recordings(clock)
    recordings.on_lookup(7, [b"before"])
    first = recordings.fetch(RecordRequest())
    assert (first.requests, first.more) == ([], False)
    clock.now += 1.5
    recordings.on_lookup(7, [b"a", b"b"])
    fetched = recordings.fetch(RecordRequest(recording=first.recording))
    assert [(each.ms, each.namespace, each.keys) for each in fetched.requests] == [(1_500, f"{7:016x}", [b"a", b"b"])]
    assert not recordings.fetch(RecordRequest(recording=first.recording, stop=True)).requests
    with pytest.raises(InvalidArgument):
        recordings.fetch(RecordRequest(recording=first.recording))


def test_unfetched_requests_are_bounded_and_drops_counted(clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "WAITING_BLOCKS_MAX", 10)
    monkeypatch.setattr(module, "RESPONSE_BLOCKS", 6)
    recordings = Recordings(clock)
    name = recordings.fetch(RecordRequest()).recording
    for _ in range(5):
        recordings.on_lookup(7, [b"a", b"b", b"c"])
    fetched = [recordings.fetch(RecordRequest(recording=name, stop=True)) for _ in range(2)]
    assert [(len(each.requests), each.more, each.left_out) for each in fetched] == [(2, True, 2), (1, False, 2)]


def test_idle_recordings_expire(clock: Clock) -> None:
    recordings = Recordings(clock)
    for _ in range(module.RECORDINGS_MAX):
        recordings.fetch(RecordRequest())
    with pytest.raises(InvalidArgument, match="too many are active"):
        recordings.fetch(RecordRequest())
    clock.now += module.IDLE_TIMEOUT_S + 1
    recordings.tick()
    recordings.fetch(RecordRequest())
