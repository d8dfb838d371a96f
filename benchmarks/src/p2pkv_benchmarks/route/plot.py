"""Plots routing benchmark results as SVG. For each trace and load, each policy is drawn as a line from its mean TTFT to
its p99 TTFT.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from typing import Final
from xml.sax.saxutils import escape

from p2pkv_benchmarks.route.policies import ROUTER
from p2pkv_benchmarks.route.run import RouteRow

LEFT: Final = 150
INNER: Final = 520
LINE: Final = 16
LEAST_S: Final = 1e-3


def svg(rows: Sequence[RouteRow]) -> str:
    """Render a routing report's rows as SVG, with a logarithmic time axis."""
    powers = {row: [math.log10(each or LEAST_S) for each in (row.mean_s, row.p99_s)] for row in rows}
    first, last = math.floor(min(map(min, powers.values()))), math.floor(max(map(max, powers.values()))) + 1

    def x(power: float) -> str:
        return f"{LEFT + INNER * (power - first) / (last - first):.1f}"

    parts, y = ['<text x="10" y="20" font-weight="bold">TTFT: mean (dot) to p99</text>'], 36
    for (trace, speed), these in itertools.groupby(rows, lambda row: (row.trace, row.speed)):
        y += 2 * LINE
        parts.append(f'<text x="10" y="{y}" font-weight="bold">{escape(trace)}, {speed:g} x</text>')
        for row in these:
            y += LINE
            (mean, p99), colour = map(x, powers[row]), "#d95f02" if row.policy == ROUTER else "#0b62a4"
            parts.append(
                f'<text x="20" y="{y + 4}">{row.policy}</text><circle cx="{mean}" cy="{y}" r="4" fill="{colour}"/>'
                f'<line x1="{mean}" x2="{p99}" y1="{y}" y2="{y}" stroke="{colour}" stroke-width="2"/>'
            )
    grid = [
        f'<line x1="{x(power)}" x2="{x(power)}" y1="50" y2="{y + 8}" stroke="#ddd"/>'
        f'<text x="{x(power)}" y="44" text-anchor="middle">{10.0**power:g} s</text>'
        for power in range(first, last + 1)
    ]
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{LEFT + INNER + 50}" height="{y + LINE}" font-size="12" '
        f'font-family="sans-serif"><rect width="100%" height="100%" fill="white"/>{"".join(grid + parts)}</svg>\n'
    )
