"""The cell's figures in ``p2pkv status``: its savings, its computed tokens by cause, and its capacity curve."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator
from itertools import accumulate
from typing import Any, Final

from p2pkv.cli.checks.base import size
from p2pkv.monitor.miss_advice import duration
from p2pkv.wire.causes import Cause

BAR: Final = 20


def bar(share: float) -> str:
    """Draw a share between 0 and 1."""
    return f"[{'#' * round(BAR * min(1.0, share)):.<{BAR}}]"


def saved_lines(report: dict[str, Any], width: int) -> Iterator[str]:
    """Yield the prompt tokens and the prefill time that p2pkv saved, and what these figures leave out."""
    misses = report.get("misses") or {}
    if not (saved := misses.get("saved")):
        yield "Unknown: the agent is of version 1.2.0 or earlier"
        return
    tokens = time = "unknown"
    if saved["tokens"] is not None:
        tokens = "at least " * (not saved["tokens_complete"]) + f"{saved['tokens']:,}"
    if (seconds := saved["prefill_s"]) is not None:
        time = "at least " * (not saved["prefill_complete"]) + (
            f"{seconds:.2g} s" if seconds < 10 else duration(seconds)
        )
    scope = f"Beyond the engines' own caches, in the cell in the last {duration(misses['window_s'])}"
    for text in f"Prompt tokens: {tokens}; estimated prefill time: {time}", scope, *saved["notes"]:
        yield from _wrap(text, width)


def miss_lines(report: dict[str, Any], width: int) -> Iterator[str]:
    """Yield a bar for each cause, followed by the remedies. Agents of 1.1.0 and earlier report no causes."""
    if not (misses := report.get("misses")):
        return
    window = f"in the cell in the last {duration(misses['window_s'])}"
    if misses["hit_rate"] is None:
        yield f"No prompts {window}"
    else:
        yield f"{misses['prompt_tokens']:,} tokens {window}"
        for each in misses.get("hits", [{"share": misses["hit_rate"], "title": "cached, source unknown"}]):
            yield _row(each["share"], each["title"])
    for each in misses["causes"]:
        age = _median_age(misses["evicted_by_age"]) if each["cause"] == Cause.EVICTED else ""
        yield _row(each["share"], each["title"] + age)
    for each in misses["causes"]:
        if each["todo"]:
            yield from _wrap(f"-> {each['title']}: {each['todo']}", width)
    for note in misses["notes"]:
        yield from _wrap(note, width)


def curve_lines(report: dict[str, Any], width: int) -> Iterator[str]:
    """Yield a bar for each simulated memory size, followed by the conclusion."""
    curve = report.get("curve")
    if curve:
        yield f"Simulated hit rate by the cell's memory, over the last {duration(curve['window_s'])}"
        for point in curve["points"]:
            scale = point["scale"]
            name = "unlimited" if scale is None else f"{scale:g}x, {size(point['capacity_bytes'])}"
            yield _row(point["hit_rate"], name + " (now)" * (scale == 1) + ", may still rise" * (not point["warm"]))
        hbm_bytes = curve.get("added_hbm_bytes")
        if hbm_bytes:
            yield from _wrap(f"Sizes are sums of store.capacity. GPU pages add {size(hbm_bytes)} to each.", width)
    for sentence in report.get("curve_advice", ()):
        yield from _wrap(sentence, width)


def _row(share: float, name: str) -> str:
    return f"{bar(share)} {100 * share:5.1f} %  {name}"


def _wrap(text: str, width: int) -> list[str]:
    return textwrap.wrap(text, width, subsequent_indent="   ", break_long_words=False, break_on_hyphens=False)


def _median_age(ages: list[dict[str, Any]]) -> str:
    totals = list(accumulate(each["tokens"] for each in ages))
    bound = next(each["within_s"] for each, total in zip(ages, totals, strict=True) if 2 * total >= totals[-1])
    if bound is None:
        return f", mostly over {duration(ages[-2]['within_s'])} earlier"
    return f", mostly under {duration(bound)} earlier"
