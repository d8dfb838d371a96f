"""The cell's figures in ``p2pkv status``: its hit rate, savings, computed tokens by cause, and capacity curve."""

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


def hit_lines(report: dict[str, Any], width: int) -> Iterator[str]:
    """Yield the cell's hit rate, a bar for each tier, and what these figures leave out."""
    misses = report["misses"]
    prompts = misses["prompts"]
    window = f"in the cell in the last {duration(misses['window_s'])}"
    if prompts["hit_rate"] is None:
        yield f"No prompts {window}" if prompts["complete"] else f"Unknown {window}"
    else:
        yield from _wrap(f"{100 * prompts['hit_rate']:.1f} % of {prompts['tokens']:,} prompt tokens {window}", width)
    for row in prompts["sources"]:
        yield _row(row["share"], f"from {row['title']}")
    for note in prompts["notes"]:
        yield from _wrap(note, width)


def saved_lines(report: dict[str, Any], width: int) -> Iterator[str]:
    """Yield the prompt tokens and the prefill time that p2pkv saved, and what these figures leave out."""
    misses = report["misses"]
    saved = misses["saved"]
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
    """Yield each cause's share of the computed tokens, and the remedies."""
    misses = report["misses"]
    if not misses["causes"]:
        return
    computed_tokens = sum(row["tokens"] for row in misses["causes"])
    yield f"{computed_tokens:,} tokens in the cell in the last {duration(misses['window_s'])}, by cause"
    for row in misses["causes"]:
        age = _median_age(misses["evicted_by_age"]) if row["cause"] == Cause.EVICTED else ""
        yield _row(row["tokens"] / computed_tokens, row["title"] + age)
    for each in misses["causes"]:
        if each["todo"]:
            yield from _wrap(f"-> {each['title']}: {each['todo']}", width)
    for note in misses["notes"]:
        yield from _wrap(note, width)


def curve_lines(report: dict[str, Any], width: int) -> Iterator[str]:
    """Yield a bar for each simulated memory size, followed by the conclusion."""
    curve = report["curve"]
    if curve:
        period = duration(curve["window_s"])
        yield from _wrap(f"Simulated: cached share of the whole blocks looked up in the last {period}", width)
        for point in curve["points"]:
            scale = point["scale"]
            name = "unlimited" if scale is None else f"{scale:g}x, {size(point['capacity_bytes'])}"
            yield _row(point["hit_rate"], name + " (now)" * (scale == 1) + ", may still rise" * (not point["warm"]))
        hbm_bytes = curve["added_hbm_bytes"]
        if hbm_bytes:
            yield from _wrap(f"Sizes are sums of store.capacity. GPU pages add {size(hbm_bytes)} to each.", width)
    for sentence in report["curve_advice"]:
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
