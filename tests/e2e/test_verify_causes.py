"""``p2pkv verify`` on engines with ``P2PKVConnector`` that do not report cached tokens, and on faulty deployments."""

import itertools
import json
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from p2pkv.bench.fleet.names import Connector
from p2pkv.cli.verification.server import Server
from p2pkv.cli.verification.vllm import VllmEngine
from p2pkv.errors import InvalidArgument
from p2pkv.launch.queries import responds_ok
from p2pkv_benchmarks.replicas.cluster import Cluster
from p2pkv_benchmarks.replicas.completions import prompt_of
from p2pkv_benchmarks.replicas.engine import IN_PROCESS_WORKER
from p2pkv_benchmarks.replicas.model import make_model
from tests.cluster.agents import eventually
from tests.e2e.verify import verify

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(900)]

KEY = "test-key"
SHAPE = ["--layers", "2", "--hidden", "256", "--intermediate", "512", "--heads", "4"]
FLAGS = ["--no-enable-prompt-tokens-details", "--api-key", KEY, "--max-num-batched-tokens", "1024"]


def start(cluster, node, *flags, **options):
    config = {"kv_connector": "FaultyConnector", "kv_connector_module_path": "faulty_connector", "kv_role": "kv_both"}
    config["kv_connector_extra_config"] = {"cost_aware": False, "revision": "1", **options}
    variables = {"PYTHONPATH": str(Path(__file__).parent), "E2E_FAULT": str(cluster.directory / "fault")}
    return cluster.start_replica(
        None if node is None else cluster.agents[node],
        name=f"replica {len(cluster.replicas)}",
        flags=[*FLAGS, *flags, *([] if node is None else ["--kv-transfer-config", json.dumps(config)])],
        variables=variables | IN_PROCESS_WORKER,
    )


@pytest.fixture(scope="module")
def _fleet(vllm_python, tmp_path_factory):
    model = make_model(vllm_python, tmp_path_factory.mktemp("verify") / "model", arguments=SHAPE)
    with Cluster(vllm_python, model, "tcp", "256MiB", threads=1, gpu=False, connector=Connector.PAGES) as cluster:
        cluster.start_agents(2)
        cluster.wait_for(start(cluster, 0), start(cluster, 1))
        yield cluster


@pytest.fixture
def fleet(_fleet, request, monkeypatch):
    monkeypatch.setenv("VLLM_API_KEY", KEY)
    request.node.clusters = [_fleet]
    yield _fleet
    (_fleet.directory / "fault").unlink(missing_ok=True)
    for replica in _fleet.replicas[2:]:
        _fleet.stop_replica(replica)


def verify_last(fleet):
    fleet.wait_for(fleet.replicas[-1])
    return verify(fleet.replicas[0].url, fleet.replicas[-1].url, fleet.agents[0].http)


def test_busy_engines_pass_with_their_exact_cached_tokens(fleet):
    done, seeds = threading.Event(), itertools.count()

    def load():
        engines = [VllmEngine(Server(replica.url, api_key=KEY, timeout_s=300)) for replica in fleet.replicas]
        while not done.is_set():
            prompt = prompt_of(next(seeds), 300)
            for engine in engines * 2:
                engine.probe([prompt], "other traffic")

    with ThreadPoolExecutor() as threads:
        clients = [threads.submit(load) for _ in range(4)]
        try:
            result = verify_last(fleet)
        finally:
            done.set()
    assert [client.exception() for client in clients] == [None] * 4
    assert result["ok"] and result["cached_tokens"] == 2048


def test_one_wrong_page_fails(fleet):
    (fleet.directory / "fault").touch()
    assert verify_last(fleet)["why"] == "wrong-kv"


def test_missing_api_key_is_named(fleet):
    with pytest.raises(InvalidArgument, match="VLLM_API_KEY"):
        Server(fleet.replicas[0].url, timeout_s=60)


def test_one_engine_under_two_names_fails(fleet):
    url = fleet.replicas[0].url
    assert verify(url, url.replace("127.0.0.1", "localhost"), fleet.agents[0].http)["why"] == "same-engine"


def test_third_engine_with_other_weights_under_the_same_revision_fails(fleet, tmp_path):
    other = make_model(fleet.python, tmp_path / "model", arguments=[*SHAPE, "--seed", "1"])
    shutil.copy(fleet.model / "tokenizer.json", other)  # the seed changes it too, which would change the layout
    start(fleet, 1, "--model", str(other))
    result = verify_last(fleet)
    assert result["why"] == "wrong-kv" and "same weights" in result["cause"]["todo"]


def test_third_engine_with_another_layout_is_named(fleet):
    start(fleet, 1, "--disable-log-stats", revision="2")
    result = verify_last(fleet)
    assert result["why"] == "layouts-differ" and result["cause"]["text"].endswith("in revision")


def test_third_engine_without_a_connector_is_named(fleet):
    start(fleet, None, "--max-logprobs", "5")
    assert verify_last(fleet)["why"] == "no-connector"


def test_stopped_agent_and_then_an_agent_without_seeds_are_named(fleet):
    agent = fleet.agents[1]
    agent.child.stop()
    assert verify_last(fleet)["why"] == "no-agent"
    agent.command = [*agent.command[: agent.command.index("--seed")], "--set", "peer.cell=other"]
    agent.restart()
    eventually(lambda: responds_ok(f"{agent.http}/readyz"), 60)
    assert verify_last(fleet)["why"] == "not-joined"
