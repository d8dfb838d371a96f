"""Draws the README's plot: the sessions that each system serves, by model and by the resource that limits the fleet."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final
from xml.sax.saxutils import escape

from p2pkv.bench.fleet.names import is_rival
from p2pkv.bench.fleet.plot import OWN_COLORS

Row = Mapping[str, Any]

PANELS: Final = {
    ("capacity-host", "dense"): ("Full attention", "host memory is short"),
    ("capacity-host", "window"): ("Sliding windows", "host memory is short"),
    ("capacity-host", "state"): ("Recurrent state", "host memory is short"),
    ("capacity-ssd", "dense"): ("Full attention", "with SSDs"),
    ("capacity-gpu", "dense"): ("Full attention", "host memory is ample"),
}
"""The two lines of each panel's label, by scenario and layout."""
SYSTEMS: Final = {"offload": "vLLM's CPU offloading", "mooncake": "Mooncake", "p2pkv-router": "p2pkv with its router"}
TITLE: Final = "Sessions that {gpus} simulated GPUs serve (more is better)"
OBJECTIVE: Final = "Nine in ten requests get their first token within {ttft}, and then at least {decode_speed}."
NOTE: Final = "Whiskers are 90 % confidence intervals. A bar without them is a single run."
RIVAL_COLOR: Final = "#9aa5b1"
WIDTH: Final = 760
MARGIN: Final = 10
SYSTEM_X: Final = 175
BAR_X: Final = 335
BAR_WIDTH_MAX: Final = 380
LINE: Final = 20
PANEL_GAP: Final = 14


def without_policy(system: str) -> str:
    """Return a rival's name without its routing policy. Other systems keep their names."""
    return system.partition("+")[0] if is_rival(system) else system


def layout_of(row: Row) -> str:
    """Return the layout of a capacity row's model."""
    fleet: str = row["fleet"]
    return fleet.partition(",")[0]


def sessions_of(row: Row) -> str:
    """Return a row's capacity as text, with its relation if it is only a bound."""
    bound = {"=": "", ">=": "≥", "<": "<"}[row["relation"]]
    return f"{bound}{row['sessions']:.0f}"


def capacity_bars(rows: Sequence[Row]) -> str:
    """Return an SVG of capacity rows, which must have equally many GPUs. A rival is shown in its best setup."""
    best: dict[tuple[str, str, str], Row] = {}
    for row in sorted(rows, key=lambda row: row["sessions"]):
        cache = without_policy(row["system"]).removeprefix("lazy-")
        best[row["capacity_in"], layout_of(row), cache] = row
    pixels_per_session = BAR_WIDTH_MAX / max(row["high"] or row["sessions"] for row in rows)

    gpus, objective = _conditions(rows)
    ttft, _, decode_speed = objective.partition(", ")
    parts = [
        _text(MARGIN, LINE, TITLE.format(gpus=gpus), 'font-weight="bold" font-size="16"'),
        _text(MARGIN, 2 * LINE, OBJECTIVE.format(ttft=ttft, decode_speed=decode_speed)),
    ]
    y = 3 * LINE + PANEL_GAP
    for (scenario, layout), (model, condition) in PANELS.items():
        parts.append(_text(MARGIN, y, model, 'font-weight="bold"'))
        parts.append(_text(MARGIN, y + LINE, condition))
        for system, label in SYSTEMS.items():
            parts.append(_text(SYSTEM_X, y, label))
            parts += _bar(y, best.get((scenario, layout, system)), pixels_per_session)
            y += LINE
        y += PANEL_GAP
    parts.append(_text(MARGIN, y, NOTE, 'font-size="12"'))
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {y + MARGIN}" '
        f'font-family="Helvetica, Arial, sans-serif" font-size="14" fill="#1f2933">'
        f'<rect width="100%" height="100%" fill="white"/>{"".join(parts)}</svg>\n'
    )


def _conditions(rows: Sequence[Row]) -> tuple[int, str]:
    """Return the GPUs and the objective that all rows have."""
    conditions = {(round(row["sessions"] / row["sessions_per_gpu"]), row["objective"]) for row in rows}
    if len(conditions) > 1:
        raise ValueError("the capacities cannot share a plot, because their GPUs or objectives differ")
    return conditions.pop()


def _bar(y: float, row: Row | None, pixels_per_session: float) -> Iterator[str]:
    if row is None:
        yield _text(BAR_X, y, "not measured", f'fill="{RIVAL_COLOR}"')
        return
    color = OWN_COLORS.get(row["system"], RIVAL_COLOR)
    width = row["sessions"] * pixels_per_session
    yield f'<rect x="{BAR_X}" y="{y - 13}" width="{width:.1f}" height="16" fill="{color}"/>'
    end_x = BAR_X + width
    if row["high"]:
        low_x = BAR_X + row["low"] * pixels_per_session
        end_x = BAR_X + row["high"] * pixels_per_session
        yield f'<path d="M{low_x:.1f} {y - 9}v8m0 -4H{end_x:.1f}m0 -4v8" fill="none" stroke="#1f2933"/>'
    yield _text(end_x + 5, y, sessions_of(row))


def _text(x: float, y: float, text: str, attributes: str = "") -> str:
    tag = f'text x="{x:.1f}" y="{y:.1f}" {attributes}'.rstrip()
    return f"<{tag}>{escape(text)}</text>"
