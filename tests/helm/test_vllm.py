"""Run two real vLLM replicas from the example, as a different user than the agents, and share a prompt."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from p2pkv.bench.harness.netns import inside
from p2pkv.errors import ConfigError
from p2pkv.launch.cluster import REPLICA_S
from p2pkv.launch.completions import complete, prompt_of
from p2pkv.launch.engine import CHUNK_TOKENS, cpu_environment, engine_environment, find_vllm_python
from p2pkv.launch.metrics import scrape, total
from p2pkv.launch.model import make_model
from p2pkv.launch.queries import wait_visible
from tests.cluster.agents import eventually
from tests.helm.cell import Cell, engine_spec
from tests.helm.charts import ROOT, Object
from tests.helm.pods import Image, Pod

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.root, pytest.mark.timeout(900)]

CHUNKS = 4
REPLACEMENTS = {"Qwen/Qwen3-8B": "/model"}
"""Replacements in the example's command for a machine with no GPU, no network and little memory."""
SMALL = ["--served-model-name=demo", "--dtype=float32", "--enforce-eager", "--max-model-len=4096", "--max-num-seqs=4"]


@pytest.fixture(scope="module")
def python() -> Path:
    try:
        return find_vllm_python()
    except ConfigError as error:
        if os.environ.get("CI") == "true":
            raise
        pytest.skip(f"NO VLLM: {error}: {error.hint}")


def vllm_spec() -> Object:
    """Return the example's pod spec, adapted to a tiny model on the CPU."""
    spec = engine_spec()
    (container,) = spec["containers"]
    command = container["command"] + container["args"]
    for original, replacement in REPLACEMENTS.items():
        assert any(original in word for word in command), original
        command = [word.replace(original, replacement) for word in command]
    environment = engine_environment() | cpu_environment(1) | {"HOME": "/tmp"}
    added = [{"name": name, "value": value} for name, value in environment.items()]
    return spec | {
        "containers": [container | {"command": command + SMALL, "args": [], "env": container["env"] + added}]
    }


def url(pod: Pod) -> str:
    return f"http://{pod.node.address}:8000"


def test_replicas_of_the_example_share_a_prompt(
    cell: Cell, agents: list[Pod], agent_image: Image, python: Path
) -> None:
    model = make_model(python, ROOT / ".cache" / "demo-model")
    (model / "model.safetensors").chmod(0o644)  # for another user
    environment = python.resolve().parents[1], Path(os.path.abspath(python)).parents[1].resolve()
    image = Image(f"{environment[1]}/bin:/usr/bin:/bin", tuple(map(str, environment)), {"/model": str(model)})
    images = {"p2pkv": agent_image, "vllm": image}
    replicas = [cell.start(node, vllm_spec(), images=images) for node in (0, 1)]
    for replica in replicas:

        def up(replica: Pod = replica) -> bool:
            assert replica.process.poll() is None, replica.log()
            return replica.probe("readinessProbe")

        eventually(up, REPLICA_S, why=replica.log())
    prompt = prompt_of(1, CHUNKS * CHUNK_TOKENS + 7)
    with inside(replicas[0].node.namespace):
        first = complete(url(replicas[0]), prompt)
    assert first.cached_tokens == 0
    held = CHUNKS * CHUNK_TOKENS
    with inside(replicas[1].node.namespace):
        wait_visible(f"http://{agents[1].node.address}:7840", "model", prompt, held)
        again = complete(url(replicas[1]), prompt)
        pulled = total(scrape(url(replicas[1])), "vllm:prompt_tokens_by_source_total", source="external_kv_transfer")
    assert (again.tokens, again.cached_tokens, pulled) == (first.tokens, held, held)
