"""Tests of when unresponsive seeds are probed, and of how the result is reported."""

from __future__ import annotations

import logging
from collections.abc import Awaitable
from typing import cast

import pytest

from p2pkv.gossip.joining import (
    PROBE_AFTER_S,
    PROBE_INTERVAL_S,
    PROBES_PER_ROUND,
    JoinFailure,
    SeedMonitor,
    unreachable,
)
from p2pkv.gossip.tasks import Tasks


class Harness:
    """Drives the seed monitor under virtual time, with probes that return a fixed result immediately."""

    def __init__(self, why: JoinFailure | None) -> None:
        self.now, self.why, self.probed = 0.0, why, list[str]()
        self.joining = SeedMonitor(self._ask, cast(Tasks, self))

    async def _ask(self, address: str) -> JoinFailure | None:
        self.probed.append(address)
        return self.why

    def start(self, work: Awaitable[None], name: str) -> None:
        with pytest.raises(StopIteration):
            work.__await__().__next__()

    def wait(self, seconds: float, seeds: list[str], *, alone: bool = True) -> None:
        end = self.now + seconds
        while self.now < end:
            self.now += 1.0
            self.joining.tick(self.now, seeds, alone=alone)


def test_unresponsive_seed_is_probed_and_reported_until_it_joins(caplog: pytest.LogCaptureFixture) -> None:
    harness = Harness(JoinFailure.DATAGRAMS)
    harness.wait(PROBE_AFTER_S, ["10.0.0.1:7841"])
    assert harness.probed == []
    harness.wait(1.0, ["10.0.0.1:7841"])
    (seed,) = harness.joining
    assert (seed.address, seed.why) == ("10.0.0.1:7841", JoinFailure.DATAGRAMS)
    assert seed.hint == "Allow UDP port 7841 in both directions."
    assert "10.0.0.1:7841" in caplog.text and seed.hint in caplog.text
    harness.wait(3 * PROBE_INTERVAL_S, ["10.0.0.1:7841"])
    assert len(caplog.records) == 4
    harness.wait(1.0, [])
    assert list(harness.joining) == []


def test_probes_rotate_through_many_seeds() -> None:
    seeds = [f"10.0.{i >> 8}.{i & 255}:7841" for i in range(1_000)]
    harness = Harness(JoinFailure.KEY)
    harness.wait(PROBE_AFTER_S + 2 * PROBE_INTERVAL_S, seeds)
    assert harness.probed == seeds[: 2 * PROBES_PER_ROUND]


def test_down_seed_is_a_warning_only_without_peers(caplog: pytest.LogCaptureFixture) -> None:
    for alone, level in ((True, logging.WARNING), (False, logging.INFO)):
        with caplog.at_level(logging.INFO):
            Harness(JoinFailure.REFUSED).wait(10.0, ["10.0.0.1:7841"], alone=alone)
        assert caplog.records[-1].levelno == level


@pytest.mark.parametrize(
    ("bound", "seed", "why"),
    [
        ("127.0.0.1", "10.0.0.1:7841", JoinFailure.LOOPBACK),
        ("::1", "[fd00::1]:7841", JoinFailure.LOOPBACK),
        ("127.0.0.1", "127.0.0.1:7841", None),
        ("0.0.0.0", "[fd00::1]:7841", JoinFailure.FAMILY),
        ("fd00::2", "10.0.0.1:7841", JoinFailure.FAMILY),
        ("::", "10.0.0.1:7841", None),
        ("::", "[fd00::1]:7841", None),
        ("10.0.0.2", "10.0.0.1:7841", None),
    ],
)
def test_listen_address_that_cannot_reach_seed_is_detected(bound: str, seed: str, why: JoinFailure | None) -> None:
    assert unreachable(bound, seed) is why


def test_seed_known_at_another_address_is_not_reported(caplog: pytest.LogCaptureFixture) -> None:
    harness = Harness(None)
    harness.wait(10.0, ["10.0.0.1:7841"])
    assert harness.probed and list(harness.joining) == [] and not caplog.records
