"""The moving estimate of the connection setup time."""

from __future__ import annotations

import pytest

from p2pkv.transport.connect_time import SetupTime


def test_estimate_follows_the_samples() -> None:
    setup = SetupTime(0.05)
    setup.learn(0.01)
    assert 0.01 < setup.expected_s < 0.05
    for _ in range(30):
        setup.learn(0.2)
    assert setup.expected_s == pytest.approx(0.2, rel=0.01)


def test_long_process_stall_is_soon_forgotten() -> None:
    setup = SetupTime(0.05)
    setup.learn(3_600.0)
    assert setup.expected_s < 0.2
    for _ in range(5):
        setup.learn(0.05)
    assert setup.expected_s < 0.1
