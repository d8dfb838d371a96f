"""Defines the demo's measurements, and checks them against pass/fail thresholds."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

import msgspec

TTFT_RATIO_MAX: Final = 0.35
PULLED_SHARE_MIN: Final = 0.95


class PromptRun(msgspec.Struct, frozen=True, kw_only=True):
    """Measurements of one prompt on one replica."""

    prompt: int
    how: str  # "cold", "pulled", "recomputed" or "warmed"
    replica: str
    ttft_s: float
    cached_tokens: int
    from_local_tokens: int  # loaded from the node's own agent
    from_peer_tokens: int  # fetched from another node's agent
    bytes_moved: int  # between nodes
    pull_s: float  # duration of the loads, from the engine's metrics if available, else the agent's
    tokens: list[int]
    via: str = ""  # the transports that carried the bytes; "direct" is page to page


class DemoTarget(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one pass/fail check of the demo: the measured value, its threshold, and whether the
    check passed.
    """

    id: str
    value: float
    limit: float
    unit: str
    ok: bool


class DemoReport(msgspec.Struct, frozen=True, kw_only=True):
    """The results of a demo run. ``runs`` holds the measurements, and ``promises`` holds the results of the pass/fail
    checks.
    """

    prompt_tokens: int
    full_blocks: int
    block_tokens: int
    transport: str
    runs: list[PromptRun]
    promises: list[DemoTarget]

    @property
    def ok(self) -> bool:
        """Whether the demo passed all of its pass/fail checks."""
        return all(target.ok for target in self.promises)


def check_targets(
    runs: Sequence[PromptRun],
    *,
    full_blocks: int,
    block_tokens: int,
    asked: str = "auto",
    used: str = "",
    judge_ttft: bool = True,
) -> list[DemoTarget]:
    """Check the demo's measurements against its pass/fail thresholds, and return one result per check.

    The main checks are:

    * All runs of a prompt produce identical output tokens.
    * The fraction of each prefix that is fetched from peers reaches a minimum.
    * The ratio ``TTFT with fetched KV blocks / TTFT with recomputation`` does not exceed a maximum.

    Each prompt has ``full_blocks`` KV blocks of ``block_tokens`` tokens. ``asked`` is the requested transport, and
    ``used`` is the transport that was actually used.
    """
    first = first_tokens(runs)
    unequal = {run.prompt for run in runs if run.tokens != first[run.prompt]}
    recomputed = {run.prompt: run.ttft_s for run in runs if run.how == "recomputed"}
    pulled = [run for run in runs if run.how == "pulled"]
    share = min((run.from_peer_tokens / (full_blocks * block_tokens) for run in pulled), default=0.0)
    ratio = max((run.ttft_s / recomputed[run.prompt] for run in pulled if run.prompt in recomputed), default=math.inf)
    warmed = [run for run in runs if run.how == "warmed"]
    found = [
        _check_target("demo.tokens_differ", len(unequal), 0, "prompts", most=True),
        _check_target("demo.pulled_share_of_full_blocks", share, PULLED_SHARE_MIN, "ratio", most=False),
        _check_target("demo.other_transport_than_asked", asked not in ("auto", used), 0, "transports", most=True),
    ]
    if judge_ttft:
        found.insert(2, _check_target("demo.ttft_pulled_over_recomputed", ratio, TTFT_RATIO_MAX, "ratio", most=True))
    if warmed:
        here = min(run.from_local_tokens / (full_blocks * block_tokens) for run in warmed)
        found.append(_check_target("demo.warmed_share_of_full_blocks", here, PULLED_SHARE_MIN, "ratio", most=False))
        found.append(
            _check_target("demo.warmed_asked_peers_for", sum(run.bytes_moved for run in warmed), 0, "bytes", most=True)
        )
    return found


def first_tokens(runs: Sequence[PromptRun]) -> dict[int, list[int]]:
    """Return the output tokens of the first run of each prompt, keyed by prompt number. They are the reference that
    later runs of the prompt must match.
    """
    return {run.prompt: run.tokens for run in reversed(runs)}


def _check_target(name: str, value: float, limit: float, unit: str, *, most: bool) -> DemoTarget:
    shown = round(float(value), 4)
    return DemoTarget(id=name, value=shown, limit=limit, unit=unit, ok=shown <= limit if most else shown >= limit)


def table(outcome: DemoReport) -> str:
    """Format the demo's measurements as a table."""
    head = ("prompt", "run", "on", "TTFT", "cached", "local", "peer", "fetched", "GB/s", "via", "tokens")
    first = first_tokens(outcome.runs)
    rows = [
        (
            str(run.prompt),
            run.how,
            run.replica,
            f"{run.ttft_s * 1e3:.0f} ms",
            str(run.cached_tokens),
            str(run.from_local_tokens),
            str(run.from_peer_tokens),
            f"{run.bytes_moved / 2**20:.0f} MiB" if run.bytes_moved else "-",
            f"{run.bytes_moved / run.pull_s / 1e9:.2f}" if run.bytes_moved and run.pull_s else "-",
            run.via or "-",
            "equal" if run.tokens == first[run.prompt] else "DIFFER",
        )
        for run in outcome.runs
    ]
    widths = [max(len(row[i]) for row in [head, *rows]) for i in range(len(head))]
    lines = [
        "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in [head, *rows]
    ]
    lines.insert(1, "  ".join("-" * width for width in widths))
    return "\n".join(lines)
