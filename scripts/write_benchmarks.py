"""Publish benchmark results: copy results/*.json to benchmarks/results/, and regenerate the docs' tables and plot.

`make bench` writes results/NAME.json. Benchmarks without a new file keep their published result. Quick runs are
rejected, because they have too few samples.
"""

from __future__ import annotations

import json
import re
import shutil
import sys
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

from p2pkv.bench.fleet.systems import is_rival
from p2pkv.bench.harness.report import describe_overrides
from p2pkv.bench.single.plans import BASELINE, RAW_TCP, Source

ROOT = Path(__file__).resolve().parents[1]
RESULTS = ROOT / "results"
PUBLISHED = ROOT / "benchmarks" / "results"
DOCS = ROOT / "docs"
PAGES = ("performance.md", "performance.md", "../benchmarks/README.md", "../README.md")
GENERATED = re.compile(r"(<!-- generated: (\w+) -->\n).*?(<!-- /generated -->)", re.DOTALL)
FLEET_SYSTEMS = {
    "offload": "Offloading, vllm-router",
    "mooncake": "Mooncake, vllm-router",
    "offload+router": "Offloading, p2pkv's router",
    "p2pkv": "p2pkv, vllm-router",
    "p2pkv-router": "p2pkv, its router",
}
BASELINES = {
    "mooncake": "Mooncake Store",
    "peercache": "PeerCache",
    "kvcr": "KVCR",
    "lmcache": "LMCache",
    "vllm": "vLLM's `p2p` tier",
}

Report = dict[str, Any]


def figure(value: Any) -> str:
    """Format a table cell. Floats get three significant digits."""
    if not isinstance(value, float):
        return "-" if value is None else str(value)
    rounded = float(f"{value:.3g}")
    return f"{rounded:,.0f}" if abs(rounded) >= 1_000 else f"{rounded:g}"


def table(head: Sequence[str], rows: Iterable[Sequence[Any]]) -> str:
    """Return a Markdown table."""
    lines = ["| " + " | ".join(map(figure, row)) + " |" for row in (head, *rows)]
    return "\n".join([lines[0], "|" + "---|" * len(head), *lines[1:]])


def fetch_table(report: Report) -> str:
    """Return the latency and throughput of each read, relative to the raw transport."""
    head = ["Transport", "Call", "Blocks", "p50, ms", "p99, ms", "Throughput, GB/s", "Time relative to raw transport"]
    rows = [
        [row["transport"].upper(), f"`{row['way']}`", row["case"], row["p50_us"] / 1e3, row["p99_us"] / 1e3,
         row["gb_s"], row["over"][f"raw_{row['transport']}"]]
        for row in report["rows"]
        if row["over"]
    ]  # fmt: skip
    return table(head, rows)


def faults_table(report: Report) -> str:
    """Return the time of a fetch from several holders, with and without a faulty one."""
    columns = ("case", "seconds_p50", "seconds_max", "gb_s", "missing_blocks")
    rows = [[row[name] for name in columns] for row in report["rows"] if "holders" in row]
    return table(["Case", "p50, s", "Maximum, s", "Throughput, GB/s", "Missing blocks"], rows)


def index_table(report: Report) -> str:
    """Return the prefix index's lookup time, insert time and memory for each workload."""
    core = [row for row in report["rows"] if row.get("way") == "core"]
    lookups = {row["workload"]: row for row in core if row.get("query") == "full"}
    rows = [
        [row["workload"], lookups[row["workload"]]["p50_us"], lookups[row["workload"]]["p99_us"], row["ns_per_key"],
         row["rss_bytes_per_entry"]]
        for row in core
        if row.get("event_blocks") == 512
    ]  # fmt: skip
    return table(["Prefixes", "Lookup p50, µs", "Lookup p99, µs", "Insert, ns per key", "Bytes per entry"], rows)


def turns_by_source(report: Report, *, real: bool) -> dict[str, list[Report]]:
    """Return the rows of `bench node` with real or with small blocks, by source and transport."""
    by_source: dict[str, list[Report]] = {}
    for row in (row for row in report["rows"] if "source" in row and (row["block_bytes"] >= 1 << 20) == real):
        name = f"{row['source']}, {row['transport'].upper()}" if row["source"] in ("peer", "pages") else row["source"]
        by_source.setdefault(name, []).append(row)
    return by_source


def node_bytes_table(report: Report) -> str:
    """Return the event loop's time for the longest prompt of real blocks, and the rates that would fill the loop."""
    rows = []
    for name, turns in turns_by_source(report, real=True).items():
        row = max(turns, key=lambda each: each["blocks"])
        total = row["ms_per_gb"]
        rate = f" ({1000 / total:,.0f} GB/s)" if total and total > 0 else ""
        rows.append([name, row["loop_ms"], row["us_per_block"], figure(total) + rate, row["marginal_ms_per_gb"]])
    return table(["Source", "Turn, ms", "Per block, µs", "Total, ms per GB", "Marginal, ms per GB"], rows)


def node_table(report: Report) -> str:
    """Return the event loop's time per turn by source, for each shape of small blocks."""
    by_source = {
        name: {f"{row['model']}, {row['block_tokens']} tokens, TP{row['ranks']}, ms": row["loop_ms"] for row in turns}
        for name, turns in turns_by_source(report, real=False).items()
    }
    columns = list(dict.fromkeys(column for each in by_source.values() for column in each))
    rows = ([name, *(each.get(column, "") for column in columns)] for name, each in by_source.items())
    return table(["Source", *columns], rows)


def scheduler_table(report: Report) -> str:
    """Return the connector's time on vLLM's scheduler thread, beside vLLM's own."""
    by_model: dict[str, dict[str, str]] = {}
    for row in (row for row in report["rows"] if "turn" in row):
        times = f"{row['connector_ms']:.1f} ({row['vllm_ms']:.1f})"
        by_model.setdefault(f"{row['model']}, {row['block_tokens']} tokens", {})[row["turn"]] = times
    rows = ([name, each["prefill"], each["load"], each["hbm_hit"]] for name, each in by_model.items())
    return table(["Model and block", "Prefill, ms", "Load, ms", "Hit in HBM, ms"], rows)


def restart_table(report: Report) -> str:
    """Return the time to the first hit after each kind of restart."""
    head = ["Stopped by", "Blocks", "Blocks kept", "Exit, s", "Start to first hit, s", "Agent's CPU until then, s"]
    rows = (
        [
            row["signal"],
            f"{row['blocks']:,}",
            f"{row['kept_blocks']:,}",
            row["stop_s"],
            row["first_hit_s"],
            row["cpu_s"],
        ]
        for row in report["rows"]
    )
    return table(head, rows)


def baselines_table(report: Report) -> str:
    """Return other systems' read times beside p2pkv's. Losses are bold."""
    own = {(row["case"], row["transport"]): row for row in report["rows"] if row["over"]}
    rows = []
    for row in report["rows"]:
        if row["way"] in BASELINES:
            p2pkv = own[row["case"], row["transport"]]
            ratio = p2pkv["over"][row["way"]]
            times = (f"{figure(each['p50_us'] / 1e3)} ({figure(each['p90_us'] / 1e3)})" for each in (row, p2pkv))
            verdict = f"{ratio:.2f}" if ratio <= 1 else f"**{ratio:.2f}**"
            rows.append([row["transport"].upper(), row["case"], BASELINES[row["way"]], *times, verdict])
    return table(["Transport", "Blocks", "System", "Its p50 (p90), ms", "p2pkv's p50 (p90), ms", "Time ratio"], rows)


def hit_table(report: Report) -> str:
    """Return what each cache adds to vLLM's TTFT, by length and source, and the time of a decode step."""
    steps = {row["system"]: row for row in report["rows"] if "requests" in row}
    names = {"p2pkv": "p2pkv", "p2pkv-tier": "p2pkv's tier", "mooncake": "Mooncake", "offload": "Offloading"}
    names = {system: name for system, name in names.items() if system in steps}
    by_case = {(r["tokens"], r["source"], r["mbit_s"], r["system"]): r for r in report["rows"] if "source" in r}

    def added(row: Report | None) -> str:
        beyond = "" if not row or row["beyond_raw_ms"] is None else f" ({round(row['beyond_raw_ms']):+,})"
        return f"{round(row['added_ms']):+,}{beyond}" if row else ""

    rows = []
    for tokens, source, mbit_s in dict.fromkeys(case[:3] for case in by_case):
        alone = by_case[tokens, source if source == Source.MISS else Source.GPU, None, BASELINE]["p50_ms"]
        raw = by_case[tokens, Source.PEER_HOST, mbit_s, RAW_TCP]["p50_ms"] if mbit_s else ""
        cells = (added(by_case.get((tokens, source, mbit_s, system))) for system in names)
        rows.append([f"{tokens:,}", f"{source}, {mbit_s:,.0f} Mb/s" if mbit_s else source, alone, *cells, raw])
    step = next(iter(steps.values()))
    decode = [
        [name, step[f"alone_{clock}_ms"], *(f"{steps[system][f'added_{clock}_ms']:+z.1f}" for system in names)]
        for name, clock in (("Wall time", "wall"), ("Engine core's CPU time", "cpu"))
    ]
    head = ["vLLM alone", *names.values()]
    requests = table(["Tokens", "Source of the KV", *head, "Raw TCP"], rows)
    return requests + "\n\n" + table([f"Decode step of {step['requests']} requests", *head], decode)


def targets_table(reports: dict[str, Report]) -> str:
    """Return how many targets were met, and a table of the others. If two reports check a target, the first counts."""
    first: dict[str, Report] = {}
    for report in reports.values():
        for target in report["claims"]:
            first.setdefault(target["id"], target)
    targets = list(first.values())
    missed = [
        [f"`{each['id']}`", each["value"], f"{each['relation']} {figure(each['limit'])}", each["unit"]]
        for each in targets
        if not each["ok"]
    ]
    summary = f"The published runs meet {len(targets) - len(missed)} of their {len(targets)} targets."
    return (
        f"{summary} These are missed:\n\n{table(['Target', 'Measured', 'Limit', 'Unit'], missed)}"
        if missed
        else summary
    )


def overrides_table(reports: dict[str, Report]) -> str:
    """Return the non-default settings of each published run."""
    used = {name: report["overrides"] for name, report in reports.items() if report.get("overrides")}
    return table(
        ["Run", "Non-default settings"], ([f"`{name}`", describe_overrides(each, "`")] for name, each in used.items())
    )


def _by_scenario(report: Report) -> dict[str, list[Report | None]]:
    """Return the rows of ``FLEET_SYSTEMS``. Offloading has that of vllm-router's policy with the lowest mean TTFT."""
    found: dict[str, dict[str, Report]] = {row["workload"]: {} for row in report["rows"] if "workload" in row}
    for row in sorted((row for row in report["rows"] if "workload" in row), key=lambda row: row["ttft_mean_ms"]):
        name = row["system"].partition("+")[0] if is_rival(row["system"]) else row["system"]
        found[row["workload"]].setdefault(name, row)
    return {scenario: list(map(rows.get, FLEET_SYSTEMS)) for scenario, rows in found.items()}


def fleet_table(report: Report) -> str:
    """Return each system's mean and p95 TTFT in each scenario."""
    rows = []
    for scenario, own in _by_scenario(report).items():
        ttfts = [row and f"{row['ttft_mean_ms'] / 1e3:.2f} / {row['ttft_p95_ms'] / 1e3:.2f}" for row in own]
        rows.append([f"`{scenario}`", *ttfts, f"{next(filter(None, own))['floor_ms'] / 1e3:.2f}"])
    failed, requests = (sum(row.get(name, 0) for row in report["rows"]) for name in ("failed", "requests"))
    head = ["Mean / p95 TTFT, s", *FLEET_SYSTEMS.values(), "Lowest possible mean"]
    return f"{table(head, rows)}\n\n{failed} of {requests:,} requests failed."


def ratios_table(report: Report, system: str) -> str:
    """Return a system's ratios to its best rivals, with their intervals and verdicts."""
    cells: dict[str, list[str]] = {}
    for row in (row for row in report["rows"] if "verdict" in row and row["system"] == system):
        text = f"{row['ratio']:.2f} ({row['low']:.2f} to {row['high']:.2f}), {row['verdict']}"
        cells.setdefault(row["scenario"], []).append(f"**{text}**" if row["verdict"] == "worse" else text)
    return table(["Scenario", "Mean TTFT", "p95 TTFT", "Requests/s"], ([f"`{n}`", *each] for n, each in cells.items()))


def slowest_table(report: Report) -> str:
    """Return what the slowest requests of each system and scenario waited for."""
    parts = ("new_ms", "recomputed_ms", "waiting_ms")
    slowest = (row for row in report["rows"] if "slowest_of" in row)
    cells = {(r["slowest_of"], r["system"]): " + ".join(f"{r[part] / 1e3:.1f}" for part in parts) for r in slowest}
    rows = [[f"`{n}`", *(r and cells[n, r["system"]] for r in own)] for n, own in _by_scenario(report).items()]
    return table(["New + recomputed + waiting, s", *FLEET_SYSTEMS.values()], rows)


TABLES: dict[str, Callable[[Report], str]] = {
    "fetch": fetch_table,
    "faults": faults_table,
    "index": index_table,
    "node": node_table,
    "node_bytes": node_bytes_table,
    "node_scheduler": scheduler_table,
    "restart": restart_table,
    "rivals": baselines_table,
    "hit": hit_table,
    "fleet": fleet_table,
    "fleet_routed": lambda report: ratios_table(report, "p2pkv-router"),
    "fleet_unrouted": lambda report: ratios_table(report, "p2pkv"),
    "fleet_noise": lambda report: ratios_table(report, "p2pkv-router.again"),
    "fleet_slowest": slowest_table,
}
"""The generated sections by name. A name starts with that of its report."""


def render(page: str, reports: dict[str, Report]) -> str:
    """Return a page with each generated section rewritten. A section without a report is left as it is."""

    def section(match: re.Match[str]) -> str:
        if (name := match[2]) == "targets":
            text = targets_table(reports)
        elif name == "overrides":
            text = overrides_table(reports)
        elif name.startswith("fleet_") and "fleet" in reports:  # the page's first table names the run
            text = TABLES[name](reports["fleet"])
        elif report := reports.get(name.partition("_")[0]):
            text = f"{TABLES[name](report)}\n\n*Measured on {report['when'][:10]}: {report['cpu']}.*"
            if overrides := report.get("overrides"):
                text += f" *Non-default settings: {describe_overrides(overrides, '`')}.*"
        else:
            return match[0]
        return f"{match[1]}\n{text}\n\n{match[3]}"

    return GENERATED.sub(section, page)


def load(directory: Path) -> dict[str, Report]:
    """Return the reports in a directory, by file name."""
    return {file.stem: json.loads(file.read_text()) for file in sorted(directory.glob("*.json")) if file.stat().st_size}


def main() -> int:
    """Publish the new results and regenerate the docs."""
    new = load(RESULTS)
    if quick := [f"{name}.json" for name, report in new.items() if report.get("quick")]:
        print(f"error: quick runs are not published: {', '.join(quick)} in {RESULTS}", file=sys.stderr)
        print("hint: measure without --quick, or remove the file to keep the published result.", file=sys.stderr)
        return 1
    for name, report in new.items():
        if any(each["id"].endswith(".cpu_busy") and not each["ok"] for each in report["claims"]):
            print(f"error: invalid runs are not published: {name}.json was measured on busy CPUs", file=sys.stderr)
            return 1
    for name, report in new.items():
        (PUBLISHED / f"{name}.json").write_text(json.dumps(report, indent=1) + "\n")
    reports = load(PUBLISHED)
    for name in PAGES:
        (DOCS / name).write_text(render((DOCS / name).read_text(), reports))
    if "fleet" in new:
        for plot in (RESULTS / "fleet").glob("*.svg"):
            shutil.copy(plot, DOCS)
    print(f"published {len(new)} new result(s), and regenerated {', '.join(PAGES)}")
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
