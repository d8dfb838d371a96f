"""Tests of the chart's alerts and dashboards, with promtool and with Prometheus scraping real agents."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.agents import Cluster, eventually, wait_for_holder
from tests.cluster.blocks import blocks_of, new_keys
from tests.router.engines import Engine
from tests.router.process import RouterProcess
from tests.watch.pages import PAGE, documented
from tests.watch.prometheus import FILES, RULES, Prometheus, alerts, program, promtool

DASHBOARDS = sorted((FILES / "dashboards").glob("*.json"))
RARE = (
    "p2pkv_disk_used_bytes",
    "p2pkv_evictions_total",
    "p2pkv_prompt_tokens_by_source_total",
    "p2pkv_saved_prompt_",
    "p2pkv_capacity_curve_warming_up",
)
"""Metrics whose queries are empty without a disk or evictions, until vLLM reports its prompts, or during warm-up."""


def queries(dashboard: Path) -> Iterator[str]:
    for panel in json.loads(dashboard.read_text())["panels"]:
        for target in panel.get("targets", ()):
            yield target["expr"]


def test_promtool_accepts_the_rules() -> None:
    promtool("check", "rules", RULES)


def test_each_alert_fires_when_it_should() -> None:
    tests = Path(__file__).with_name("alerts.test.yaml")
    promtool("test", "rules", tests)
    untested = [alert["alert"] for alert in alerts() if alert["alert"] not in tests.read_text()]
    assert untested == []


def test_grafana_starts_with_the_hit_rate_and_marks_an_incomplete_one(tmp_path: Path) -> None:
    engine, peer, computed = (
        f'prompt_tokens_by_source_total{{source="{name}"}}' for name in ("engine", "peer", "computed")
    )
    unreported = "unreported_prompt_tokens_total"
    idle = dict.fromkeys(("ready", engine, peer, computed, unreported), 0)
    busy = {engine: 4, peer: 3, computed: 3}
    cases = [  # increases per minute; the percentage if it is complete, and if it is not
        ({}, [None, None]),
        (busy, [70, None]),
        (busy | {unreported: 1}, [None, 70]),
        ({unreported: 1}, [None, None]),
    ]
    check_panels(tmp_path, slice(1, 2), idle, cases, scale=100)


def test_grafana_marks_incomplete_savings(tmp_path: Path) -> None:
    tokens, seconds, untimed = (f"saved_prompt_{name}_total" for name in ("tokens", "seconds", "untimed_tokens"))
    unconfirmed = "unconfirmed_tokens_total"
    idle = dict.fromkeys(("ready", tokens, seconds, untimed, unconfirmed), 0)
    cases = [  # increases per minute; the tokens, their lower bound, the seconds and their lower bound
        ({}, [0, None, 0, None]),
        ({tokens: 9, seconds: 2}, [90, None, 20, None]),
        ({tokens: 9, untimed: 9}, [90, None, None, None]),
        ({tokens: 9, seconds: 2, untimed: 1}, [90, None, None, 20]),
        ({tokens: 9, seconds: 2, unconfirmed: 1}, [None, 90, None, 20]),
        ({unconfirmed: 9}, [None] * 4),
    ]
    check_panels(tmp_path, slice(2, 4), idle, cases)


def check_panels(tmp_path: Path, which: slice, idle: dict[str, int], cases: list, scale: int = 1) -> None:
    """Check what some panels of the agents' dashboard show for each case's counters."""
    panels = json.loads((FILES / "dashboards/p2pkv.json").read_text())["panels"][which]
    assert {panel["fieldConfig"]["defaults"]["noValue"] for panel in panels} == {"unknown"}
    targets = [target["expr"] for panel in panels for target in panel["targets"]]
    expressions = [re.sub(r'"\$\w+"', '".*"', each).replace("$__range", "10m") for each in targets]
    tests = [
        {
            "interval": "1m",
            "input_series": [{"series": f"p2pkv_{name}", "values": f"0+{n}x20"} for name, n in (idle | rates).items()],
            "promql_expr_test": [
                {
                    "expr": f"round({scale} * ({each}))",
                    "eval_time": "20m",
                    "exp_samples": [{"labels": "{}", "value": n}] * (n is not None),
                }
                for each, n in zip(expressions, shown, strict=True)
            ],
        }
        for rates, shown in cases
    ]
    (file := tmp_path / "tests.json").write_text(json.dumps({"tests": tests}))
    promtool("test", "rules", file)


def test_alerts_and_dashboards_name_only_metrics_that_exist() -> None:
    known = documented()
    histograms = {name + end for name, shown in known.items() if shown.kind == "histogram"
                  for end in ("_bucket", "_count", "_sum")}  # fmt: skip
    used = [alert["expr"] for alert in alerts()] + [each for path in DASHBOARDS for each in queries(path)]
    used += re.findall(r"\| `(.*p2pkv_.*\(.*)` \|", PAGE.read_text())
    assert len(used) > 30
    assert {name for each in used for name in re.findall(r"p2pkv_\w+", each)} <= known.keys() | histograms


def test_every_alert_has_a_summary_and_a_runbook_link() -> None:
    runbook = PAGE.with_name("runbook.md")
    text = runbook.read_text() if runbook.exists() else ""
    anchors = {
        re.sub(r"[^a-z0-9]+", "-", heading.lower()).strip("-") for heading in re.findall(r"^#+ (.*)$", text, re.M)
    }
    anchors.update(re.findall(r"""(?:{ ?#|id=")([\w-]+)""", text))
    for alert in alerts():
        assert alert["annotations"]["summary"]
        anchor = re.sub(r"(?<=[a-z])(?=[A-Z])", "-", alert["alert"]).lower()
        assert alert["annotations"]["runbook_url"] == f"docs/runbook.md#{anchor}"
        assert not text or anchor in anchors, f"docs/runbook.md has no entry {anchor}"


@pytest.mark.cluster
def test_prometheus_scrapes_a_cell_and_an_alert_fires_when_an_agent_is_killed(cluster: Cluster, tmp_path: Path) -> None:
    program("prometheus")
    agents = cluster.start(3)
    cluster.connected()
    first, second, third = agents
    with (
        Engine("a") as engine,
        RouterProcess([], f"router.prefill_endpoints={engine.address}", "router.queue_size=1") as router,
        Prometheus(tmp_path, [router.port, *(each.http_port for each in agents)]) as prometheus,
    ):
        eventually(lambda: len(prometheus.query("p2pkv_ready == 1")) == 3, 30)
        keys = new_keys(2)
        assert all(second.open().put(keys, blocks_of(keys, 65_536), deadline_ms=30_000))
        cache = first.open()
        wait_for_holder(cache, keys, second)
        assert all(cache.get_into(keys, [bytearray(65_536) for _ in keys], deadline_ms=10_000))
        assert cache.match(new_keys(3), deadline_ms=10_000).anywhere == 0
        eventually(lambda: json.loads(first.http("/v1/status")[1])["curve"], 30)
        for expression in (each for path in DASHBOARDS for each in queries(path)):
            now = re.sub(r'"\$[a-z]+"', '".*"', expression).replace("$__range", "1h")
            now = re.sub(r"\$\w+(?=\])", "5s", now)
            if any(name in now for name in RARE):
                prometheus.query(now)
            else:
                eventually(lambda now=now: prometheus.query(now), 30, why=now)  # type: ignore[misc]
        down = {("P2pkvAgentDown", f"127.0.0.1:{third.http_port}")}

        def fires() -> set[tuple[str, str]]:
            return {(alert, instance) for alert, instance in prometheus.firing() if alert == "P2pkvAgentDown"}

        eventually(lambda: not fires(), 30, why="all are up")
        third.kill()
        eventually(lambda: fires() == down, 30, why="the alert fires for the one that was killed")
