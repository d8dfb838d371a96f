"""The ratio of the bytes that a session stores to those that it needs, as the tables show it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

SESSION_TOKENS: Final = 100_000
RATIO_MAX: Final = 1.05
"""Above this, a table names the causes."""
NAMED_SHARE_MIN: Final = 0.01
COPIES: Final = "copies of ranks"


def ratio(excess: Mapping[str, float]) -> float:
    """Return the ratio, given what each cause adds as a share of the needed bytes."""
    return 1 + sum(excess.values())


def describe(excess: Mapping[str, float]) -> str:
    """Return a table's cell."""
    if ratio(excess) <= RATIO_MAX:
        return f"{ratio(excess):.2f}"
    largest_first = sorted(excess.items(), key=lambda cause: -cause[1])
    causes = [f"{name} {share:.2f}" for name, share in largest_first if share >= NAMED_SHARE_MIN]
    return f"**{ratio(excess):.2f}:** {', '.join(causes)}"
