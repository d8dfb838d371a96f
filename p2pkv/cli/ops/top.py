"""``p2pkv top``: a live terminal view of each node's usage, hit rate and throughput."""

from __future__ import annotations

import shutil
import sys
import time
from typing import Annotated, Any, Final

import typer

from p2pkv.cli.checks.base import size
from p2pkv.cli.durations import duration_option
from p2pkv.cli.endpoint import AgentOption, ConfigOption, Endpoint, plain
from p2pkv.cli.ops.status_hit_rate import hit_lines
from p2pkv.errors import Unavailable

HOME: Final = "\x1b[H"
CLEAR_LINE: Final = "\x1b[K"
CLEAR_BELOW: Final = "\x1b[J"
FIRST_SNAPSHOT_DELAY_S: Final = 2.5
"""Seconds to wait before printing the first snapshot when the output is piped. Throughput is known only after each node
has been sampled twice.
"""
FLOWS_SHARE: Final = 3
"""The list of transfers between nodes may take up at most ``1 / FLOWS_SHARE`` of the screen height."""
PIPED_LINES: Final = 60
TEXT_CHARS: Final = 89
"""Width of the text beside a title, with which a line is as wide as the node table."""
NAME_CHARS: Final = 20
"""Maximum number of characters of a node's name or address shown in the node table."""


def top(
    agent: AgentOption = "",
    interval: Annotated[float, duration_option("--interval", 0.2, 3_600, "Refresh interval.")] = 2.0,
    count: Annotated[int, typer.Option("--count", "-n", min=0, help="Exit after this many refreshes; 0: never.")] = 0,
    config: ConfigOption = None,
) -> None:
    """Show live usage, hit rate and throughput for all nodes, and the transfers between them. Press Ctrl-C to exit.

    Nodes with problems come first, then the busiest. Piped output is a series of snapshots without escape codes.
    """
    endpoint, live, refreshes = Endpoint(agent, config), sys.stdout.isatty(), 0
    if live:
        print("\x1b[2J", end="")
    else:
        endpoint.get("/v1/cell")
        time.sleep(FIRST_SNAPSHOT_DELAY_S)
    while True:
        try:
            lines = render(endpoint.get("/v1/cell"), shutil.get_terminal_size().lines - 1 if live else PIPED_LINES)
        except Unavailable as error:
            if not refreshes:
                raise
            lines = [f"{time.strftime('%H:%M:%S')}  {plain(error.problem)}"]  # the agent may be restarting
        refreshes += 1
        width = shutil.get_terminal_size((100, 24)).columns
        if live:
            print(HOME + "".join(f"{line[:width]}{CLEAR_LINE}\n" for line in lines) + CLEAR_BELOW, end="", flush=True)
        else:
            print("\n".join(lines) + "\n", flush=True)
        if count and refreshes >= count:
            return
        time.sleep(interval)


def render(cell: dict[str, Any], height: int) -> list[str]:
    """Render the current state of all nodes in the cluster as at most ``height`` lines of text."""
    names = {row["node"]: node_label(row) for row in cell["nodes"]}
    agents = [row for row in cell["nodes"] if not row["router"]]
    alive = sum(row["state"] == "alive" or row["self"] for row in agents)
    lines = [
        f"{time.strftime('%H:%M:%S')}  cell {plain(cell['cell'])}: {alive} of {len(agents)} nodes, "
        f"throughput {rate(cell['flowing_bytes_per_s'])}",
        *(f"{'' if i else 'hit rate':<10}{plain(line)}" for i, line in enumerate(hit_lines(cell, TEXT_CHARS))),
        *(f"{'' if i else 'pool':<10}{line}" for i, line in enumerate(pool_lines(cell["pool"]))),
        "",
        f"{'node':<28}{'state':<15}{'memory':>8}{'disk':>7}{'engines':>9}{'hit rate':>10}{'fetched':>11}{'served':>11}",
    ]
    flows = sorted(cell["flows"], key=lambda flow: -flow["bytes_per_s"])[: max(1, height // FLOWS_SHARE)]
    node_rows = max(1, height - len(lines) - (len(flows) + 3 if flows else 1))
    busy = {row["node"]: row["pulls_bytes_per_s"] + row["gives_bytes_per_s"] for row in cell["nodes"]}
    order = sorted(cell["nodes"], key=lambda row: (row["state"] == "alive", not _problem(row), -busy[row["node"]]))
    for row in order[:node_rows]:
        stats = row["vitals"]
        usage = f"{'?':>8}{'?':>7}{'?':>9}{'?':>10}"
        if stats is not None:
            full = f"{100 * stats['live_bytes'] / max(1, stats['arena_bytes']):.0f} %"
            disk = f"{100 * stats['disk_live_bytes'] / stats['disk_bytes']:.0f} %" if stats["disk_bytes"] else "-"
            usage = f"{full:>8}{disk:>7}{stats['engines']:>9}{_node_hit_rate(stats):>10}"
        state = _problem(row) or ("this node" if row["self"] else row["state"])
        if state == "alive" and row["router"]:
            state = "router"
        throughput = f"{rate(row['pulls_bytes_per_s']):>11}{rate(row['gives_bytes_per_s']):>11}"
        lines.append(f"{names[row['node']]:<28}{plain(state):<15}{usage}{throughput}")
    if omitted := order[node_rows:]:
        routers = sum(row["router"] for row in omitted)
        counts = {"node": len(omitted) - routers, "router": routers}
        lines.append(
            " ".join(f"and {count} more {noun}{'s' * (count != 1)}" for noun, count in counts.items() if count)
        )
    if flows:
        lines += ["", "transfers (reader <- source)"]
        lines += [
            f"{names.get(flow['reader'], flow['reader'])} <- {names.get(flow['source'], flow['source'])}  "
            f"{rate(flow['bytes_per_s'])}"
            for flow in flows
        ]
    return lines[:height]


def pool_lines(pool: dict[str, Any]) -> list[str]:
    """Describe the cell's distinct bytes and forwarding traffic."""
    stored = f"{size(pool['stored_bytes'])} stored on {pool['nodes']} node{'s' * (pool['nodes'] != 1)}"
    lines = [f"{size(pool['distinct_bytes'])} distinct of {stored}, duplication {pool['duplication']:.2f}"]
    moving = f"moving {rate(pool['moved_bytes_per_s'])}" if pool["moved_bytes_per_s"] else "no recent moves"
    lines.append(f"{moving}; {size(pool['forwarded_bytes'])} forwarded, {size(pool['returned_bytes'])} returned")
    if pool["reporting_nodes"] < pool["nodes"]:
        lines.append(f"extrapolated from the {pool['reporting_nodes']} of {pool['nodes']} nodes that have reported")
    return lines


def _node_hit_rate(stats: dict[str, Any]) -> str:
    """Return a node's recent hit rate, a dash if it had no prompts, or a question mark if the rate is unknown."""
    hit_rate = stats["hit_rate"]
    if hit_rate is None:
        return "-" if stats["hit_rate_complete"] else "?"
    return f"{100 * hit_rate:.1f} %"


def _problem(row: dict[str, Any]) -> str:
    """Return a live node's most important problem, or an empty string if it has none."""
    stats = row["vitals"]
    if stats is None or row["state"] != "alive":
        return ""
    if failing := stats["failing_tiers"]:
        return "disk failing" if "ssd" in failing else f"{failing[0]} failing"
    return "draining" if stats["draining"] else ""


def node_label(row: dict[str, Any]) -> str:
    """Return a node's display label: its name followed by the first six digits of its ID. A node without a name is
    shown by its address.

    A name that is too long is shortened by removing its domain, and then by removing leading characters. The end is
    kept because nodes in the same pool usually differ only in their suffix.
    """
    name = plain(row["name"])
    if len(name) > NAME_CHARS:
        name = name.partition(".")[0]
    if len(name) > NAME_CHARS:
        name = ".." + name[2 - NAME_CHARS :]
    return f"{name or plain(row['address'])[:NAME_CHARS]} {row['node'][:6]}"


def rate(bytes_per_s: float) -> str:
    """Format a throughput in B/s, kB/s, MB/s or GB/s."""
    for unit, name in ((1e9, "GB/s"), (1e6, "MB/s"), (1e3, "kB/s")):
        if bytes_per_s >= unit:
            return f"{bytes_per_s / unit:.1f} {name}"
    return "-" if not bytes_per_s else f"{bytes_per_s:.0f} B/s"
