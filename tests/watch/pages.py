"""Parses metrics from docs/metrics.md and from a scrape, for comparison."""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple

from prometheus_client.parser import text_string_to_metric_families

PAGE = Path(__file__).parents[2] / "docs/metrics.md"
_ROW = re.compile(r"\| `(p2pkv_\w+)` \| (\w+) \| (.*?) \| (.*) \|")


class Shown(NamedTuple):
    """One metric's type, labels (formatted as in the docs; None without samples) and help text."""

    kind: str
    labels: str | None
    text: str


def documented() -> dict[str, Shown]:
    """Return the metrics in docs/metrics.md, keyed by the name that queries use."""
    rows = _ROW.findall(PAGE.read_text())
    assert len({name for name, *_ in rows}) == len(rows), "a metric is documented twice"
    return {name: Shown(kind, labels.strip(), text) for name, kind, labels, text in rows}


def exposed(text: bytes) -> dict[str, Shown]:
    """Return the metrics in a scrape of ``/metrics``, keyed by the name that queries use."""
    found = {}
    for family in text_string_to_metric_families(text.decode()):
        labels = None
        if family.samples:
            names = [name for name in family.samples[0].labels if name != "le"]
            labels = ", ".join(f"`{name}`" for name in names)
        name = family.name + ("_total" if family.type == "counter" else "")
        found[name] = Shown(family.type, labels, family.documentation)
    return found
