"""Plots hit rate against cache size as SVG, with one line per eviction policy and no plotting dependency."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final
from xml.sax.saxutils import escape

from p2pkv.bench.sim.cache import ENDLESS, OPTIMUM, CacheRow

WIDTH: Final = 720
HEIGHT: Final = 400
LEFT: Final = 60
TOP: Final = 50
INNER_W: Final = 520
INNER_H: Final = 280
COLOURS: Final = ("#0b62a4", "#d95f02", "#1b9e77", "#7570b3", "#b2182b", "#666666")
CEILINGS: Final = {OPTIMUM: "#333333", ENDLESS: "#999999"}


def svg(title: str, rows: Sequence[CacheRow]) -> str:
    """Render a cache simulation's rows as SVG, with a logarithmic size axis."""
    rows = sorted(rows, key=lambda row: row.blocks)
    names = list(rows[0].hit_percent)
    most = max(value or 0.0 for row in rows for value in row.hit_percent.values())
    apart = 10 if most <= 50 else 20
    top = apart * max(1, math.ceil(most / apart))
    first, last = math.log(rows[0].blocks), math.log(rows[-1].blocks)
    across = [LEFT + INNER_W * (math.log(row.blocks) - first) / ((last - first) or 1.0) for row in rows]
    base = TOP + INNER_H
    parts = [f'<text x="{LEFT}" y="24" font-weight="bold">{escape(title)}</text>']
    for level in range(0, top + 1, apart):
        y = base - INNER_H * level / top
        parts.append(
            f'<line x1="{LEFT}" y1="{y:.1f}" x2="{LEFT + INNER_W}" y2="{y:.1f}" stroke="#ddd"/>'
            f'<text x="{LEFT - 8}" y="{y + 4:.1f}" text-anchor="end">{level} %</text>'
        )
    for x, row in zip(across, rows, strict=True):
        parts.append(f'<text x="{x:.1f}" y="{base + 18}" text-anchor="middle">{row.share_percent:.3g} %</text>')
    parts.append(
        f'<text x="{LEFT + INNER_W}" y="{base + 40}" text-anchor="end">cache size (share of distinct blocks)</text>'
    )
    for number, name in enumerate(names):
        colour = CEILINGS.get(name) or COLOURS[number % len(COLOURS)]
        style = f'stroke="{colour}" stroke-width="2"' + (' stroke-dasharray="5 4"' if name in CEILINGS else "")
        points = " ".join(
            f"{x:.1f},{base - INNER_H * (row.hit_percent[name] or 0.0) / top:.1f}"
            for x, row in zip(across, rows, strict=True)
        )
        at = TOP + 10 + 20 * number
        parts.append(
            f'<polyline points="{points}" fill="none" {style}/>'
            f'<line x1="{LEFT + INNER_W + 20}" y1="{at}" x2="{LEFT + INNER_W + 44}" y2="{at}" {style}/>'
            f'<text x="{LEFT + INNER_W + 50}" y="{at + 4}">{escape(name)}</text>'
        )
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{HEIGHT}" font-family="sans-serif" '
        f'font-size="12"><rect width="100%" height="100%" fill="white"/>{"".join(parts)}</svg>\n'
    )
