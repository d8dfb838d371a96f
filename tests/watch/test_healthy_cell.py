"""No alert and no warning fires in a real cell that is healthy and full, and they do fire when it loses prompts.

Each scrape stands for one minute, and promtool evaluates the chart's unchanged rules over them.
"""

from __future__ import annotations

import json
import re
import socket
from pathlib import Path

import pytest

from tests.cluster.agents import AgentProcess, Cluster, eventually, make_layout
from tests.cluster.blocks import blocks_of, new_keys
from tests.watch.prometheus import RULES, program, promtool

pytestmark = pytest.mark.cluster

BLOCK = 65_536
SESSION_BLOCKS = 32
MINUTES = 80
"""Longer than any rule's window or `for`."""
HOST_MEMORY = ("p2pkv_memory_available_bytes", "memory-short")
"""The metric and the finding that depend on the machine's other processes."""


class Recording:
    """The scraped values of the metrics that the rules use."""

    def __init__(self) -> None:
        self._names = set(re.findall(r"p2pkv_\w+", RULES.read_text())).difference(HOST_MEMORY)
        self._minutes: list[dict[str, str]] = []

    def scrape(self, agents: list[AgentProcess]) -> None:
        samples = {}
        for agent in agents:
            target = f'job="cell",instance="{agent.name}"'
            samples[f"up{{{target}}}"] = str(int(agent.alive))
            page = agent.http("/metrics")[1].decode() if agent.alive else ""
            for name, labels, value in re.findall(r"^(\w+)(?:{(.*)})? (\S+)$", page, re.MULTILINE):
                if name in self._names:
                    samples[f"{name}{{{target},{labels}}}"] = value
        self._minutes.append(samples)

    def assert_fired(self, alerts: list[str], directory: Path) -> None:
        """Assert that exactly these alerts have fired at some time."""
        series = [
            {"series": name, "values": " ".join(samples.get(name, "stale") for samples in self._minutes)}
            for name in set().union(*self._minutes)
        ]
        query = {
            "expr": 'group by (alertname) (max_over_time(ALERTS{alertstate="firing"}[1d]))',
            "eval_time": f"{len(self._minutes) - 1}m",
            "exp_samples": [{"labels": f'{{alertname="{alert}"}}', "value": 1} for alert in alerts],
        }
        test = {"interval": "1m", "input_series": series, "promql_expr_test": [query]}
        (directory / "test.json").write_text(json.dumps({"rule_files": [str(RULES)], "tests": [test]}))
        promtool("test", "rules", directory / "test.json")


def warnings(agent: AgentProcess) -> dict[str, str]:
    findings = json.loads(agent.http("/v1/status")[1])["findings"]
    serious = [each for each in findings if each["level"] != "note" and each["name"] not in HOST_MEMORY]
    return {each["name"]: each["text"] for each in serious}


def wait_until_ready(agent: AgentProcess) -> None:
    eventually(lambda: agent.metric("p2pkv_ready"), 60, why=f"{agent.name} is ready")


def serve(cache, keys: list[bytes]) -> None:
    """Look up a prompt, read the hit, and store the rest, as an engine does."""
    found = cache.match(keys, deadline_ms=30_000).anywhere
    if found:
        cache.get_into(keys[:found], [bytearray(BLOCK) for _ in range(found)], deadline_ms=30_000)
    if found < len(keys):
        cache.put(keys[found:], blocks_of(keys[found:], BLOCK), deadline_ms=30_000)


@pytest.fixture
def stop_keeping_port():
    """Yield a function that stops an agent. Its peer port then refuses connections, and goes to no other test."""
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)

        def stop(agent: AgentProcess) -> None:
            agent.terminate()
            holder.bind(("127.0.0.1", agent.peer_port))

        yield stop


def test_a_healthy_full_cell_raises_no_alert_and_no_warning(cluster: Cluster, tmp_path, stop_keeping_port) -> None:
    program("promtool")
    options = {"capacity": "8MiB", "keeper": True}
    disk = {"disk.capacity": "32MiB", "disk.path": tmp_path / "disk"}
    limited_disk = disk | {"disk.path": tmp_path / "limited", "disk.write_max_per_day": "8MiB"}
    lower_tiers = disk | {"shared.url": tmp_path / "shared", "shared.capacity": "64MiB"}
    (tmp_path / "shared").mkdir()
    idle = cluster.launch(**options, settings={"events.subscribe": f"ipc://{cluster.directory}/no-engine"}).ready()
    stopped_seed = cluster.launch(seeds=(idle.address,)).ready()
    seeds = (idle.address, stopped_seed.address)
    stop_keeping_port(stopped_seed)
    busy = [cluster.launch(seeds=seeds, **options, settings=each) for each in ({}, lower_tiers, limited_disk)]
    caches = [agent.ready().open(make_layout(BLOCK)) for agent in busy]
    for agent in busy:
        wait_until_ready(agent)

    recording = Recording()
    rolling_update = {10: busy[0], 13: busy[1], 16: busy[2]}
    for minute in range(MINUTES):
        if minute in rolling_update:
            rolling_update[minute].terminate()
        if minute - 1 in rolling_update:
            rolling_update[minute - 1].launch()
            wait_until_ready(rolling_update[minute - 1].ready())
        for agent, cache in zip(busy, caches, strict=True):
            if agent.alive:
                keys = new_keys(SESSION_BLOCKS)
                serve(cache, keys[: SESSION_BLOCKS // 2])
                serve(cache, keys)
        recording.scrape([idle, *busy])

    assert all(agent.metric("p2pkv_evictions_total") > 4 * agent.metric("p2pkv_blocks") for agent in busy)
    assert busy[1].metric("p2pkv_disk_written_blocks_total") > busy[1].metric("p2pkv_disk_blocks")
    assert busy[2].metric("p2pkv_disk_missed_blocks_total") > busy[2].metric("p2pkv_disk_written_blocks_total")
    eventually(lambda: busy[0].metric('p2pkv_seeds_refused{reason="refused"}'), 30)
    recording.assert_fired([], tmp_path)
    assert [warnings(agent) for agent in (idle, *busy)] == [{}] * 4


def test_prompts_that_return_after_their_eviction_raise_both(cluster: Cluster, tmp_path: Path) -> None:
    program("promtool")
    [agent] = cluster.start(capacity="8MiB")
    cache = agent.open(make_layout(BLOCK))
    sessions = [new_keys(SESSION_BLOCKS) for _ in range(8)]
    recording = Recording()
    for minute in range(MINUTES // 2):
        serve(cache, sessions[minute % len(sessions)])
        recording.scrape([agent])
    recording.assert_fired(["P2pkvArenaFull"], tmp_path)
    assert "arena-full" in warnings(agent)


def test_a_cell_of_one_node_has_no_warning(cluster: Cluster, stop_keeping_port) -> None:
    agent = cluster.launch().ready()
    stop_keeping_port(agent)
    agent.arguments += ["--peer-port", str(agent.peer_port), "--seed", agent.address]  # as the chart's DNS name does
    agent.launch()
    wait_until_ready(agent.ready())
    eventually(lambda: not warnings(agent), 30)
