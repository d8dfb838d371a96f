"""Plots the results of the fleet benchmark as SVG."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Final
from xml.sax.saxutils import escape

from p2pkv.bench.fleet.capacity.results import PointRow
from p2pkv.bench.fleet.names import P2PKV, ROUTED
from p2pkv.bench.fleet.results import FleetRow
from p2pkv.bench.fleet.sizing import Sizing

OWN_COLORS: Final = {P2PKV: "#e08214", ROUTED: "#b2182b"}
COLORS: Final = ("#777777", "#7570b3", "#0b62a4", "#1b9e77", "#333333", "#66a61e")
PANELS: Final[Mapping[str, Callable[[FleetRow], float | None]]] = {
    "Mean TTFT, ms": lambda row: row.ttft_mean_ms,
    "p95 TTFT, ms": lambda row: row.ttft_p95_ms,
    "Throughput, requests/s": lambda row: row.requests_per_s,
    "Prompt tokens computed, %": lambda row: None if row.computed_share is None else 100 * row.computed_share,
}
LEFT: Final = 165
PANEL: Final = 195
BAR: Final = 140
LINE: Final = 16
CHART: Final = 150
"""The width and height of one chart of a sweep."""


def bars(rows: Sequence[FleetRow], note: str) -> str:
    """Draw one bar per system for each workload and figure. ``note`` is printed below."""
    colors = _colors([row.system for row in rows])
    parts = [_text(LEFT + number * PANEL, 22, title, bold=True) for number, title in enumerate(PANELS)]
    y = 22
    for workload in dict.fromkeys(row.workload for row in rows):
        group, y = [row for row in rows if row.workload == workload], y + LINE + 8
        parts.append(_text(10, y, workload, bold=True))
        for row in group:
            y += LINE
            parts.append(_text(20, y, row.system))
            for number, figure in enumerate(PANELS.values()):
                x, value = LEFT + number * PANEL, figure(row)
                width = BAR * (value or 0.0) / (max(figure(each) or 0.0 for each in group) or 1.0)
                parts.append(
                    f'<rect x="{x}" y="{y - 11}" width="{width:.1f}" height="13" fill="{colors[row.system]}"/>'
                )
                parts.append(_text(x + width + 4, y, "failed" if value is None else _number(value)))
    parts.append(_text(10, y + 2 * LINE, note))
    return _svg(LEFT + len(PANELS) * PANEL, y + 3 * LINE, parts)


def sweeps(rows: Sequence[PointRow], sizing: Sizing, note: str) -> str:
    """Draw each scenario's figures against the number of sessions. ``rows`` must be sorted."""
    figures: list[tuple[str, Callable[[PointRow], float | None], float]] = [
        ("p90 TTFT, s", lambda row: row.ttft_p90_s, sizing.ttft_s),
        ("p10 decode, tokens/s", lambda row: row.decode_p10_per_s, sizing.decode_per_s),
        ("Tokens/s per GPU", lambda row: row.tokens_per_s_gpu, 0.0),
        ("Recomputed, %", lambda row: row.recomputed_percent, 0.0),
    ]
    colors = _colors([row.system for row in rows])
    parts = []
    y = 22
    for scenario, grouped in itertools.groupby(rows, lambda row: row.point_of):
        group = list(grouped)
        parts.append(_text(10, y, scenario, bold=True))
        for line, system in enumerate(dict.fromkeys(row.system for row in group), start=1):
            parts.append(f'<g fill="{colors[system]}">{_text(10, y + line * LINE, system)}</g>')
        for number, (title, figure, limit) in enumerate(figures):
            x = LEFT + number * PANEL
            parts.append(_text(x, y, title, bold=True))
            parts.append(f'<g transform="translate({x},{y + 10})">{_chart(group, figure, limit, colors)}</g>')
        y += CHART + 4 * LINE
    parts.append(_text(10, y, f"Dashed lines are the objective, and hollow points miss it. {note}"))
    return _svg(LEFT + len(figures) * PANEL, y + LINE, parts)


def _chart(
    rows: Sequence[PointRow], figure: Callable[[PointRow], float | None], limit: float, colors: Mapping[str, str]
) -> str:
    fewest = math.floor(0.9 * min(row.sessions for row in rows))
    most = math.ceil(1.05 * max(row.sessions for row in rows))
    top = math.ceil(1.05 * max(limit, *(figure(row) or 0.0 for row in rows))) or 1
    parts = [
        f'<path d="M0 0V{CHART}H{CHART}" fill="none" stroke="#999999"/>',
        _text(0, CHART + LINE, str(fewest)),
        f'<g text-anchor="middle">{_text(CHART / 2, CHART + LINE, "sessions")}</g>',
        f'<g text-anchor="end">{_text(CHART, CHART + LINE, str(most))}</g>',
        f'<g text-anchor="end">{_text(-4, 8, str(top))}{_text(-4, CHART, "0")}</g>',
    ]
    if limit:
        parts.append(f'<path d="M0 {CHART * (1 - limit / top):.1f}H{CHART}" stroke="#999999" stroke-dasharray="4"/>')
    for (system, _), sweep in itertools.groupby(rows, lambda row: (row.system, row.run)):
        corners = []
        dots = []
        for row in sweep:
            value = figure(row)
            if value is None:
                continue
            x = CHART * (row.sessions - fewest) / (most - fewest)
            y = CHART * (1 - value / top)
            corners.append(f"{x:.1f},{y:.1f}")
            dots.append(f'<circle cx="{x:.1f}" cy="{y:.1f}" r="3" fill="{colors[system] if row.met else "white"}"/>')
        line = f'<polyline points="{" ".join(corners)}" fill="none"/>'
        parts.append(f'<g stroke="{colors[system]}">{line}{"".join(dots)}</g>')
    return "".join(parts)


def _colors(systems: Sequence[str]) -> dict[str, str]:
    others = [each for each in dict.fromkeys(systems) if each not in OWN_COLORS]
    return {each: COLORS[number % len(COLORS)] for number, each in enumerate(others)} | OWN_COLORS


def _number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.1f}"


def _text(x: float, y: float, text: str, *, bold: bool = False) -> str:
    weight = ' font-weight="bold"' if bold else ""
    return f'<text x="{x:.1f}" y="{y:.1f}"{weight}>{escape(text)}</text>'


def _svg(width: int, height: int, parts: Sequence[str]) -> str:
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" font-family="sans-serif" '
        f'font-size="12"><rect width="100%" height="100%" fill="white"/>{"".join(parts)}</svg>\n'
    )
