"""Peer estimates that combine local measurements with the load that the peer reports."""

from __future__ import annotations

import pytest

from p2pkv.fetch.health import PeerHealth
from p2pkv.fetch.plan import Estimate, Source, plan
from p2pkv.types import Tier

MIB = 1 << 20
A, B = (Source(node, Tier.DRAM) for node in (1, 2))


class Scene:
    def __init__(self) -> None:
        self.load = {1: 0, 2: 0}
        self.setup = {1: 0.0, 2: 0.0}
        self.peers = PeerHealth(
            lambda source: Estimate(0.001, 1e9),
            heard_at=lambda node: 0.0,
            clock=lambda: 0.0,
            load_bytes=self.load.__getitem__,
            setup_s=self.setup.__getitem__,
        )


def test_reported_load_adds_delay_and_own_pulls_count_once() -> None:
    scene = Scene()
    scene.load[1] = 100 * MIB
    assert scene.peers.estimate(A).busy_s == pytest.approx(100 * MIB / 1e9)
    scene.peers.on_pull_started(A, 60 * MIB)
    assert scene.peers.estimate(A).busy_s == pytest.approx(100 * MIB / 1e9)
    scene.load[1] = 0  # the reported load does not include the local request yet
    assert scene.peers.estimate(A).busy_s == pytest.approx(60 * MIB / 1e9)


@pytest.mark.parametrize("salt", range(8))
def test_less_loaded_of_two_equal_holders_is_chosen(salt: int) -> None:
    scene = Scene()
    scene.load[1] = 100 * MIB
    found = plan([(range(4), [A, B])], scene.peers.estimate, block_bytes=MIB, deadline_s=9.0, salt=salt)
    assert {run.source for run in found.runs} == {B}
    scene.load[1], scene.setup[2] = 0, 0.05
    found = plan([(range(4), [A, B])], scene.peers.estimate, block_bytes=MIB, deadline_s=9.0, salt=salt)
    assert {run.source for run in found.runs} == {A}, "nor one that must be connected to first"
