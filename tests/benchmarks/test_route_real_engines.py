"""Tests for the parts of ``p2pkv bench route --engines`` that need no engine."""

from __future__ import annotations

import pytest

from p2pkv_benchmarks.route.real_engines import ComparisonRow, check_order, small_trace


def row(policy: str, real_s: float, simulated_s: float) -> ComparisonRow:
    return ComparisonRow(
        policy=policy,
        requests=1,
        real_mean_s=real_s,
        real_p90_s=None,
        simulated_mean_s=simulated_s,
        simulated_p90_s=None,
    )


@pytest.mark.parametrize(
    ("times", "wrong"),
    [
        ([(3.0, 9.0), (2.0, 6.0), (1.0, 3.0)], 0),
        ([(1.0, 9.0), (2.0, 6.0), (3.0, 3.0)], 3),
        ([(1.0, 9.0), (1.05, 6.0), (0.98, 3.0)], 0),  # tied on the real engines
    ],
)
def test_misordered_policy_pairs_are_counted(times: list[tuple[float, float]], wrong: int) -> None:
    found = check_order([row(str(i), *each) for i, each in enumerate(times)])
    assert (found.value, found.ok) == (wrong, not wrong)


def test_small_trace_conversations_grow() -> None:
    trace = small_trace()
    longer = [one for i, one in enumerate(trace) if any(one.chain[: len(b.chain)] == b.chain for b in trace[:i])]
    assert len(longer) > len(trace) / 2
    assert [request.at_s for request in trace] == sorted(request.at_s for request in trace)
