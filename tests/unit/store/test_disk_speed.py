"""Which disks count as slow or hung, given samples of their activity."""

from __future__ import annotations

import pytest

from p2pkv.store.disk_speed import HUNG_SAMPLES, Activity, DiskSpeed

Load = tuple[int, float]
"""The blocks and the busy seconds of one disk between two samples."""
NORMAL = (100, 0.1)
SLOW = (100, 1.0)


def verdicts(own: list[Load], other: Load, *, writing: bool = False) -> list[bool]:
    speed = DiskSpeed(0, 4, writing=writing)
    sample = [Activity()] * 4
    found = []
    for load in own:
        sample = [
            Activity(total.blocks + blocks, total.moved_bytes + (blocks << 20), total.busy_s + busy_s)
            for total, (blocks, busy_s) in zip(sample, [load, other, other, other], strict=True)
        ]
        speed.observe(sample, [1, 2, 3])
        found.append(bool(speed.problem))
    return found


def test_a_disk_is_slow_after_three_measurements_until_it_recovers() -> None:
    assert verdicts([SLOW, SLOW, SLOW, (0, 0.0), NORMAL], NORMAL) == [False, False, True, True, False]


def test_a_disk_that_takes_few_writes_beside_saturated_ones_is_slow() -> None:
    assert verdicts([(10, 1.0)] * 3, SLOW, writing=True)[-1]


@pytest.mark.parametrize(
    ("own", "other"),
    [
        pytest.param([SLOW] * 20, SLOW, id="equally busy"),
        pytest.param([SLOW] * 20, (0, 0.0), id="the others are idle"),
        pytest.param([(100, 0.3)] * 20, NORMAL, id="an older model"),
        pytest.param([(100, 30.0), NORMAL] * 10, NORMAL, id="single stalls"),
        pytest.param([(20, 0.05)] * 20, (20, 0.002), id="waits for a CPU"),
        pytest.param([(10, 0.8)] * 20, SLOW, id="a new disk with a short queue"),
    ],
)
def test_a_healthy_disk_is_not_slow(own: list[Load], other: Load) -> None:
    assert not any(verdicts(own, other))


def test_a_disk_hangs_only_if_it_stays_silent() -> None:
    speed = DiskSpeed(0, 1, writing=False)
    for _ in range(HUNG_SAMPLES):
        assert not speed.problem, "one sample may follow a pause of the whole process"
        speed.observe([Activity(silent_s=60.0)], [])
    assert speed.problem == "its reads hang"
    speed.observe([Activity(1, 1, 60.0)], [])
    assert not speed.problem
