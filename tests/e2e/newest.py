"""Two real engines of the newest vLLM (``make vllm-newest``), started with the documented lines as they are written."""

from __future__ import annotations

import contextlib
import json
import os
import re
from unittest.mock import patch

import pytest

from p2pkv.launch.queries import wait_visible
from p2pkv_benchmarks.replicas.cluster import Cluster
from p2pkv_benchmarks.replicas.completions import complete, prompt_of
from p2pkv_benchmarks.replicas.model import make_model
from tests.cluster.agents import eventually
from tests.e2e.pair import has_nixl, stored_blocks
from tests.unit.docs.transfer_configs import ROOT, transfer_configs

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


@contextlib.contextmanager
def start_fleet(line, directory, collector):
    """Run two agents and two replicas, which all export spans to ``collector``."""
    if not PYTHON.exists():
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)("NO NEWEST VLLM: run `make vllm-newest`")
    model = make_model(PYTHON, directory / "model", arguments=SHAPE)
    flags = ["--kv-transfer-config", line, "--max-model-len", "4608", "--max-num-batched-tokens", "1024"]
    flags += ["--otlp-traces-endpoint", collector.url]
    with Cluster(PYTHON, model, "nixl" if has_nixl() else "tcp", threads=1, gpu=False) as cluster:
        with patch.dict(os.environ, collector.variables):
            cluster.start_agents(2)
        for agent, name in zip(cluster.agents, "AB", strict=True):
            variables = VARIABLES | collector.variables | {"P2PKV_SOCKET": agent.socket}
            cluster.start_replica(None, name=f"replica {name}", flags=flags, variables=variables)
        cluster.wait_for(*cluster.replicas)
        yield cluster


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
