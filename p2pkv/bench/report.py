"""Benchmark reports, printed as one JSON object or as tables.

A report contains result rows and targets. A target is a pass/fail check of a measured value against a threshold. The
check uses the rounded value that the report prints, so anyone can verify the verdict from the report alone. In the JSON
output, targets are listed under ``claims``. Most check correctness or a run's validity; ``goals`` has the others.
"""

from __future__ import annotations

import datetime
import math
import os
import platform
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, Literal, TextIO

import msgspec

import p2pkv

SIGNIFICANT_DIGITS: Final = 4
"""Significant digits in reported values. More digits would overstate how repeatable the measurements are."""
ARM_IMPLEMENTER: Final = "0x41"
ARM_PARTS: Final = {
    "0xd0c": "Neoverse N1",
    "0xd40": "Neoverse V1",
    "0xd49": "Neoverse N2",
    "0xd4f": "Neoverse V2",
    "0xd84": "Neoverse V3",
    "0xd8e": "Neoverse N3",
}
"""Arm's server cores by part number, because /proc/cpuinfo has no model name on aarch64. Grace has Neoverse V2."""


Overrides = Mapping[str, Mapping[str, str]]
"""Non-default settings, by the processes that they apply to. Sizes and addresses are omitted."""


class Target(msgspec.Struct, frozen=True, kw_only=True):
    """A measured value checked against a limit. Created by :func:`at_most` or :func:`at_least`.

    If the measurement failed, ``value`` is None and ``ok`` is False. Only JSON has the ``id``, so ``what`` must
    tell the target from the others in its report. Only a performance target has a ``goal``, which is its limit without
    the tolerance.
    """

    id: str
    value: float | None
    limit: float
    unit: str
    ok: bool
    relation: Literal["<=", ">="]
    what: str
    goal: float | None = None


def at_most(id_: str, value: float, limit: float, unit: str, what: str) -> Target:
    """Create a benchmark pass/fail check that passes if ``value <= limit``."""
    shown = rounded(value)
    return Target(
        id=id_, value=shown, limit=limit, unit=unit, ok=shown is not None and shown <= limit, relation="<=", what=what
    )


def at_least(id_: str, value: float, limit: float, unit: str, what: str) -> Target:
    """Create a benchmark pass/fail check that passes if ``value >= limit``."""
    shown = rounded(value)
    return Target(
        id=id_, value=shown, limit=limit, unit=unit, ok=shown is not None and shown >= limit, relation=">=", what=what
    )


class Row(msgspec.Struct, frozen=True, kw_only=True):
    """Base class for the result rows that each benchmark defines. Field names end with their unit."""


def percentile(values: Sequence[float], percent: float) -> float:
    """Return the nearest-rank percentile of ``values``, or NaN if there are none."""
    if not values:
        return math.nan
    rank = max(1, math.ceil(len(values) * percent / 100))
    return sorted(values)[rank - 1]


def ratio(a: float | None, b: float | None) -> float:
    """Return ``a / b``, or NaN if either is None or ``b`` is 0."""
    return math.nan if a is None or not b else a / b


def rounded(value: float) -> float | None:
    """Round to :data:`SIGNIFICANT_DIGITS`. Return None for NaN and infinity, which JSON cannot represent."""
    if not math.isfinite(value):
        return None
    return float(f"{value:.{SIGNIFICANT_DIGITS}g}")


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """A benchmark's results, as printed by ``--json``. ``quick`` is True for a shortened run, whose results have too
    few samples to be quoted.
    """

    bench: str
    version: str
    when: str
    cpu: str
    quick: bool = False
    overrides: Overrides = {}
    rows: Sequence[Row]
    claims: Sequence[Target]

    @property
    def ok(self) -> bool:
        """Whether all of the benchmark's pass/fail checks passed."""
        return all(target.ok for target in self.claims)

    def to_json(self) -> str:
        """Encode the report as one line of JSON."""
        return msgspec.json.encode(self).decode()


def make_report(
    bench: str,
    rows: Sequence[Row],
    targets: Sequence[Target],
    *,
    quick: bool = False,
    overrides: Overrides | None = None,
) -> Report:
    """Create a report stamped with the current time, the p2pkv version and the CPU model."""
    when = datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    cpu = describe_host()
    return Report(
        bench=bench,
        version=p2pkv.__version__,
        when=when,
        cpu=cpu,
        quick=quick,
        overrides=overrides or {},
        rows=rows,
        claims=targets,
    )


def describe_host(cpuinfo: Path = Path("/proc/cpuinfo")) -> str:
    """Return the CPU model and the number of cores available to this process. The hostname is never included."""
    try:
        lines = cpuinfo.read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        lines = []
    fields: dict[str, str] = {}
    for line in lines:
        name, _, value = line.partition(":")
        fields.setdefault(name.strip(), value.strip())
    model = fields.get("model name", platform.machine())
    if fields.get("CPU implementer") == ARM_IMPLEMENTER:
        model = ARM_PARTS.get(fields.get("CPU part", ""), model)
    return f"{model}, {len(os.sched_getaffinity(0))} cores"


def describe_overrides(overrides: Overrides, quote: str = "") -> str:
    """Format overrides as one line, with ``quote`` around each setting."""
    return "; ".join(
        ", ".join(f"{quote}{name}={value}{quote}" for name, value in settings.items()) + f" ({scope})"
        for scope, settings in overrides.items()
    )


def write_tables(report: Report, out: TextIO) -> None:
    """Write a benchmark report as human-readable tables: first the result rows, then the pass/fail checks."""
    quick = " (quick)" if report.quick else ""
    command = report.bench if report.bench.startswith("sim") else f"bench {report.bench}"
    out.write(f"p2pkv {command}{quick}: version {report.version}, {report.when}, {report.cpu}\n")
    if report.overrides:
        out.write(f"non-default settings: {describe_overrides(report.overrides)}\n")
    for kind in dict.fromkeys(type(row) for row in report.rows):
        rows = [row for row in report.rows if type(row) is kind]
        names = [name for name in kind.__struct_fields__ if any(getattr(row, name) not in ("", {}) for row in rows)]
        out.write("\n")
        _write_table([names] + [[_format(getattr(row, name)) for name in names] for row in rows], out)
    if report.claims:
        out.write("\n")
        table = [["result", "value", "", "limit", "unit", "target"]]
        for each in report.claims:
            verdict = "ok" if each.ok else "NOT OK"
            what = each.what if each.goal in (None, each.limit) else f"{each.what}; the goal is {each.goal:g}"
            table.append([verdict, _format(each.value), each.relation, _format(each.limit), each.unit, what])
        _write_table(table, out)


def _write_table(table: Sequence[Sequence[str]], out: TextIO) -> None:
    widths = [max(len(line[column]) for line in table) for column in range(len(table[0]))]
    for line in table:
        out.write("  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip() + "\n")


def _format(value: object) -> str:
    if value is None:
        return "-"
    if isinstance(value, dict):
        return ", ".join(_pairs(value))
    return f"{value:g}" if isinstance(value, float) else str(value)


def _pairs(values: dict[str, float | None]) -> Iterator[str]:
    for name, value in values.items():
        yield f"{name} {value:.3g}" if isinstance(value, float) else f"{name} {_format(value)}"
