"""``p2pkv doctor --cluster``: query all nodes through one agent and report problems and inconsistencies."""

from __future__ import annotations

import json
from typing import Any

from p2pkv.cli.endpoint import Endpoint, node_text, plain
from p2pkv.cli.ops.status import findings, show
from p2pkv.config import Config


def examine_cluster(agent: str, config: Config, *, as_json: bool) -> bool:
    """Print the cluster report, and return True if it contains no errors."""
    report = Endpoint(agent, config).get("/v1/doctor")
    if as_json:
        print(json.dumps(report))
    else:
        show([*_nodes(report), *findings(report["findings"])])
    return not any(each["level"] == "error" for each in report["findings"])


def _nodes(report: dict[str, Any]) -> list[str]:
    width = 2 + max((len(node_text(row)) for row in report["nodes"]), default=len("node"))
    lines = [f"{'node':<{width}}{'address':<24}{'version':<10}{'state':<10}{'rtt':>9}{'clock':>10}{'MTU':>7}"]
    for row in report["nodes"]:
        prefix = f"{node_text(row):<{width}}{plain(row['address']):<24}"
        if row["why"]:
            lines.append(f"{prefix}unreachable: {plain(row['why'])}")
            continue
        figures = f"{row['rtt_ms']:.1f} ms", f"{row['clock_ms']:+.0f} ms", str(row["mtu"] or "?")
        lines.append(
            f"{prefix}{plain(row['version']):<10}{plain(row['state']):<10}{figures[0]:>9}{figures[1]:>10}{figures[2]:>7}"
        )
    unreachable = sum(bool(row["why"]) for row in report["nodes"])
    queried = len(report["nodes"])
    routers = sum(row["router"] for row in report["nodes"])
    nodes = queried - routers
    whom = f"{nodes} node{'s' * (nodes != 1)}"
    if routers:
        whom += f" and {routers} router{'s' * (routers != 1)}"
    return [*lines, f"{node_text(report)} queried {whom}; {queried - unreachable} responded."]
