"""The distributions from which sessions are drawn: those of the public agentic trace, or of the user's."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from p2pkv.bench.fleet.sizing import FULL_TOKENS
from p2pkv.bench.harness import trace
from p2pkv.bench.harness.report import percentile
from p2pkv.bench.harness.sessions import with_sessions
from p2pkv.errors import InvalidArgument

TRACED_TOKENS_PER_S: Final = 60.0
"""The assumed decode speed in a trace. A trace has only arrival times, so its gaps include the answers."""
PAUSE_MIN_S: Final = 1.0
SHARES: Final = (0.0, 0.1, 0.25, 0.5, 0.75, 0.9, 0.95, 0.98, 0.99)
"""The quantiles that describe a distribution. Larger values are capped, because one would dominate a whole point."""
STRATA: Final = 1_000


class Profile(NamedTuple):
    """Sessions at full size. Each field has ``STRATA`` equally likely values, in ascending order."""

    first_tokens: Sequence[float]
    added_tokens: Sequence[float]
    output_tokens: Sequence[float]
    pause_s: Sequence[float]
    turns: Sequence[float]


def _interpolate(*quantiles: float) -> list[float]:
    middles = (np.arange(STRATA) + 0.5) / STRATA
    return list(map(float, np.exp(np.interp(middles, SHARES, np.log(quantiles)))))


AGENTIC: Final = Profile(
    first_tokens=_interpolate(8_090, 13_400, 16_600, 31_000, 78_700, 109_000, 120_000, 132_000, 144_000),
    added_tokens=_interpolate(112, 112, 449, 449, 1_350, 3_150, 5_840, 8_990, 13_900),
    output_tokens=_interpolate(1, 104, 139, 218, 425, 866, 1_410, 2_530, 3_630),
    pause_s=_interpolate(1, 4.75, 6.81, 10.9, 21.9, 73, 147, 346, 630),
    turns=_interpolate(1, 1, 6.5, 21, 43, 73.6, 94, 110, 121),
)
"""What :func:`from_trace` finds in the coding-agent sessions of callanjfox/kv-cache-tester (Apache-2.0)."""


def from_trace(path: Path) -> Profile:
    """Return a trace's distributions. Its prompts are scaled so that nine in ten fit ``FULL_TOKENS``.

    Raises:
        InvalidArgument: the file cannot be read, or lacks sessions or output lengths.
    """
    requests = with_sessions(trace.read(path))
    longest_blocks = percentile([len(request.chain) for request in requests], 90)
    block_tokens = FULL_TOKENS / longest_blocks
    sessions: dict[int, list[trace.Request]] = {}
    for request in requests:
        sessions.setdefault(trace.session_of(request), []).append(request)
    pairs = [pair for turns in sessions.values() for pair in itertools.pairwise(turns)]
    if not pairs or all(request.output_tokens == 1 for request in requests):
        hint = "Omit --trace, or name other scenarios with --scenario."
        raise InvalidArgument("capacity needs a trace with sessions and output_length", path=path, hint=hint)
    firsts = [len(turns[0].chain) * block_tokens for turns in sessions.values()]
    added = [(len(after.chain) - len(before.chain)) * block_tokens for before, after in pairs]
    pauses = [after.at_s - before.at_s - before.output_tokens / TRACED_TOKENS_PER_S for before, after in pairs]
    return Profile(
        first_tokens=_summarize([tokens for tokens in firsts if tokens <= FULL_TOKENS] or [FULL_TOKENS], 1),
        added_tokens=_summarize(added, block_tokens / 4),  # a turn that fills no block still adds tokens
        output_tokens=_summarize([request.output_tokens for request in requests], 1),
        pause_s=_summarize(pauses, PAUSE_MIN_S),
        turns=_summarize([len(turns) for turns in sessions.values()], 1),
    )


def _summarize(values: Sequence[float], least: float) -> list[float]:
    return _interpolate(*np.maximum(least, np.quantile(values, SHARES)))
