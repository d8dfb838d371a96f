"""The published recipes with ``P2PKVConnector``, and ``docs/recipes.md``. ``TEST_UPDATE_DOCS=1`` rewrites that page."""

from __future__ import annotations

import contextlib
import importlib.util
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Final

import pytest

from tests.cluster import switched_agent
from tests.cluster.agents import AgentProcess, Cluster
from tests.models.stored_ratio import COPIES
from tests.unit.docs.transfer_configs import ROOT

_vllm = importlib.util.find_spec("vllm")
if _vllm is None or not any(Path(_vllm.origin or "").parent.glob("vllm_flash_attn/*.so")):
    pytest.skip("vLLM's CUDA build is not installed here: run `make test-cuda`", allow_module_level=True)

from tests.models.recipe_page import Outcome, render  # noqa: E402
from tests.models.recipes import RUNS, SIMULATED_GPU, Engine  # noqa: E402

pytestmark = [pytest.mark.long, pytest.mark.timeout(480)]

PAGE: Final = ROOT / "docs" / "recipes.md"


class Servers:
    """One process for each simulated GPU, because vLLM looks at the GPU while it is imported."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self._stack = stack
        self._pipes: dict[str, tuple[IO[str], IO[str]]] = {}

    def run(self, engine: Engine, folder: Path, agent: AgentProcess) -> Outcome:
        gpu = SIMULATED_GPU[engine.gpu]
        if gpu not in self._pipes:
            self._pipes[gpu] = self._start(gpu)
        requests, responses = self._pipes[gpu]
        print(json.dumps([engine.run_key, str(folder), agent.socket, agent.http_port]), file=requests, flush=True)
        return Outcome(**json.loads(responses.readline()))

    def _start(self, gpu: str) -> tuple[IO[str], IO[str]]:
        read_fd, write_fd = os.pipe()
        command = [sys.executable, "-W", "ignore", "-m", "tests.models.recipe_server", str(write_fd)]
        environ = os.environ | {"TEST_GPU": gpu, "VLLM_HOST_IP": "127.0.0.1", "OMP_NUM_THREADS": "1"}
        server = subprocess.Popen(command, cwd=ROOT, env=environ, stdin=subprocess.PIPE, text=True, pass_fds=[write_fd])
        os.close(write_fd)
        self._stack.enter_context(server)
        return server.stdin, self._stack.enter_context(os.fdopen(read_fd))


@pytest.fixture(scope="module")
def servers() -> Iterator[Servers]:
    with contextlib.ExitStack() as stack:
        yield Servers(stack)


@pytest.fixture(scope="module")
def outcomes() -> dict[str, Outcome]:
    return {}


def name_of(engine: Engine) -> str:
    return "-".join(
        filter(None, [engine.model, engine.gpu, f"tp{engine.tp}dp{engine.dp}pp{engine.pp}dcp{engine.dcp}", engine.role])
    )


@pytest.mark.parametrize("engine", RUNS.values(), ids=name_of)
def test_a_command_starts_shares_and_saves_late(
    engine: Engine, servers: Servers, outcomes: dict[str, Outcome], cluster: Cluster, tmp_path: Path
) -> None:
    agent = cluster.launch(capacity="4GiB", program=switched_agent.PROGRAM).ready()
    outcome = servers.run(engine, tmp_path, agent)
    assert outcome.starts, outcome.error
    if not engine.has_prefix_cache:
        assert "--no-enable-prefix-caching" in outcome.error
    else:
        assert not outcome.error
        assert outcome.shares, outcome
        assert outcome.saves_late, outcome
        assert COPIES not in outcome.excess
    if "--prefix-match-unit=128" in engine.flags:
        assert outcome.prompt_tokens - outcome.shared_tokens <= 128
    outcomes[engine.run_key] = outcome


def test_the_page_is_current(outcomes: dict[str, Outcome]) -> None:
    if outcomes.keys() != RUNS.keys():
        pytest.skip("the page needs the outcomes of all runs")
    current = render(outcomes)
    if os.environ.get("TEST_UPDATE_DOCS") == "1":
        PAGE.write_text(current)
    assert PAGE.read_text() == current, "docs/recipes.md is stale: run this module with TEST_UPDATE_DOCS=1"
