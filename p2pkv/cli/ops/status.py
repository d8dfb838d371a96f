"""``p2pkv status``: show a node's state, its problems and suggested fixes on one screen."""

from __future__ import annotations

import json
import os
import shutil
import textwrap
from collections.abc import Iterable
from typing import Any, Final

import typer

from p2pkv.cli.checks.base import size
from p2pkv.cli.endpoint import AgentOption, ConfigOption, Endpoint, JsonOption, node_text, plain
from p2pkv.cli.ops.status_hit_rate import bar, curve_lines, hit_lines, miss_lines, saved_lines
from p2pkv.cli.ops.top import pool_lines

COLOURS: Final = {"error": "red", "warning": "yellow", "note": "blue"}
DAY_S: Final = 86_400
MARGIN: Final = 11
LEFT_BEHIND: Final = {
    "hbm": "exist only in this node's engines (HBM), and are lost with them.",
    "dram": "exist only in this node's memory, and are lost unless the stopping agent writes them to a lower tier.",
    "ssd": "exist only on this node's disk: they return after a restart, and are lost if the node is removed.",
}


def status(agent: AgentOption = "", config: ConfigOption = None, json_: JsonOption = False) -> None:
    """Show the cell's hit rate, misses by cause and capacity curve, and a node's tier usage, engines, peers and
    problems. Exits with 1 if any problem is an error.
    """
    endpoint = Endpoint(agent, config)
    report, drain = endpoint.get("/v1/status"), endpoint.get("/v1/drain")
    if json_:
        print(json.dumps(report | {"drain": drain}))
    else:
        show([*_screen(report, drain), *findings(report["findings"])])
    raise typer.Exit(1 if any(each["level"] == "error" for each in report["findings"]) else 0)


def show(lines: Iterable[str]) -> None:
    """Print lines to standard output. Colors are omitted if the terminal does not support them or ``NO_COLOR``
    is set.
    """
    no_color = os.environ.get("NO_COLOR") or os.environ.get("TERM") == "dumb"  # no-color.org
    typer.echo("\n".join(lines), color=False if no_color else None)


def _screen(report: dict[str, Any], drain: dict[str, Any]) -> list[str]:
    uptime = format_duration(report["uptime_s"])
    rows = [
        *_titled("hit rate", hit_lines(report, _width() - MARGIN)),
        *_titled("saved", saved_lines(report, _width() - MARGIN)),
        ("node", f"{node_text(report)} at {report['address']}, cell {report['cell']}, p2pkv {report['version']}"),
        (
            "state",
            f"{report['state']}, up for {uptime}; transports {', '.join(report['transports'])}",
        ),
    ]
    if drain["state"] != "no":
        rows += [("drain", drain_progress(drain)), *(("", line) for line in left_behind(drain))]
    for tier in report["tiers"]:
        if not tier["bytes"]:
            rows.append((tier["tier"], f"{size(tier['used_bytes'])} in {tier['blocks']} blocks, without a limit"))
            continue
        full = bar(tier["used_bytes"] / tier["bytes"])
        detail = f"{size(tier['used_bytes'])} of {size(tier['bytes'])} in {tier['blocks']} blocks"
        rows.append((tier["tier"], f"{full} {detail}, {size(tier['pinned_bytes'])} pinned"))
    if report["memory_short"]:
        rows.append(("", "memory is short: GPU pages add to the arena, and are saved only before their reuse"))
    if report["shared_storage"] and all(tier["tier"] != "shared" for tier in report["tiers"]):
        rows.append(("shared", "configured; the node with the lowest ID reports its size"))
    rows += _titled("disks", disk_lines(report))
    if memory := report["memory"]:
        rows.append(("memory", _kept_text(memory)))
    rows.append(("reads", _reads_text(report)))
    rows += _titled("pool", pool_lines(report["pool"]))
    rows.append(("engines", _engines_text(report)))
    rows.append(("peers", ", ".join(f"{count} {state}" for state, count in report["peers"].items())))
    rows += _titled("computed", miss_lines(report, _width() - MARGIN))
    rows += _titled("capacity", curve_lines(report, _width() - MARGIN))
    return [f"{name:<{MARGIN}}{plain(text)}" for name, text in rows]


def disk_lines(report: dict[str, Any]) -> list[str]:
    """Return the bytes written per day: in total, and for each disk in the units of endurance ratings."""
    disks = report["disks"]
    if not disks:
        return []
    written = size(sum(disk["written_bytes"] for disk in disks))
    per_day = size(sum(disk["written_bytes_per_day"] for disk in disks))
    basis = "projected" if report["uptime_s"] < DAY_S else "on average"
    lines = [f"{written} written in {format_duration(report['uptime_s'])}: {per_day} per day {basis}"]
    for disk in disks:
        line = f"{disk['path']}: {disk['state']}"
        if disk["file_system_bytes"]:
            daily_bytes = disk["written_bytes_per_day"]
            line += f", {size(daily_bytes)} per day ({daily_bytes / disk['file_system_bytes']:.2f} DWPD)"
        lines.append(line)
    return lines


def _engines_text(report: dict[str, Any]) -> str:
    names = report["engine_names"]
    count = f"{len(names)} engine{'s' * (len(names) != 1)}"
    return f"{count}: {', '.join(names[:8])}" if names else count


def _titled(title: str, lines: Iterable[str]) -> list[tuple[str, str]]:
    return [("" if i else title, line) for i, line in enumerate(lines)]


def _width() -> int:
    return max(60, min(shutil.get_terminal_size((100, 24)).columns, 140))


def _kept_text(memory: dict[str, Any]) -> str:
    parts = [
        "kept across restarts" if memory["kept"] else "not kept",
        f"cold start: {memory['cold_start']}" if memory["cold_start"] else f"adopted {memory['adopted_blocks']} blocks",
    ]
    pending = {"unverified_blocks": "not yet verified", "fenced_slots": "slots in quarantine"}
    return "; ".join(parts + [f"{memory[name]} {text}" for name, text in pending.items() if memory[name]])


def drain_progress(drain: dict[str, Any]) -> str:
    """Return a one-line summary of a drain's progress."""
    offered = drain["asked"] + drain["refused"]
    detail = f"handed over {drain['came']} of {offered} blocks ({size(drain['came_bytes'])})"
    return f"{drain['state']}, {detail} in {drain['took_s']:.0f} s" + (f": {drain['why']}" if drain["why"] else "")


def left_behind(drain: dict[str, Any]) -> list[str]:
    """Return output lines that describe the blocks and retention leases that exist only on a drained node. The list is
    empty if there are none.
    """
    counts = drain["left_behind"]
    lines = [f"{counts[tier]} blocks {fate}" for tier, fate in LEFT_BEHIND.items() if counts.get(tier)]
    if lines:
        lines += map(plain, drain["advice"])
    if leases := drain["leases_left"]:
        lines.append(f"No peer took over {leases} retention leases. They end unless this agent restarts with its data.")
    return lines


def format_duration(seconds: float) -> str:
    """Format a duration in seconds, minutes, hours or days."""
    for unit, name in ((86_400, "d"), (3_600, "h"), (60, "min")):
        if seconds >= unit:
            return f"{seconds / unit:.1f} {name}"
    return f"{seconds:.0f} s"


def findings(found: list[dict[str, Any]]) -> list[str]:
    """Format diagnostic findings as lines, each followed by its suggested fix."""
    if not found:
        return ["", "No problems found."]
    width = _width()
    lines = [""]
    for each in found:
        mark = typer.style(f"{each['level']:<{MARGIN}}", fg=COLOURS.get(each["level"]))
        text = f"{plain(each['text'])} [p2pkv-{plain(each['name'])}]"
        first, *rest = textwrap.wrap(text, width - MARGIN, break_long_words=False, break_on_hyphens=False)
        todo = textwrap.wrap(plain(each["todo"]), width - MARGIN - 3, break_long_words=False, break_on_hyphens=False)
        lines += [mark + first, *(" " * MARGIN + line for line in rest)]
        lines += [" " * MARGIN + ("   " if i else "-> ") + line for i, line in enumerate(todo)]
    return [*lines, "", "The names in brackets are sections of docs/runbook.md."]


def _reads_text(report: dict[str, Any]) -> str:
    """Return this node's reads in blocks. Engines read only what their lookups found, so a share would mislead."""
    got = report["got"]
    requested = sum(got.values())
    if not requested:
        return "no blocks requested on this node yet, not counting p2pkv verify"
    remote = "peers or shared storage" if report["shared_storage"] else "peers"
    unserved = requested - got["local"] - got["peer"]
    return f"blocks since startup: {got['local']:,} local, {got['peer']:,} from {remote}, {unserved:,} not served"
