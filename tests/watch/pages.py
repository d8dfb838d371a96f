"""Metrics as docs/metrics.md has them, and as an agent shows them."""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple

from prometheus_client.parser import text_string_to_metric_families

PAGE = Path(__file__).parents[2] / "docs/metrics.md"
_ROW = re.compile(r"\| `(p2pkv_\w+)` \| (\w+) \| (.*?) \| (.*) \|")


class Shown(NamedTuple):
    """One metric. ``labels``: as the page has them; None: it has no samples yet."""

    kind: str
    labels: str | None
    text: str


def documented() -> dict[str, Shown]:
    """The tables of the page, by the name that queries use."""
    rows = _ROW.findall(PAGE.read_text())
    assert len({name for name, *_ in rows}) == len(rows), "a metric stands there twice"
    return {name: Shown(kind, labels.strip(), text) for name, kind, labels, text in rows}


def exposed(text: bytes) -> dict[str, Shown]:
    """What ``/metrics`` shows, likewise."""
    found = {}
    for family in text_string_to_metric_families(text.decode()):
        labels = None
        if family.samples:
            names = [name for name in family.samples[0].labels if name != "le"]
            labels = ", ".join(f"`{name}`" for name in names)
        name = family.name + ("_total" if family.type == "counter" else "")
        found[name] = Shown(family.type, labels, family.documentation)
    return found
