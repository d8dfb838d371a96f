"""Plots the results of the fleet benchmark as SVG."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final
from xml.sax.saxutils import escape

from p2pkv.bench.fleet.results import FleetRow
from p2pkv.bench.fleet.systems import P2PKV, ROUTED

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
