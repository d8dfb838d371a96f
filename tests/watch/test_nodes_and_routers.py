"""How the dashboards and commands count and name nodes, in a cell with a router."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.cluster.agents import AgentProcess, Cluster, eventually
from tests.cluster.blocks import blocks_of, new_keys
from tests.router.engines import Engine
from tests.router.process import RouterProcess
from tests.watch.chromium import Browser
from tests.watch.prometheus import FILES, Prometheus, program, promtool
from tests.watch.simulated import served, simulated_cell

SIZE = 65_536


def targets(dashboard: str) -> Iterator[tuple[str, str, str]]:
    """Yield the panel's title, the expression for all jobs and nodes, and the legend of each query."""
    for panel in json.loads((FILES / f"dashboards/{dashboard}.json").read_text())["panels"]:
        for target in panel.get("targets", ()):
            expression = re.sub(r'"\$[a-z]+"', '".*"', target["expr"]).replace("$__rate_interval", "5s")
            yield panel["title"], expression, target["legendFormat"]


def expression_of(dashboard: str, title: str) -> str:
    [expression] = [expression for each, expression, _ in targets(dashboard) if each == title]
    return expression


def legends(prometheus: Prometheus, expression: str, legend: str) -> set[str]:
    """Return the legend's entries, as Grafana fills them in."""
    template = legend.replace("{{", "{").replace("}}", "}")
    return {template.format_map({"node_name": ""} | row["metric"]).strip() for row in prometheus.query(expression)}


def check(tmp_path: Path, series: dict[str, int], expression: str, expected: dict[str, float]) -> None:
    test: dict[str, Any] = {"input_series": [{"series": name, "values": str(n)} for name, n in series.items()]}
    samples = [{"labels": labels, "value": n} for labels, n in expected.items()]
    test["promql_expr_test"] = [{"expr": expression, "exp_samples": samples}]
    (file := tmp_path / "test.json").write_text(json.dumps({"tests": [test]}))
    promtool("test", "rules", file)


def output(agent: AgentProcess, *arguments: str) -> str:
    command = [sys.executable, "-m", "p2pkv.cli", *arguments, "--agent", f"127.0.0.1:{agent.http_port}"]
    return subprocess.run(command, capture_output=True, text=True, timeout=120).stdout


@pytest.mark.cluster
def test_grafana_names_nodes_and_commands_count_them(cluster: Cluster, tmp_path: Path) -> None:
    program("prometheus")
    disk = {"disk.path": tmp_path / "disk", "disk.capacity": "256MiB", "disk.write": "through"}
    [first] = cluster.start(settings={"peer.name": "gpu-1", **disk})
    [second] = cluster.start(seeds=(first.address,), settings={"peer.name": "gpu-2"})
    keys = new_keys(4)
    assert all(first.open().put(keys, blocks_of(keys, SIZE), deadline_ms=30_000))
    with (
        Engine("a") as a,
        Engine("b") as b,
        RouterProcess([f"{a.address}={second.node}", b.address], f"peer.seeds={first.address}") as router,
        Prometheus(tmp_path, [router.port, first.http_port, second.http_port]) as prometheus,
    ):
        expected = {
            "Disk in use": {"gpu-1"},
            "Available memory": {"gpu-1", "gpu-2"},
            "Unreachable peers": {"gpu-1", "gpu-2"},
            "Requests by engine": {f"gpu-2 http://{a.address}", f"http://{b.address}"},
        }
        queries = {title: query for title, *query in [*targets("p2pkv"), *targets("router")]}

        def shown() -> dict[str, set[str]]:
            return {title: legends(prometheus, *queries[title]) for title in expected}

        eventually(lambda: shown() == expected, 30, why="the legends name the nodes")
        eventually(lambda: prometheus.query(f"({expression_of('p2pkv', 'Disk in use')}) > 0 < 1"), 30)
        eventually(lambda: first.metric('p2pkv_peers{state="alive"}') == 2, 30)
        assert "queried 1 node and 1 router; 2 responded." in output(first, "doctor", "--cluster")
        assert ": 2 of 2 nodes," in output(first, "top", "--count", "1")


def test_no_legend_shows_only_an_address_or_an_id() -> None:
    for title, _, legend in [*targets("p2pkv"), *targets("router")]:
        assert not re.search(r"{{(instance|node|endpoint)}}", legend) or "{{node_name}}" in legend, title


def test_legend_survives_a_restarted_agent(tmp_path: Path) -> None:
    series = {
        'p2pkv_agent_info{instance="new:1", node_name="gpu-1", epoch="1"}': 1,
        'p2pkv_agent_info{instance="new:1", node_name="gpu-1", epoch="2"}': 1,
        'p2pkv_memory_available_bytes{instance="new:1"}': 7,
    }
    expected = {'{instance="new:1", node_name="gpu-1"}': 7.0}
    check(tmp_path, series, expression_of("p2pkv", "Available memory"), expected)


def test_backlog_panel_shows_what_autoscalers_see(tmp_path: Path) -> None:
    expression = expression_of("router", "Backlog by model")
    rule = yaml.safe_load((FILES / "recording-rules.yaml").read_text())["groups"][0]["rules"][0]
    assert "".join(expression.split()) == "".join(rule["expr"].split())
    series = {
        'vllm:num_requests_waiting{model_name="a"}': 1,
        'p2pkv_router_num_requests_waiting{model_name="a"}': 16,
        'sglang:num_queue_reqs{model_name="b"}': 3,
    }
    check(tmp_path, series, expression, {'{model_name="a"}': 17, '{model_name="b"}': 3})


def test_dashboard_lists_routers_but_does_not_count_them() -> None:
    cell = simulated_cell(5, racks=1)
    for row in cell.nodes[3:]:
        row.router, row.vitals = True, None
    cell.nodes[4].state = "unreachable"
    with Browser() as browser, served(cell) as url:
        browser.open(url)
        browser.until("document.querySelectorAll('#ring .node').length > 0")
        assert browser.ask("['nodes', 'nodes-of'].map((id) => document.getElementById(id).textContent)") == [
            "3",
            "Nodes",
        ]
        assert browser.ask("document.querySelectorAll('#ring .node').length") == 3
        browser.ask("document.getElementById('all').closest('details').open = true")
        browser.until("document.getElementById('all').textContent.split('(router)').length === 3")
        assert browser.complaints == []
