"""Two agents and two real vLLM replicas, shared by all end-to-end tests because startup takes a minute or more.

Every test must leave the ``pair`` fixture working. Tests that start their own replicas run first, before the pair
exists, to limit memory use.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from p2pkv.errors import ConfigError
from p2pkv_benchmarks.demo.run import transport_used
from p2pkv_benchmarks.replicas.cluster import Cluster, warm
from p2pkv_benchmarks.replicas.engine import find_vllm_python
from p2pkv_benchmarks.replicas.model import make_model
from tests.cluster.collector import Collector
from tests.e2e.newest import LINES, start_fleet
from tests.e2e.pair import Pair, has_nixl, pinning, say, shm_files, unused_shm_files, voice

ROOT = Path(__file__).resolve().parents[2]
MODEL = ROOT / ".cache" / "demo-model"
FLAGS = ("--trust-request-chat-template", "--enable-auto-tool-choice", "--tool-call-parser", "hermes")
ORDER = {
    "test_causes.py": 0,
    "test_connect.py": 0,
    "test_demo.py": 0,
    "test_data_parallel.py": 0,
    "test_disaggregation.py": 0,
    "test_first_steps.py": 0,
    "test_pages.py": 0,
    "test_hit_rate.py": 0,
    "test_hybrid.py": 0,
    "test_layouts.py": 0,
    "test_memory_adds_up.py": 0,
    "test_multi_node.py": 0,
    "test_newest_vllm.py": -1,
    "test_rank_ports.py": 0,
    "test_router_pause_and_stop.py": 0,
    "test_stop.py": 0,
    "test_tracing.py": -1,
    "test_training.py": 0,
    "test_verify_causes.py": 0,
    "test_bench_single.py": 0,
}
"""The position of test files in a run. All others have position 1."""


def pytest_configure(config: pytest.Config) -> None:
    """Let :func:`tests.e2e.pair.say` bypass output capture."""
    voice.capture = config.pluginmanager.getplugin("capturemanager")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Sort this directory's tests by :data:`ORDER` without moving tests of other directories."""
    ours = [i for i, item in enumerate(items) if item.path.parent == Path(__file__).parent]
    ordered = sorted((items[i] for i in ours), key=lambda item: ORDER.get(item.path.name, 1))
    for i, item in zip(ours, ordered, strict=True):
        items[i] = item


@pytest.fixture(scope="session")
def vllm_python() -> Path:
    """Return the Python interpreter of the vLLM environment. If there is none, skip, or fail in CI."""
    try:
        return find_vllm_python()
    except ConfigError as error:
        if os.environ.get("CI") == "true":
            raise
        pytest.skip(f"NO VLLM: {error}: {error.hint}")


@pytest.fixture(scope="session")
def model(vllm_python: Path) -> Path:
    """Build the demo model once per session."""
    return make_model(vllm_python, MODEL, say)


@pytest.fixture(scope="session")
def hybrid_model(vllm_python: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build a tiny Qwen3-Next once per session."""
    folder = tmp_path_factory.mktemp("models") / "hybrid"
    subprocess.run([vllm_python, Path(__file__).with_name("tiny_hybrid.py"), folder], check=True)
    return folder


@pytest.fixture(scope="session")
def gemma_model(vllm_python: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build a tiny Gemma 3 once per session."""
    folder = tmp_path_factory.mktemp("models") / "gemma"
    subprocess.run([vllm_python, Path(__file__).with_name("tiny_gemma.py"), folder], check=True)
    return folder


@pytest.fixture(scope="session")
def newest_collector() -> Iterator[Collector]:
    """Yield the OTLP receiver of the :func:`newest` fleet."""
    with Collector("grpc") as made:
        yield made


@pytest.fixture(scope="session", params=LINES)
def _newest(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, newest_collector: Collector
) -> Iterator[tuple[Cluster, ExitStack]]:
    with ExitStack() as exits:
        yield (
            exits.enter_context(start_fleet(request.param, tmp_path_factory.mktemp("newest"), newest_collector)),
            exits,
        )


@pytest.fixture
def newest(_newest: tuple[Cluster, ExitStack], request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Yield two replicas of the newest vLLM. Several files share them, and the last test frees their memory."""
    cluster, exits = _newest
    request.node.clusters = [cluster]  # failure reports include its logs
    yield cluster
    users = [item for item in request.session.items if "_newest" in item.fixturenames]
    last_by_line = {item.callspec.params["_newest"]: item for item in users}
    if request.node in last_by_line.values():
        exits.close()


@pytest.fixture(scope="session")
def _pair(vllm_python: Path, model: Path) -> Iterator[Pair]:
    transport = "nixl" if has_nixl() else "tcp"
    if transport == "tcp":
        say("NO NIXL: the end-to-end tests run over tcp only")
    cores = pinning()
    before = shm_files()
    with (
        pytest.MonkeyPatch.context() as patch,
        Cluster(
            python=vllm_python, model=model, transport=transport, threads=1, gpu=False, disk="1GiB", progress=say
        ) as cluster,
    ):
        patch.setenv("VLLM_SERVER_DEV_MODE", "1")  # for /pause and /resume
        patch.setenv("VLLM_ENABLE_RESPONSES_API_STORE", "1")
        cluster.start_agents(2, cores=cores.others)
        a = cluster.start_replica(cluster.agents[0], name="replica A", cores=cores.source, flags=FLAGS)
        b = cluster.start_replica(cluster.agents[1], name="replica B", cores=cores.others, flags=FLAGS)
        cluster.wait_for(a, b)
        warm(a, b, progress=say)
        assert transport_used(cluster.agents[1]) == transport
        yield Pair(cluster, transport)
    assert unused_shm_files() - before == set()


@pytest.fixture
def pair(_pair: Pair, request: pytest.FixtureRequest) -> Pair:
    """Return the shared pair after checking that it is alive. Failure reports include the tail of every log."""
    request.node.clusters = [*getattr(request.node, "clusters", []), _pair.cluster]
    for name, child in [("agent", agent.child) for agent in _pair.cluster.agents] + [
        ("replica", replica.child) for replica in _pair.cluster.replicas
    ]:
        assert child.alive, f"{name} {child.name} died in an earlier test"
    return _pair
