"""Benchmarks run default agents, and disclose every exception."""

import io
import json
import subprocess
from pathlib import Path

import msgspec

from p2pkv.bench.fleet.names import Connector
from p2pkv.bench.report import make_report, write_tables
from p2pkv.config import Config
from p2pkv.launch.child import clean_environment
from p2pkv_benchmarks import faults, fetch, stress
from p2pkv_benchmarks.harness.agents import fleet
from p2pkv_benchmarks.hit_rate import run as hit_rate
from p2pkv_benchmarks.node import run as node
from p2pkv_benchmarks.pool import run as pool
from p2pkv_benchmarks.single import plans, results


def differences(actual, default, path=()):
    if isinstance(default, dict) and default:
        return {name for key in default for name in differences(actual[key], default[key], (*path, key))}
    return set() if actual == default else {".".join(path)}


def test_benchmark_agent_differs_from_the_default_only_in_size_and_place():
    with fleet() as agents:
        command = agents.start("a", capacity_bytes=16 << 20, transport="auto").command
    shown = json.loads(subprocess.check_output([*command, "--show-config"], env=clean_environment()))
    changed = differences(shown, json.loads(msgspec.json.encode(Config())))
    assert changed == {"state_dir", "engine.socket", "store.capacity", "peer.port", "http.port"}


def test_overrides_are_in_both_outputs():
    report, out = make_report("x", [], [], overrides={"agents": {"a.b": "1"}}), io.StringIO()
    write_tables(report, out)
    assert "non-default settings: a.b=1 (agents)" in out.getvalue()
    assert json.loads(report.to_json())["overrides"] == {"agents": {"a.b": "1"}}


def test_overrides_are_documented():
    page = (Path(__file__).parents[2] / "benchmarks/README.md").read_text()
    groups = [each for bench in (faults, hit_rate, node, pool, stress) for each in bench.OVERRIDES.values()]
    groups += results.overrides(plans.hit(None, list(Connector), quick=False)).values()
    for settings in *groups, fetch.NIXL_SETTINGS:
        for name, value in settings.items():
            assert f"`{name}={value}`" in page
