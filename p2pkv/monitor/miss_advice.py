"""Tells operators what each cause of computed tokens and the capacity curve mean, and what to do about them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from p2pkv.wire.causes import Cause
from p2pkv.wire.curve import CapacityCurve

NOTABLE_SHARE: Final = 0.01
"""The smallest change in hit rate that is worth an operator's attention."""
ADVISED_MAX: Final = 3


class Advice(NamedTuple):
    """A cause's name for display, and its remedy."""

    title: str
    todo: str


ADVICE: Final[Mapping[str, Advice]] = {
    Cause.NEW: Advice(
        "never seen",
        "No cache helps. If these prompts should repeat, look for early text that changes, such as a timestamp, "
        "and for different cache salts or layouts.",
    ),
    Cause.EVICTED: Advice(
        "evicted",
        "Raise store.capacity if the capacity curve rises, or add disk space. If the curve is flat, check tenant "
        "quotas, the pool's duplication, and that peers serve the tenant.",
    ),
    Cause.NODE_LOST: Advice(
        "lost with a node", "Run `p2pkv drain` before removing a node, and set store.keeper to survive restarts."
    ),
    Cause.NOT_STORED: Advice(
        "computed, not stored",
        "Another request was still prefilling this prefix, or its blocks were not saved. Route by prefix, and check "
        "`p2pkv doctor --cluster` for dropped saves.",
    ),
    Cause.GAP: Advice(
        "behind a gap", "An earlier block or another shard was missing. Reduce evictions and node losses first."
    ),
    Cause.NO_CHECKPOINT: Advice(
        "no checkpoint",
        "The sliding window or recurrent state was missing where the prompt resumes. Append to prompts instead of "
        "editing them.",
    ),
    Cause.SLOW_FETCH: Advice(
        "slower to fetch",
        "Computing was faster. Look for slow or saturated links and disks with `p2pkv top`, or route by prefix.",
    ),
    Cause.FETCH_FAILED: Advice(
        "fetch failed",
        "Run `p2pkv doctor --cluster` to find a failing peer, link or tier. If there is none, the blocks were "
        "evicted between lookup and load.",
    ),
    Cause.LOOKUP_FAILED: Advice(
        "lookup failed", "An agent did not answer its engine in time. Check its restarts and its CPU limit."
    ),
    Cause.UNUSED: Advice(
        "fetched but unused", "The engine discarded a hit. Check for failed fetches, and for a full GPU KV cache."
    ),
    Cause.PREEMPTED: Advice(
        "preempted", "Engines ran out of GPU KV cache. Lower vLLM's --max-num-seqs, or add replicas."
    ),
    Cause.UNCACHEABLE: Advice(
        "uncacheable",
        "These are partial last blocks, short prompts and requests that opt out. Smaller blocks help short prompts.",
    ),
}


def describe(cause: str, throttled_nodes: int = 0) -> Advice:
    """Return the advice for a cause, which may be one that only a newer agent knows.

    ``throttled_nodes`` is the number of nodes that evict prompts because the pool cannot move them in time.
    """
    if cause == Cause.EVICTED and throttled_nodes:
        todo = (
            f"Peers had room, but {throttled_nodes} of the nodes could not move prompts in time within "
            "pool.bandwidth. See pool-throttled in `p2pkv doctor --cluster`."
        )
        return ADVICE[cause]._replace(todo=todo)
    return ADVICE.get(cause) or Advice(cause, "Run `p2pkv status` on a node with the newest version.")


def worth_advice(shares: Mapping[str, float]) -> list[str]:
    """Return the causes whose remedies are shown, given each cause's share of all prompt tokens."""
    largest = sorted(shares, key=shares.__getitem__, reverse=True)[:ADVISED_MAX]
    return [cause for cause in largest if shares[cause] >= NOTABLE_SHARE]


def curve_advice(curve: CapacityCurve | None, *, has_lower_tier: bool = False) -> list[str]:
    """Return sentences that say what more memory would gain, and what limits that estimate."""
    if curve is None:
        return ["No estimate: there were no recent lookups, or the simulating nodes have not answered."]
    sentences = [_conclusion(curve)]
    if has_lower_tier:
        sentences.append("This counts only memory. Hits that disks or shared storage serve would merely get faster.")
    if not curve.warming_up and not all(point.warm for point in curve.points):
        sentences.append("The larger simulated caches are still filling, so the gain may grow.")
    return sentences


def _conclusion(curve: CapacityCurve) -> str:
    rates = {point.scale: point.hit_rate for point in curve.points}
    if curve.warming_up or not {1.0, 2.0, None} <= rates.keys():
        return "Warming up: do not size memory by these figures yet."
    doubled = max(0.0, rates[2.0] - rates[1.0])
    unlimited = max(0.0, rates[None] - rates[1.0])
    if unlimited < NOTABLE_SHARE:
        return "More memory would have added less than 1 point to the hit rate."
    memory = "host memory" if curve.added_hbm_bytes else "memory"
    return f"Twice the {memory} would add {100 * doubled:.1f} points, and unlimited memory {100 * unlimited:.1f}."


def duration(seconds: float) -> str:
    """Format a duration in whole seconds, minutes or hours."""
    if seconds < 120:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 7_200 else f"{seconds / 3_600:.0f} h"
