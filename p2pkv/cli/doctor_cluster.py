"""``p2pkv doctor --cluster``: what every node says, asked through one agent, and what does not fit together."""

from __future__ import annotations

import json
from typing import Any

from p2pkv.cli.endpoint import Endpoint, plain
from p2pkv.cli.status import findings, show
from p2pkv.config import Config


def examine_cluster(agent: str, config: Config, *, as_json: bool) -> bool:
    """Print the report; whether there is no error in it."""
    told = Endpoint(agent, config).get("/v1/doctor")
    if as_json:
        print(json.dumps(told))
    else:
        show([*_nodes(told), *findings(told["findings"])])
    return not any(each["level"] == "error" for each in told["findings"])


def _nodes(told: dict[str, Any]) -> list[str]:
    lines = [f"{'node':<18}{'address':<24}{'version':<10}{'state':<10}{'rtt':>9}{'clock':>10}{'MTU':>7}"]
    for row in told["nodes"]:
        begin = f"{row['node']:<18}{plain(row['address']):<24}"
        if row["why"]:
            lines.append(f"{begin}no answer: {plain(row['why'])}")
            continue
        figures = f"{row['rtt_ms']:.1f} ms", f"{row['clock_ms']:+.0f} ms", str(row["mtu"] or "?")
        lines.append(
            f"{begin}{plain(row['version']):<10}{plain(row['state']):<10}{figures[0]:>9}{figures[1]:>10}{figures[2]:>7}"
        )
    silent = sum(bool(row["why"]) for row in told["nodes"])
    return [*lines, f"{told['node']} has asked {len(told['nodes'])} nodes; {len(told['nodes']) - silent} answer."]
