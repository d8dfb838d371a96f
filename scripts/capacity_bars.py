"""Draws the README's plot: the sessions that each system serves, by the resource that limits the fleet."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final
from xml.sax.saxutils import escape

from p2pkv.bench.fleet.plot import OWN_COLORS
from p2pkv.bench.fleet.systems import is_rival

Row = Mapping[str, Any]

PANELS: Final = {"capacity-host": "Host memory is short", "capacity-gpu": "GPUs are full", "capacity-ssd": "With SSDs"}
SYSTEMS: Final = {
    "vllm": "Plain vLLM",
    "offload": "vLLM's CPU offloading",
    "mooncake": "Mooncake",
    "p2pkv": "p2pkv",
    "p2pkv-router": "p2pkv with its router",
}
NOTE: Final = "Sessions on three simulated GPUs at a p90 TTFT of 2 s. Whiskers {}; a bar without them is one run."
RIVAL_COLOR: Final = "#9aa5b1"
LEFT: Final = 175
PANEL_WIDTH: Final = 240
BAR_WIDTH_MAX: Final = 195
LINE: Final = 24


def without_policy(system: str) -> str:
    """Return a rival's name without its routing policy. Other systems keep their names."""
    return system.partition("+")[0] if is_rival(system) else system


def spread_of(row: Row) -> tuple[float, float]:
    """Return a capacity's interval, or in a report without intervals, the range of its seeds."""
    low = row.get("low") or row.get("lowest") or row["sessions"]
    high = row.get("high") or row.get("highest") or row["sessions"]
    return low, high


def capacity_bars(rows: Sequence[Row]) -> str:
    """Return an SVG of capacity rows. A rival is shown with its best routing policy and connector."""
    best = _best_rows(rows)
    pixels_per_session = BAR_WIDTH_MAX / max(spread_of(row)[1] for row in rows)
    parts = [_text(10, LINE * (line + 2), label) for line, label in enumerate(SYSTEMS.values())]
    for panel, (scenario, title) in enumerate(PANELS.items()):
        x = LEFT + panel * PANEL_WIDTH
        parts.append(f'<g font-weight="bold">{_text(x, LINE, title)}</g>')
        for line, system in enumerate(SYSTEMS):
            parts += _bar(x, LINE * (line + 2), best.get((scenario, system)), pixels_per_session)
    bottom = LINE * (len(SYSTEMS) + 2) + 6
    note = NOTE.format("are 90 % intervals" if all("low" in row for row in rows) else "span the seeds")
    parts.append(f'<g font-size="12">{_text(10, bottom, note)}</g>')
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {LEFT + len(PANELS) * PANEL_WIDTH} {bottom + 12}" '
        f'font-family="Helvetica, Arial, sans-serif" font-size="14" fill="#1f2933">'
        f'<rect width="100%" height="100%" fill="white"/>{"".join(parts)}</svg>\n'
    )


def _best_rows(rows: Sequence[Row]) -> dict[tuple[str, str], Row]:
    """Return the row to draw, by scenario and system."""
    most_seeds: dict[tuple[str, str], Row] = {}
    for row in sorted(rows, key=lambda row: row["runs"]):
        most_seeds[row["capacity_in"], row["system"]] = row
    best: dict[tuple[str, str], Row] = {}
    for row in sorted(most_seeds.values(), key=lambda row: row["sessions"]):
        cache = without_policy(row["system"]).removeprefix("lazy-")
        best[row["capacity_in"], cache] = row
    plain_vllm = best.get(("capacity-host", "vllm"))
    if plain_vllm:  # it uses only the GPUs, which are equal in all scenarios
        for scenario in PANELS:
            best.setdefault((scenario, "vllm"), plain_vllm)
    return best


def _bar(x: float, y: float, row: Row | None, pixels_per_session: float) -> Iterator[str]:
    if row is None:
        yield f'<g fill="{RIVAL_COLOR}">{_text(x, y, "not measured")}</g>'
        return
    color = OWN_COLORS.get(row["system"], RIVAL_COLOR)
    yield f'<rect x="{x}" y="{y - 14}" width="{row["sessions"] * pixels_per_session:.1f}" height="18" fill="{color}"/>'
    low, high = spread_of(row)
    low_x = x + low * pixels_per_session
    high_x = x + high * pixels_per_session
    if low < high:
        yield f'<path d="M{low_x:.1f} {y - 9}v8m0 -4H{high_x:.1f}m0 -4v8" fill="none" stroke="#1f2933"/>'
    bound = "" if row["relation"] == "=" else row["relation"]
    yield _text(high_x + 5, y, f"{bound}{row['sessions']:.0f}")


def _text(x: float, y: float, text: str) -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}">{escape(text)}</text>'
