"""Two real engines of the newest vLLM (``make vllm-newest``), started with the documented lines as they are written."""

from __future__ import annotations

import json
import os
import re

import pytest

from p2pkv.launch.cluster import Cluster
from p2pkv.launch.completions import complete, prompt_of
from p2pkv.launch.model import make_model
from p2pkv.launch.queries import query_agent, wait_visible
from tests.cluster.agents import eventually
from tests.e2e.pair import agent_metric, engine_metric, has_nixl, reset_caches, stored_blocks
from tests.e2e.verify import verify
from tests.unit.docs.transfer_configs import ROOT, transfer_configs

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]

PYTHON = ROOT / ".venv-vllm-newest" / "bin" / "python"
PINS = (ROOT / "requirements" / "vllm-sources.txt").read_text()
VERSION = os.environ.get("TEST_VLLM_VERSION") or re.findall(r"^vllm==(\S+)", PINS, re.MULTILINE)[0]
README_LINE = next(line for page, line in transfer_configs() if page == "README.md")
OFFLOADING_LINE = next(
    line for _, line in transfer_configs() if json.loads(line)["kv_connector"] == "P2PKVOffloadingConnector"
)
LINES = [pytest.param(README_LINE, id="readme"), pytest.param(OFFLOADING_LINE, id="offloading", marks=pytest.mark.long)]
SHAPE = ["--hidden", "512", "--intermediate", "1024", "--heads", "8"]
VARIABLES = {
    "VLLM_SERVER_DEV_MODE": "1",  # for /reset_prefix_cache
    "TORCHDYNAMO_DISABLE": "1",  # the first request for log probabilities would compile for half a minute
}
TOKENS = 1024


@pytest.fixture(scope="module", params=LINES)
def _fleet(request, tmp_path_factory):
    if not PYTHON.exists():
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)("NO NEWEST VLLM: run `make vllm-newest`")
    model = make_model(PYTHON, tmp_path_factory.mktemp("newest") / "model", arguments=SHAPE)
    flags = ["--kv-transfer-config", request.param, "--max-model-len", "4608", "--max-num-batched-tokens", "1024"]
    with Cluster(PYTHON, model, "nixl" if has_nixl() else "tcp", threads=1, gpu=False) as cluster:
        cluster.start_agents(2)
        for agent, name in zip(cluster.agents, "AB", strict=True):
            variables = VARIABLES | {"P2PKV_SOCKET": agent.socket}
            cluster.start_replica(None, name=f"replica {name}", flags=flags, variables=variables)
        cluster.wait_for(*cluster.replicas)
        yield cluster


@pytest.fixture
def fleet(_fleet, request):
    request.node.clusters = [_fleet]  # failure reports include its logs
    return _fleet


def compute_on_a(fleet, seed):
    """Run a new prompt on replica A, and wait until it is saved and indexed. Return it with its output."""

    def saved_tokens():
        return sum(layout.block_tokens * len(hashes) for layout, hashes in stored_blocks(fleet.agents[0]).items())

    prompt, before = prompt_of(seed, TOKENS + 8), saved_tokens()
    cold = complete(fleet.replicas[0].url, prompt)
    assert cold.cached_tokens == 0
    eventually(lambda: saved_tokens() >= before + TOKENS, 30)
    wait_visible(fleet.agents[1].http, fleet.model.name, prompt, TOKENS)
    return prompt, cold.tokens


def test_engines_of_the_newest_version_pass_the_startup_checks(fleet):
    for replica in fleet.replicas:
        assert query_agent(replica.url, "/version")["version"] == VERSION
        complete(replica.url, [5, 6])  # vLLM exports a connector's metrics with a step's output
        assert engine_metric(replica, "vllm:p2pkv_sharing_disabled") == 0


def test_peer_hit_gives_the_same_output(fleet):
    prompt, tokens = compute_on_a(fleet, 1)
    hit = complete(fleet.replicas[1].url, prompt)
    assert (hit.cached_tokens, hit.tokens) == (TOKENS, tokens)
    eventually(lambda: agent_metric(fleet.agents[1], "p2pkv_saved_prefill_tokens_total") >= TOKENS)


def test_prefix_is_loaded_from_the_peers_arena_after_its_engine_dropped_it(fleet):
    prompt, tokens = compute_on_a(fleet, 2)
    reset_caches(fleet.replicas[0])
    hit = complete(fleet.replicas[1].url, prompt)
    assert (hit.cached_tokens, hit.tokens) == (TOKENS, tokens)


def test_verify_passes(fleet):
    result = verify(fleet.replicas[0].url, fleet.replicas[1].url, fleet.agents[1].http)
    assert result["ok"] and result["cached_tokens"] > 0
