"""The stall timeouts under virtual time: a pause of the agent does not count against a source."""

from __future__ import annotations

import math
from unittest import mock

import pytest

from p2pkv.fetch.health import PeerHealth
from p2pkv.fetch.plan import Source
from p2pkv.fetch.pull import Pull
from p2pkv.fetch.stalls import Stalls
from p2pkv.types import Tier
from tests.unit.fetch.fakes import KEYS, LENGTH, Bench, Slots, expected

SOURCE = Source(1, Tier.DRAM)
STALL_S = 0.5
LOST_S = 3.0


class Scene:
    """One fetch, with a pull that starts at time 0 and receives nothing."""

    def __init__(self) -> None:
        self.now = 0.0
        self.peers = PeerHealth(expected, heard_at=lambda node: -math.inf, clock=lambda: self.now)
        fetcher = Bench().fetcher
        fetcher.peers = self.peers
        fetcher.stall_s = STALL_S
        fetcher.lost_s = LOST_S
        batch = mock.Mock(source=SOURCE, asked_at=0.0)
        self.pull = Pull(batch, KEYS, Slots(), LENGTH, False, self.now)
        self.pulls = {batch: self.pull}
        self.schedule = mock.Mock()
        self.stalls = Stalls(fetcher, self.schedule, self.pulls)
        self.wake_at = self.stalls.check(self.now)

    def check_at(self, now: float) -> None:
        """Run the next check at ``now``, however late that is."""
        self.now = now
        self.wake_at = self.stalls.check(now)

    def run_for(self, seconds: float) -> None:
        """Run every check on time."""
        end = self.now + seconds
        while self.wake_at <= end:
            self.check_at(self.wake_at)
        self.now = end


def test_silent_source_times_out_on_time() -> None:
    scene = Scene()
    scene.run_for(STALL_S)
    assert not scene.peers.usable(SOURCE.node)
    assert not scene.pull.lost
    scene.run_for(LOST_S - STALL_S)
    assert scene.pull.lost


@pytest.mark.parametrize("pause_s", [STALL_S, 2 * LOST_S])
def test_own_pause_only_postpones_the_timeouts(pause_s: float) -> None:
    scene = Scene()
    scene.check_at(pause_s)
    assert scene.peers.usable(SOURCE.node)
    assert not scene.pull.lost
    scene.run_for(STALL_S)
    assert scene.pull.silent
    scene.run_for(LOST_S - STALL_S)
    assert scene.pull.lost


@pytest.mark.parametrize("is_checked_first", [False, True])
def test_own_pause_does_not_count_against_a_node_that_serves_other_pulls(is_checked_first: bool) -> None:
    scene = Scene()
    for _ in range(3):
        scene.run_for(STALL_S / 2)
        scene.peers.on_bytes_received(SOURCE, LENGTH)
    if is_checked_first:
        scene.check_at(scene.now)
    scene.check_at(scene.now + 2 * STALL_S)
    scene.run_for(STALL_S / 2)
    assert not scene.pull.silent


def test_own_pause_does_not_exclude_a_node_that_awaits_a_probe() -> None:
    scene = Scene()
    scene.pulls.clear()
    scene.stalls.pause(SOURCE.node, scene.now)
    scene.check_at(2 * LOST_S)
    scene.schedule.exclude.assert_not_called()
    scene.run_for(LOST_S)
    scene.schedule.exclude.assert_called_once_with(SOURCE.node)


def test_repeated_pauses_do_not_hide_a_silent_source() -> None:
    scene = Scene()
    for _ in range(4):
        scene.check_at(scene.now + LOST_S)
    assert scene.pull.silent
