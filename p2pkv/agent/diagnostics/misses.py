"""Decides whether the blocks that left the cell were needed again.

A full tier always drops blocks, mostly those of ended sessions. That is a loss only if engines then recompute them.
helm/p2pkv/files/alerts.yaml applies the same rule to the whole cell.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from p2pkv.monitor.miss_advice import NOTABLE_SHARE
from p2pkv.wire.causes import Cause, MissTotals

PROMPT_TOKENS: Final = "prompt tokens"
COMPUTED: Final = "computed: "
"""Name prefix of the counters of computed tokens. The cause is appended."""
UNAVOIDABLE: Final = frozenset({Cause.NEW, Cause.UNCACHEABLE, Cause.PREEMPTED})


def token_counts(totals: MissTotals) -> dict[str, int]:
    """Return the prompt tokens since startup, and the computed ones by cause."""
    computed = {COMPUTED + cause: tokens for cause, tokens in totals.computed.items()}
    return computed | {PROMPT_TOKENS: totals.prompt_tokens}


def evicted_share(last_hour: Counter[str]) -> float:
    """Return the share of the prompt tokens that engines recomputed because they had been evicted."""
    return last_hour[COMPUTED + Cause.EVICTED] / max(1, last_hour[PROMPT_TOKENS])


def evictions_cause_misses(last_hour: Counter[str]) -> bool:
    """Return whether engines recomputed a notable share of their prompts because of evictions."""
    return evicted_share(last_hour) > NOTABLE_SHARE


def evictions_are_harmless(last_hour: Counter[str]) -> bool:
    """Return whether engines looked up prompts, and hardly missed evicted ones. Some clients never look up."""
    return last_hour[PROMPT_TOKENS] > 0 and not evictions_cause_misses(last_hour)


def known_prompts_miss(last_hour: Counter[str]) -> bool:
    """Return whether a notable share of the prompt tokens was computed although the cell had seen it before."""
    avoidable_tokens = sum(last_hour[COMPUTED + cause] for cause in Cause if cause not in UNAVOIDABLE)
    return avoidable_tokens > NOTABLE_SHARE * last_hour[PROMPT_TOKENS]
