"""Tests for the targets of ``p2pkv bench faults``, using synthetic samples."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from p2pkv.errors import P2PKVError
from p2pkv_benchmarks import faults
from p2pkv_benchmarks.faults import CASES, FAULT_AFTER_BYTES, PART_BYTES, SLOW_BYTES, GetSample

NET_DEV = """Inter-|   Receive                                                |  Transmit
 face |bytes    packets errs drop fifo frame compressed multicast|bytes    packets errs drop fifo colls carrier compressed
    lo:     100       2    0    0    0     0          0         0      200       2    0    0    0     0       0          0
  eth0: 4000000    3000    0    0    0     0          0         0 90000000    6000    0    0    0     0       0          0
"""  # noqa: E501
FAULTS = ("slow", "stopped", "killed")


def broken(**changes: Sequence[GetSample]) -> set[str]:
    """Return the targets missed by an otherwise healthy run with the given samples for its faults."""
    rows = []
    for case in CASES:
        seconds = {1: 4.0, 3: 1.3, 4: 1.3 if case.fault else 1.0}[case.holders]
        given = SLOW_BYTES if case.fault == "slow" else FAULT_AFTER_BYTES
        rows.append(faults.make_row(case, changes.get(case.fault) or [GetSample(seconds, 0, PART_BYTES, given)] * 3))
    return {target.id for target in faults.check_targets(rows) if not target.ok}


def test_targets_are_met_if_the_faulty_holder_was_used_at_no_cost() -> None:
    assert broken() == set()


@pytest.mark.parametrize("fault", FAULTS)
def test_unused_faulty_holder_fails_a_target(fault: str) -> None:
    asked, not_asked = GetSample(1.3, 0, PART_BYTES, FAULT_AFTER_BYTES), GetSample(1.3, 0, 0, 0)
    assert broken(**{fault: [asked, not_asked, asked]}) == {
        f"faults.{fault}.was_a_source",
        f"faults.{fault}.had_given",
    }


def test_get_finished_before_the_fault_fails_a_target() -> None:
    assert broken(killed=[GetSample(1.3, 0, PART_BYTES, 0)] * 3) == {"faults.killed.had_given"}


def test_incomplete_gets_fail_a_target() -> None:
    assert broken(stopped=[GetSample(9.0, 1, PART_BYTES, FAULT_AFTER_BYTES)] * 3) == {"faults.missing"}


@pytest.mark.parametrize(("bytes_sent", "ok"), [(1_020, True), (2_000, False)])
def test_concurrent_gets_must_fetch_a_prefix_once(bytes_sent: int, ok: bool) -> None:
    burst = faults.BurstRow(case="burst", gets=16, prefix_bytes=1_000, bytes_sent=bytes_sent, seconds=1.0)
    assert faults.check_burst(burst).ok is ok


def test_sent_bytes_parses_proc_net_dev() -> None:
    assert faults.sent_bytes(NET_DEV, "eth0") == 90_000_000
    with pytest.raises(P2PKVError, match="network device not found"):
        faults.sent_bytes(NET_DEV, "eth1")
