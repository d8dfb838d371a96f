"""Plots the results of the fleet benchmark as SVG."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final
from xml.sax.saxutils import escape

from p2pkv.bench.fleet.changes import PERIODS, Timeline
from p2pkv.bench.fleet.results import P2PKV, ROUTED, FleetRow, hit_rate

LABELS: Final = {
    "vllm": "vLLM alone",
    "offload": "vLLM CPU offloading",
    "mooncake": "Mooncake Store",
    "lmcache": "LMCache P2P",
    ROUTED: "p2pkv with router",
    "long-16": "long prompts, 16 in flight",
    "long-32": "long prompts, 32 in flight",
}
OWN_COLORS: Final = {P2PKV: "#e08214", ROUTED: "#b2182b"}
COLORS: Final = ("#777777", "#7570b3", "#0b62a4", "#1b9e77", "#333333", "#66a61e")
PANELS: Final[Mapping[str, Callable[[FleetRow], float | None]]] = {
    "Prompt tokens computed, %": lambda row: None if row.computed_share is None else 100 * row.computed_share,
    "Throughput, requests/s": lambda row: row.requests_per_s,
    "Mean TTFT, ms": lambda row: row.ttft_mean_ms,
}
LEFT: Final = 165
PANEL: Final = 225
BAR: Final = 165
LINE: Final = 16
CHART_WIDTH: Final = 780
CHART_HEIGHT: Final = 260
WINDOWS_PER_PERIOD: Final = 4
"""Number of points per period of the hit rate plot. Each is the hit rate of the requests that ended since the last."""


def bars(rows: Sequence[FleetRow], note: str) -> str:
    """Draw one bar per system for each workload and figure. ``note`` is printed below."""
    colors = _colors([row.system for row in rows])
    parts = [_text(LEFT + number * PANEL, 22, title, bold=True) for number, title in enumerate(PANELS)]
    y = 22
    for workload in dict.fromkeys(row.workload for row in rows):
        group, y = [row for row in rows if row.workload == workload], y + LINE + 8
        parts.append(_text(10, y, LABELS.get(workload, workload), bold=True))
        for row in group:
            y += LINE
            parts.append(_text(20, y, LABELS.get(row.system, row.system)))
            for number, figure in enumerate(PANELS.values()):
                x, value = LEFT + number * PANEL, figure(row)
                width = BAR * (value or 0.0) / (max(figure(each) or 0.0 for each in group) or 1.0)
                parts.append(
                    f'<rect x="{x}" y="{y - 11}" width="{width:.1f}" height="13" fill="{colors[row.system]}"/>'
                )
                parts.append(_text(x + width + 4, y, "failed" if value is None else _number(value)))
    parts.append(_text(10, y + 2 * LINE, note))
    return _svg(LEFT + len(PANELS) * PANEL, y + 3 * LINE, parts)


def hit_rates(timelines: Mapping[str, Sequence[Timeline]], systems: Sequence[str]) -> str:
    """Draw each system's hit rate over time. ``systems`` lists all systems, so that colors match the other plot."""
    colors, left, top = _colors(systems), 50, 55
    right = left + CHART_WIDTH

    def x(periods: float) -> float:
        return left + CHART_WIDTH * periods / len(PERIODS)

    def y(share: float) -> float:
        return top + CHART_HEIGHT * (1 - share)

    parts = [_text(10, 22, "Share of prompt tokens that were cached, while the fleet changes", bold=True)]
    for percent in range(0, 101, 25):
        parts += [
            _line(left, y(percent / 100), right, y(percent / 100), "#ddd"),
            _text(10, y(percent / 100) + 4, f"{percent} %"),
        ]
    for number, event in enumerate(PERIODS):
        parts += [_line(x(number), top - 18, x(number), y(0), "#333"), _text(x(number) + 4, top - 8, event)]
        seconds = [round(run.seconds(event)) for runs in timelines.values() for run in runs]
        duration = " to ".join(map(str, sorted({min(seconds), max(seconds)})))
        parts.append(_text(x(number) + 4, y(0) + LINE, f"for {duration} s"))
    for number, (system, runs) in enumerate(timelines.items()):
        points = " ".join(f"{x(at):.1f},{y(share):.1f}" for at, share in _windows(runs))
        parts.append(f'<polyline points="{points}" fill="none" stroke="{colors[system]}" stroke-width="2"/>')
        at = top + 20 * number + 10
        parts += [
            _line(right + 12, at - 4, right + 32, at - 4, colors[system], 3),
            _text(right + 38, at, LABELS.get(system, system)),
        ]
    return _svg(right + 180, top + CHART_HEIGHT + 2 * LINE, parts)


def _windows(runs: Sequence[Timeline]) -> Iterator[tuple[float, float]]:
    """Yield the middle of each window, in periods, and its hit rate over all runs. A window in which no request was
    served counts as 0.
    """
    for period in filter(runs[0].seconds, PERIODS):
        for window in range(WINDOWS_PER_PERIOD):
            share = hit_rate([each for run in runs for each in run.ended_in(period, window, WINDOWS_PER_PERIOD)])
            yield PERIODS.index(period) + (window + 0.5) / WINDOWS_PER_PERIOD, 0.0 if math.isnan(share) else share


def _colors(systems: Sequence[str]) -> dict[str, str]:
    others = [each for each in dict.fromkeys(systems) if each not in OWN_COLORS]
    return {each: COLORS[number % len(COLORS)] for number, each in enumerate(others)} | OWN_COLORS


def _number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.1f}"


def _text(x: float, y: float, text: str, *, bold: bool = False) -> str:
    weight = ' font-weight="bold"' if bold else ""
    return f'<text x="{x:.1f}" y="{y:.1f}"{weight}>{escape(text)}</text>'


def _line(x1: float, y1: float, x2: float, y2: float, color: str, width: int = 1) -> str:
    return f'<line x1="{x1:.1f}" y1="{y1:.1f}" x2="{x2:.1f}" y2="{y2:.1f}" stroke="{color}" stroke-width="{width}"/>'


def _svg(width: int, height: int, parts: Sequence[str]) -> str:
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" font-family="sans-serif" '
        f'font-size="12"><rect width="100%" height="100%" fill="white"/>{"".join(parts)}</svg>\n'
    )
