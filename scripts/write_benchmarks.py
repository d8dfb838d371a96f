"""Publish benchmark results: copy results/*.json to benchmarks/results/, and regenerate the docs' tables and plot.

`make bench` writes results/NAME.json. Benchmarks without a new file keep their published result. Quick runs are
rejected, because they have too few samples. A benchmark that runs once per trace has files named NAME.TRACE.json.
`p2pkv bench fleet` is published as "fleet" for the fixed loads, capacity.NAME.json for each model or scenario, and
counts.NAME.json for each model and fleet. The runs in `FLEET_PLOTS` need `--out results/NAME` for their plots.
"""

from __future__ import annotations

import json
import re
import shutil
import sys
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

from p2pkv.bench.fleet.names import is_rival
from p2pkv.bench.report import describe_overrides
from p2pkv_benchmarks.sglang.cases import PoolLayout, System
from p2pkv_benchmarks.single.plans import BASELINE, RAW_TCP, Source
from scripts.capacity_bars import capacity_bars, layout_of, sessions_of, without_policy

ROOT = Path(__file__).resolve().parents[1]
RESULTS = ROOT / "results"
PUBLISHED = ROOT / "benchmarks" / "results"
DOCS = ROOT / "docs"
PAGES = ("performance.md", "../README.md")
GENERATED = re.compile(r"(<!-- generated: ([\w-]+) -->\n).*?(<!-- /generated -->)", re.DOTALL)
FLEET_SYSTEMS = {
    "offload": "Offloading, vllm-router",
    "mooncake": "Mooncake, vllm-router",
    "p2pkv": "p2pkv, vllm-router",
    "p2pkv-router": "p2pkv, its router",
}
COUNTED_SYSTEMS = {
    "lazy-offload": "Lazy offloading",
    "mooncake": "Mooncake",
    "p2pkv-router": "p2pkv with its router",
}
HEADLINE_SYSTEMS = {
    "offload": "vLLM's CPU offloading",
    "mooncake": "Mooncake",
    "p2pkv": "p2pkv",
    "p2pkv-router": "p2pkv with its router",
}
HEADLINE_SCENARIOS = {
    "steady": "Steady traffic",
    "busy": "Busy replicas",
    "restarts": "Rolling restart",
    "tight-memory": "Short memory",
}
BASELINES = {
    "raw_tcp": "raw TCP",
    "raw_nixl": "raw NIXL",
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
    rounded = float(f"{value:z.3g}")
    return f"{rounded:,.0f}" if abs(rounded) >= 1_000 else f"{rounded:g}"


def table(head: Sequence[str], rows: Iterable[Sequence[Any]]) -> str:
    """Return a Markdown table."""
    lines = ["| " + " | ".join(map(figure, row)) + " |" for row in (head, *rows)]
    return "\n".join([lines[0], "|" + "---|" * len(head), *lines[1:]])


def faults_table(report: Report) -> str:
    """Return the time of a fetch from several holders, with and without a faulty one."""
    columns = ("case", "seconds_p50", "seconds_max", "gb_s")
    rows = [[row[name] for name in columns] for row in report["rows"] if "holders" in row]
    return table(["Case", "p50, s", "Maximum, s", "Throughput, GB/s"], rows)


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
    head = ["Prefixes", "Lookup p50, µs", "Lookup p99, µs", "Insert, ns per key", "Bytes per entry"]
    p99_us = {row["case"]: row["p99_us"] for row in report["rows"] if "case" in row}
    slowdown = p99_us["writer"] / p99_us["idle"]
    http_us = next(row["p50_us"] for row in report["rows"] if "path" in row)
    notes = f"A concurrent writer multiplies the p99 by {slowdown:.1f}. A lookup over HTTP takes {figure(http_us)} µs."
    return f"{table(head, rows)}\n\n{notes}"


def gossip_table(report: Report) -> str:
    """Return how fast a simulated cell learns of changes and crashes, and its traffic."""
    values = {each.get("id") or each["case"]: each["value"] for each in report["claims"] + report["rows"]}
    head = ["Change visible on all nodes, p99, ms", "Crash detected, s", "False detections", "Received per node, MB/s"]
    row = [values[f"sim.{name}"] for name in ("visible_p99", "crash_known", "false_marks")]
    return table(head, [[*row, values["bytes received by a node"] / 1e6]])


def node_table(report: Report) -> str:
    """Return each path's figures beside its simulated device's limit, and those of the hybrid models."""

    def value_of(row: Report, name: str = "value") -> str:
        return "**failed**" if row[name] is None else figure(row[name])

    timed = [row for row in report["rows"] if row.get("unit") == "GB/s"]
    versions = list(dict.fromkeys(version for row in timed for version in row.get("baseline", ())))
    rows = [
        [row["path"], row["ranks"], value_of(row), row.get("real_time"),
         *map(row.get("baseline", {}).get, versions),
         f"{figure(row['simulated_limit'])} ({row['device']})"]
        for row in timed
    ]  # fmt: skip
    parts = [table(["GB/s", "GPUs", "Slowed clock", "Real time", *versions, "Limit"], rows)]

    head = ["ms"]
    by_path: dict[str, list[Any]] = {}
    for row in report["rows"]:
        if "model" not in row:
            continue
        if row["model"] not in head:
            head += [row["model"], *row["baseline_ms"], "Limit"]
        cells = by_path.setdefault(row["path"], [row["path"]])
        cells += [value_of(row, "median_ms"), *row["baseline_ms"].values(), row["device_ms"]]
    if by_path:
        parts.append(table(head, by_path.values()))

    shares = [f"{row['path']}: {value_of(row)} %." for row in report["rows"] if row.get("unit") == "%"]
    return "\n\n".join(filter(None, [*parts, " ".join(shares)]))


def pool_table(report: Report) -> str:
    """Return the hit rate, traffic and load latency of a half idle cell with and without the pool."""
    rows = {(row.get("case"), row.get("load")): row for row in report["rows"]}
    forwarded = rows["all busy", None]["forwarded_per_stored"]
    half_idle = table(
        ["Pool", "Hit rate, %", "Blocks sent per block requested", "p99 of a 1 MiB load from a peer, ms"],
        (
            [name, 100 * rows[case, None]["hit_rate"], rows[case, None]["sent_per_requested"],
             rows[case, "probe of 1 MiB"]["p99_us"] / 1e3]
            for name, case in (("on", "half idle"), ("off", "half idle, pool off"))
        ),
    )  # fmt: skip
    return f"{half_idle}\n\nWith four engines, the pool forwards {forwarded:.2f} blocks per stored block."


def hit_rate_table(by_trace: dict[str, Report]) -> str:
    """Return a cell's hit rate beside one large agent's, and beside its prediction for twice the memory."""
    rows = []
    for trace, report in by_trace.items():
        single, *cells, doubled = report["rows"]
        hits = {row["routing"]: row["hit_percent"] for row in cells}
        twice = f"{doubled['hit_percent']:.1f} ({cells[0]['curve_percent']['2x']:.1f})"
        rows.append([trace, single["hit_percent"], hits.get("random"), hits.get("sticky"), twice])
    return table(["Hit rate, %", "One agent", "Random routing", "Sticky routing", "Twice the memory (predicted)"], rows)


def eviction_table(by_trace: dict[str, Report]) -> str:
    """Return the hit rates of `lru` and `reuse` by trace and cache size."""
    sizes = [f"{row['share_percent']:.0f} %" for row in next(iter(by_trace.values()))["rows"]]
    rows = (
        [trace, *("{lru:.1f} / {reuse:.1f}".format_map(row["hit_percent"]) for row in report["rows"])]
        for trace, report in by_trace.items()
    )
    return table(["`lru` / `reuse`, %", *sizes], rows)


def restart_table(report: Report) -> str:
    """Return the time to the first hit after each kind of restart."""
    rows = ([row["signal"], f"{row['kept_blocks']:,}", row["stop_s"], row["first_hit_s"]] for row in report["rows"])
    return table(["Stopped by", "Blocks kept", "Exit, s", "Start to first hit, s"], rows)


def baselines_table(report: Report) -> str:
    """Return p2pkv's read times, and their ratios to those of the other systems. Losses are bold."""
    rows = []
    for row in (row for row in report["rows"] if row["over"]):
        ratios = ((name, row["over"][way]) for way, name in BASELINES.items() if way in row["over"])
        cells = (f"{name} {ratio:.2f}" if ratio <= 1 else f"{name} **{ratio:.2f}**" for name, ratio in ratios)
        cpu_s_gb = list(row["cpu_s_gb"].values())
        cpu_ms = sum(cpu_s_gb) * row["blocks"] * row["block_bytes"] / 1e6 if cpu_s_gb and all(cpu_s_gb) else None
        rows.append([row["transport"].upper(), row["case"], row["p50_us"] / 1e3, cpu_ms, "; ".join(cells)])
    return table(["Transport", "Blocks", "p50, ms", "CPU, ms", "p2pkv's time divided by that of"], rows)


def sglang_table(report: Report) -> str:
    """Return each system's hits and sessions. A cell has one figure per layout, or a dash if the layout is rejected."""
    hits = {(row["system"], row["layout"], row["source"]): row for row in report["rows"] if "source" in row}
    sessions = {(row["system"], row["layout"], "sessions"): row for row in report["rows"] if "kept" in row}
    measured = hits | sessions
    columns = {
        "Node, ms": ("node", "load_ms"),
        "Peer, ms": ("peer", "load_ms"),
        "Scheduler held, ms": ("peer", "held_ms"),
        "Longest call, ms": ("peer", "longest_call_ms"),
        "Layer waits, ms": ("peer", "layer_wait_ms"),
        "Sessions": ("sessions", "kept"),
    }

    def cell(system: str, case: str, field: str) -> str:
        values = (measured.get((system, layout, case), {}).get(field) for layout in PoolLayout)
        return "/".join("-" if value is None else f"{value:.0f}" for value in values)

    rows = ([f"`{system}`", *(cell(system, *column) for column in columns.values())] for system in System)
    return table(["/".join(PoolLayout), *columns], rows)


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


def verdict(target: Report) -> str:
    """Return whether a performance target reaches its goal, only its limit, or neither."""
    if not target["ok"]:
        return "**missed**"
    beyond_goal = target["value"] - target["goal"]
    reaches_goal = beyond_goal >= 0 if target["relation"] == ">=" else beyond_goal <= 0
    return "met" if reaches_goal else "within tolerance"


def targets_table(reports: dict[str, Report]) -> str:
    """Return each performance target with its verdict, and the outcome of the other checks."""
    rows = []
    checks = []
    for claim in (claim for report in reports.values() for claim in report["claims"]):
        if claim.get("goal") is None:
            checks.append(claim)
            continue
        value = figure(claim["value"])
        if claim["value"] is not None and claim["unit"] != "x":
            value += " " + claim["unit"].split()[0]
        sign = "≥" if claim["relation"] == ">=" else "≤"
        limit = f"{sign}{claim['limit']:g}"
        if claim["goal"] != claim["limit"]:
            limit += f" ({claim['goal']:g})"
        rows.append([f"`{claim['id']}`", value, limit, verdict(claim)])
    failed = [f"`{check['id']}`" for check in checks if not check["ok"]]
    summary = f"{len(checks) - len(failed)} of {len(checks)} checks of correctness and validity pass."
    if failed:
        summary += f" **Failed:** {', '.join(failed)}."
    return f"{table(['Target', 'Value', 'Limit (goal)', 'Verdict'], rows)}\n\n{summary}"


def _by_scenario(report: Report, systems: Iterable[str] = FLEET_SYSTEMS) -> dict[str, list[Report | None]]:
    """Return each scenario's rows of the systems. A rival has that of its routing policy with the lowest mean TTFT."""
    measured = [row for row in report["rows"] if "workload" in row]
    found: dict[str, dict[str, Report]] = {row["workload"]: {} for row in measured}
    for row in sorted(measured, key=lambda row: row["ttft_mean_ms"]):
        found[row["workload"]].setdefault(without_policy(row["system"]), row)
    return {scenario: list(map(rows.get, systems)) for scenario, rows in found.items()}


def fleet_table(report: Report) -> str:
    """Return each system's mean and p95 TTFT in each scenario."""
    rows = []
    for scenario, own in _by_scenario(report).items():
        ttfts = [row and f"{row['ttft_mean_ms'] / 1e3:.2f} / {row['ttft_p95_ms'] / 1e3:.2f}" for row in own]
        rows.append([f"`{scenario}`", *ttfts, f"{next(filter(None, own))['floor_ms'] / 1e3:.2f}"])
    failed = sum(row["failed"] for row in report["rows"] if "workload" in row)
    requests = sum(row["requests"] for row in report["rows"] if "workload" in row)
    head = ["Mean / p95 TTFT, s", *FLEET_SYSTEMS.values(), "Lowest possible mean"]
    return f"{table(head, rows)}\n\n{failed} of {requests:,} requests failed."


def unshared_table(report: Report) -> str:
    """Return the TTFTs of systems whose replicas share no KV."""
    measured = [row for row in report["rows"] if "workload" in row]
    rows = [[f"`{row['system']}`", row["ttft_mean_ms"] / 1e3, row["ttft_p95_ms"] / 1e3] for row in measured]
    return table(["System", "Mean TTFT, s", "p95 TTFT, s"], rows)


def headline_table(report: Report) -> str:
    """Return the README's TTFTs."""
    by_scenario = _by_scenario(report, HEADLINE_SYSTEMS)
    rows = []
    for scenario, label in HEADLINE_SCENARIOS.items():
        means = [f"{row['ttft_mean_ms'] / 1e3:.2f}" if row else None for row in by_scenario[scenario]]
        rows.append([label, *means])
    return table(["Mean TTFT, s", *HEADLINE_SYSTEMS.values()], rows)


def sessions_plot(reports: dict[str, Report]) -> str:
    """Return the README's plot of all published capacities, or "" if there are none."""
    capacities = [row for report in reports.values() for row in report["rows"] if "capacity_in" in row]
    return capacity_bars(capacities) if capacities else ""


def ratios_table(report: Report) -> str:
    """Return p2pkv's ratios to its best rivals, with their intervals. Wins are italic, and losses bold."""
    columns = {
        ("p2pkv-router", "ttft_mean"): "Mean TTFT",
        ("p2pkv-router", "ttft_p95"): "p95 TTFT",
        ("p2pkv-router", "requests_per_s"): "Requests/s",
        ("p2pkv", "ttft_mean"): "Mean TTFT vs. offloading, both behind vllm-router",
    }
    cells: dict[str, dict[tuple[str, str], str]] = {}
    for row in (row for row in report["rows"] if "verdict" in row):
        if "@" in row["over"]:  # another version of p2pkv is no rival
            continue
        mark = {"better": "*", "worse": "**"}.get(row["verdict"], "")
        text = f"{mark}{row['ratio']:.2f}{mark} ({row['low']:.2f}-{row['high']:.2f})"
        cells.setdefault(row["scenario"], {})[row["system"], row["figure"]] = text
    return table(["Scenario", *columns.values()], ([f"`{n}`", *map(own.get, columns)] for n, own in cells.items()))


def capacity_table(by_name: dict[str, Report]) -> str:
    """Return each system's capacity for each model and scenario, and p2pkv's ratios to the best rival."""
    columns = {
        "tokens_per_s_gpu": "Tokens/s per GPU",
        "longest_wait_s": "Longest wait, s",
        "recomputed_percent": "Recomputed, %",
        "overload_tokens_per_s_gpu": "Tokens/s per GPU at twice the sessions",
    }
    rows = []
    for report in by_name.values():
        over_rivals = [row for row in report["rows"] if "verdict" in row and is_rival(row["over"])]
        ratios = {(row["scenario"], row["system"]): row for row in over_rivals}
        for row in report["rows"]:
            if "capacity_in" not in row:
                continue
            case = f"`{row['capacity_in']}`, {layout_of(row)}"
            sessions = sessions_of(row)
            if row["high"]:
                sessions += f" ({row['low']:.0f}-{row['high']:.0f})"
            ratio = ratios.get((row["capacity_in"], row["system"]))
            ratio_cell = _capacity_ratio(ratio) if ratio else ""
            rows.append([case, f"`{row['system']}`", sessions, ratio_cell, *map(row.get, columns)])
    rows.sort(key=lambda cells: cells[0])
    return table(["Scenario", "System", "Sessions", "Ratio to the best rival", *columns.values()], rows)


def _capacity_ratio(row: Report) -> str:
    if row["ratio"] is None:
        return "-"
    bound = {"lower bound": "≥", "upper bound": "≤"}.get(row["verdict"], "")
    interval = f" ({row['low']:.2f}-{row['high']:.2f})" if row["high"] else ""
    return f"{bound}{row['ratio']:.2f}{interval}"


def single_points_table(report: Report) -> str:
    """Return the capacity scenarios that measure a single load instead of searching."""
    columns = {
        "sessions": "Sessions",
        "ttft_p90_s": "p90 TTFT, s",
        "tokens_per_s_gpu": "Tokens/s per GPU",
        "longest_wait_s": "Longest wait, s",
        "recomputed_percent": "Recomputed, %",
        "failed": "Failed",
    }
    points = [row for row in report["rows"] if "point_of" in row]
    rows = [[f"`{row['point_of']}`", f"`{row['system']}`", *map(row.get, columns)] for row in points]
    return table(["Scenario", "System", *columns.values()], rows)


def counts_table(by_name: dict[str, Report]) -> str:
    """Return the recomputed tokens of each model and fleet, with each cache's best routing policy."""
    rows = []
    for name, report in by_name.items():
        counts = [row for row in report["rows"] if "counts_of" in row and row["recomputed_percent"] is not None]
        worst_first = sorted(counts, key=lambda row: row["recomputed_percent"], reverse=True)
        best = {without_policy(row["system"]): row["recomputed_percent"] for row in worst_first}
        label = counts[0]["fleet"] + (", short pauses" if name.endswith("-regular") else "")
        rows.append([label, *(f"{best[system]:.1f}" if system in best else None for system in COUNTED_SYSTEMS)])
    return table(["Recomputed, %", *COUNTED_SYSTEMS.values()], sorted(rows, key=lambda row: str(row[0])))


TABLES: dict[str, Callable[[Report], str]] = {
    "faults": faults_table,
    "fleet": fleet_table,
    "hit": hit_table,
    "index": index_table,
    "node": node_table,
    "pool": pool_table,
    "restart": restart_table,
    "rivals": baselines_table,
    "sglang": sglang_table,
    "sim": gossip_table,
    "unshared": unshared_table,
}
"""The sections that show one report, by its name."""
BY_TRACE = {"capacity": capacity_table, "counts": counts_table, "hit-rate": hit_rate_table, "eviction": eviction_table}
EXTRACTS = {
    "headline": ("fleet", headline_table),
    "ratios": ("fleet", ratios_table),
    "single-points": ("capacity.points", single_points_table),
}
"""The sections that show more of a report, with its name."""
FLEET_PLOTS = {"fleet": ("workload", "fleet.svg"), "capacity.dense": ("capacity_in", "capacity.svg")}
"""The runs of the fleet benchmark whose plots are published, with the field that marks the rows of each one's table."""


def section(name: str, reports: dict[str, Report]) -> str:
    """Return the text of a generated section, with the date, machine and settings of its run."""
    if name == "targets":
        return targets_table(reports)
    if name in EXTRACTS:
        source, extract = EXTRACTS[name]
        return extract(reports[source]) if source in reports else "Not measured."
    runs = {file.partition(".")[2]: report for file, report in reports.items() if file.partition(".")[0] == name}
    if not runs:
        return "Not measured."
    report = next(iter(runs.values()))
    text = BY_TRACE[name](runs) if name in BY_TRACE else TABLES[name](report)
    settings = f" Non-default: {describe_overrides(report['overrides'], '`')}." if report.get("overrides") else ""
    dates = sorted({run["when"][:10] for run in runs.values()})
    cpus = sorted({run["cpu"] for run in runs.values()})
    return f"{text}\n\n*{' and '.join(dates)}, {' or '.join(cpus)}.{settings}*"


def render(page: str, reports: dict[str, Report]) -> str:
    """Return a page with each generated section rewritten."""
    return GENERATED.sub(lambda match: f"{match[1]}\n{section(match[2], reports)}\n\n{match[3]}", page)


def load(directory: Path) -> dict[str, Report]:
    """Return the reports in a directory, by file name."""
    return {file.stem: json.loads(file.read_text()) for file in sorted(directory.glob("*.json")) if file.stat().st_size}


def main() -> int:
    """Publish the new results and regenerate the docs."""
    new = {name: report for name, report in load(RESULTS).items() if name.partition(".")[0] in {*TABLES, *BY_TRACE}}
    if quick := [f"{name}.json" for name, report in new.items() if report.get("quick")]:
        print(f"error: quick runs are not published: {', '.join(quick)} in {RESULTS}", file=sys.stderr)
        print("hint: measure without --quick, or remove the file to keep the published result.", file=sys.stderr)
        return 1
    for name, report in new.items():
        if any(each["id"].endswith(".cpu_busy") and not each["ok"] for each in report["claims"]):
            print(f"error: invalid runs are not published: {name}.json was measured on busy CPUs", file=sys.stderr)
            return 1
        if any("counts_of" in row and row["recomputed_percent"] is None for row in report["rows"]):
            print(f"error: invalid runs are not published: a fleet fell behind in {name}.json", file=sys.stderr)
            return 1
    plots = []
    for name, (field, file) in FLEET_PLOTS.items():
        if name not in new:
            continue
        plot = RESULTS / name / file
        plots.append(plot)
        has_rows = any(field in row for row in new[name]["rows"])
        if not has_rows or not plot.exists():
            print(f"error: {name}.json needs the scenarios of its table, and {plot}", file=sys.stderr)
            print("hint: benchmarks/README.md has the commands.", file=sys.stderr)
            return 1
    sessions = sessions_plot(load(PUBLISHED) | new)  # it can reject the reports, so nothing is written before it
    for name, report in new.items():
        (PUBLISHED / f"{name}.json").write_text(json.dumps(report, indent=1) + "\n")
    reports = load(PUBLISHED)
    for name in PAGES:
        (DOCS / name).write_text(render((DOCS / name).read_text(), reports))
    for plot in plots:
        shutil.copy(plot, DOCS)
    if sessions:
        (DOCS / "sessions.svg").write_text(sessions)
    print(f"published {len(new)} new result(s), and regenerated {', '.join(PAGES)}")
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
