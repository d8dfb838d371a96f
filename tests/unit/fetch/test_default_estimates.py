"""Default estimates for peers that have not been measured."""

from __future__ import annotations

from p2pkv.fetch.estimates import OVERSUBSCRIBED, SAME_HOST_BYTES_PER_S, NodeLocation, default_peer_estimate

OURS = NodeLocation("here", "r1", 1.25e9)


def test_same_host_ignores_link_speeds() -> None:
    assert default_peer_estimate(OURS, NodeLocation("here", "r2", 1e6), rtt_s=0.1).bytes_per_s == SAME_HOST_BYTES_PER_S


def test_slower_link_counts_and_unknown_link_equals_the_local_one() -> None:
    assert default_peer_estimate(OURS, NodeLocation("a", "r1", 1.25e8), rtt_s=0.0).bytes_per_s == 1.25e8
    assert default_peer_estimate(OURS, NodeLocation("a", "r1", 1.25e10), rtt_s=0.0).bytes_per_s == 1.25e9
    assert default_peer_estimate(OURS, NodeLocation("a", "r1", 0.0), rtt_s=0.0).bytes_per_s == 1.25e9
    assert default_peer_estimate(OURS, None, rtt_s=0.0).bytes_per_s == 1.25e9


def test_other_rack_is_slower_and_unknown_rack_is_neutral() -> None:
    near, far = (default_peer_estimate(OURS, NodeLocation("a", rack, 0.0), rtt_s=0.0) for rack in ("r1", "r2"))
    assert near.bytes_per_s == OVERSUBSCRIBED * far.bytes_per_s and near.first_byte_s < far.first_byte_s
    untold = default_peer_estimate(OURS, NodeLocation("a", "", 0.0), rtt_s=0.0)
    assert untold == default_peer_estimate(OURS._replace(rack=""), NodeLocation("a", "r2", 0.0), rtt_s=0.0)
    assert untold.bytes_per_s == near.bytes_per_s


def test_measured_round_trip_sets_the_latency() -> None:
    assert default_peer_estimate(OURS, NodeLocation("a", "r1", 0.0), rtt_s=0.02).first_byte_s == 0.04
