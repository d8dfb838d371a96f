"""Real Dynamo deployments. Run these tests with ``make test-dynamo``, or after it with::

unshare --net sh -c 'ip link set lo up && .venv/bin/pytest tests/dynamo'
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Iterator
from functools import partial

import pytest

from p2pkv_benchmarks.replicas.engine import find_vllm_python
from tests.dynamo.stack import MODEL, OVERLAY, Stack, is_network_private

SHAPE = ["--layers=2", "--hidden=256", "--intermediate=512", "--heads=4", "--kv-heads=2"]


@pytest.fixture(scope="session")
def new_stack(tmp_path_factory: pytest.TempPathFactory) -> Callable[[], Stack]:
    """Return a function that creates an empty deployment."""
    if not (OVERLAY.exists() and is_network_private()):
        stop = pytest.fail if os.environ.get("CI") == "true" else pytest.skip
        stop("Dynamo needs its packages and a private network: run make test-dynamo")
    python = find_vllm_python()
    model = tmp_path_factory.mktemp("models") / MODEL
    subprocess.run([python, "-m", "p2pkv.demo.tiny_model", model, *SHAPE], check=True)
    return partial(Stack, python, model)


@pytest.fixture(scope="session")
def _aggregated(new_stack: Callable[[], Stack]) -> Iterator[Stack]:
    with new_stack() as stack:
        for agent in stack.cluster.start(2, capacity="256MiB"):
            stack.start_worker(agent)
        stack.start_frontend("--migration-limit", "2")
        stack.wait_for(*stack.workers)
        yield stack


@pytest.fixture
def aggregated(_aggregated: Stack, request: pytest.FixtureRequest) -> Stack:
    """Return two shared workers with default options, on two agents. One that an earlier test killed is replaced."""
    request.node.clusters = [_aggregated]
    for worker in list(_aggregated.workers):
        if not worker.child.alive:
            _aggregated.remove_worker(worker)
            _aggregated.wait_for(_aggregated.start_worker(worker.agent))
    return _aggregated
