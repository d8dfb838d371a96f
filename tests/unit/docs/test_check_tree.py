"""The lint rule against asserting a maximum duration."""

import pytest

from scripts.check_tree import duration_limits


@pytest.mark.parametrize(
    ("source", "lines"),
    [
        ("assert time.monotonic() - began < 2", [1]),
        ("assert ok and 0.9 < loop.time() - began <= 20", [1]),
        ("assert 2 > time.perf_counter() - began", [1]),
        ("self.seconds = time.monotonic() - began\nassert self.seconds < 2", [2]),
        ("assert time.monotonic() - began >= 0.3", []),  # load cannot break a lower bound
        ("assert time.monotonic() < deadline", []),  # a polling loop's guard against hanging
        ("assert time.thread_time() - before < 0.1", []),  # CPU time
    ],
)
def test_only_upper_bounds_on_elapsed_time_are_rejected(source: str, lines: list[int]) -> None:
    assert duration_limits(source) == lines
