"""``p2pkv status``, ``p2pkv top`` and the dashboard show the true hit rate of two real vLLM engines."""

from __future__ import annotations

import json
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

from p2pkv.bench.fleet.names import Connector
from p2pkv_benchmarks.replicas.cluster import Cluster
from p2pkv_benchmarks.replicas.completions import complete, prompt_of
from p2pkv_benchmarks.replicas.model import make_model
from tests.cluster.agents import eventually
from tests.e2e.pair import agent_metric, engine_metric, say
from tests.watch.chromium import Browser, chromium

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(900)]

SHAPE = ["--hidden", "256", "--intermediate", "256", "--heads", "4", "--kv-heads", "2", "--layers", "2"]
FLAGS = ["--block-size", "32", "--num-gpu-blocks-override", "256", "--max-model-len", "2048"]
SYSTEM_TOKENS = 512
DOCUMENT_TOKENS = 256
QUESTION_TOKENS = 20  # less than a block, so always computed
CHATS = 10


def read_json(url: str) -> dict:
    with urllib.request.urlopen(url, timeout=60) as response:
        return json.load(response)


def test_every_view_shows_the_true_hit_rate(vllm_python: Path, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    chromium()
    model = make_model(vllm_python, tmp_path / "model", arguments=SHAPE)
    with Cluster(
        vllm_python, model, "tcp", "256MiB", threads=1, gpu=False, connector=Connector.PAGES, cost_aware=False
    ) as cluster:
        request.node.clusters = [cluster]  # failure reports include its logs
        cluster.start_agents(2)
        variables = {"TORCHDYNAMO_DISABLE": "1", "VLLM_SERVER_DEV_MODE": "1"}  # for /reset_prefix_cache
        for agent, name in zip(cluster.agents, "AB", strict=True):
            cluster.start_replica(agent, name=f"replica {name}", flags=FLAGS, variables=variables)
        cluster.wait_for(*cluster.replicas)
        expected = run_chats(cluster)
        total = sum(expected.values())
        percentage = f"{100 * (1 - expected['computed'] / total):.1f} %"

        def of_vllm() -> list[float]:
            name = "vllm:prompt_tokens_by_source_total"
            sources = ("local_cache_hit", "external_kv_transfer", "local_compute")
            return [
                sum(engine_metric(replica, name, source=source) for replica in cluster.replicas) for source in sources
            ]

        def of_agents() -> dict[str, float]:
            name = "p2pkv_prompt_tokens_by_source_total"
            return {
                source: sum(agent_metric(agent, name, source=source) for agent in cluster.agents) for source in expected
            }

        eventually(lambda: sum(of_vllm()) >= total and sum(of_agents().values()) >= total, 60)
        say(f"hit rate {percentage} of {total} tokens; p2pkv counts {of_agents()}, and vLLM {of_vllm()}")
        assert of_agents() == expected
        assert of_vllm() == [expected["engine"], expected["memory"] + expected["peer"], expected["computed"]]

        url = cluster.agents[0].http
        eventually(lambda: read_json(f"{url}/v1/cell")["misses"]["prompts"]["tokens"] == total, 60)
        assert read_json(f"{url}/v1/cell")["misses"]["prompts"]["complete"]
        for arguments, line in (["status"], 0), (["top", "-n", "1"], 1):
            command = [sys.executable, "-m", "p2pkv.cli", *arguments, "--agent", url]
            screen = subprocess.run(command, capture_output=True, text=True, timeout=120).stdout
            say(screen)
            assert f"{percentage} of {total:,} prompt tokens" in screen.splitlines()[line]

        with Browser() as browser:
            browser.open(f"{url}/")
            browser.until(f"document.querySelector('.figures strong').textContent === '{percentage}'")
            browser.picture(tmp_path / "dashboard.png")
            tiers = browser.ask("document.getElementById('tiers').textContent")
            assert f"From a peer{100 * expected['peer'] / total:.1f} %" in tiers
            cells = "[...document.querySelectorAll('#prefixes td.number')]"
            hottest = browser.ask(f"{cells}.map((cell) => cell.textContent)")
            assert hottest[:2] == [str(SYSTEM_TOKENS), str(3 * CHATS)]
            assert browser.complaints == []


def run_chats(cluster: Cluster) -> dict[str, int]:
    """Ask four questions on each document, so that each tier serves one. Return the tokens by their true source."""
    first, second = cluster.replicas
    system = prompt_of(0, SYSTEM_TOKENS)
    histories = [system + prompt_of(1 + chat, DOCUMENT_TOKENS) for chat in range(CHATS)]

    def ask(url: str, turn: int) -> None:
        for history in histories:
            complete(url, history + prompt_of(100 + turn, QUESTION_TOKENS), max_tokens=2)

    ask(first.url, 0)  # computes each history
    ask(first.url, 1)  # hits in the engine's own cache
    blocks = (SYSTEM_TOKENS + CHATS * DOCUMENT_TOKENS) // 32

    def has_all_blocks() -> bool:
        peers = [node for node in read_json(f"{cluster.agents[1].http}/v1/cell")["nodes"] if not node["self"]]
        return any(
            node["entries"] >= blocks and node["vitals"] and node["vitals"]["blocks"] >= blocks for node in peers
        )

    eventually(has_all_blocks, 60, why="the first node has saved and announced the histories")
    ask(second.url, 2)  # loads from the peer
    urllib.request.urlopen(urllib.request.Request(f"{first.url}/reset_prefix_cache", method="POST"), timeout=60).close()
    ask(first.url, 3)  # loads from the node's memory
    distinct_tokens = SYSTEM_TOKENS + CHATS * DOCUMENT_TOKENS
    return {
        "engine": 4 * CHATS * (SYSTEM_TOKENS + DOCUMENT_TOKENS) - 3 * distinct_tokens,
        "memory": distinct_tokens,
        "peer": distinct_tokens,
        "computed": distinct_tokens + 4 * CHATS * QUESTION_TOKENS,
    }
