"""Imitated RL trainers update two real replicas, which must share in every step and answer as plain vLLM does."""

import itertools
import json
import os
import urllib.request
from pathlib import Path

import pytest

from p2pkv.launch.queries import query_agent
from p2pkv_benchmarks.replicas.cluster import Cluster
from p2pkv_benchmarks.replicas.completions import complete, prompt_of
from p2pkv_benchmarks.replicas.model import make_model
from tests.cluster.agents import eventually
from tests.e2e.newest import PYTHON, README_LINE, VARIABLES
from tests.e2e.pair import engine_metric, post, reset_caches

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(1200)]
STEPS = 20
TOKENS = 512
SHAPE = ["--layers", "2", "--hidden", "256", "--intermediate", "512", "--heads", "4", "--kv-heads", "2"]
FLAGS = ["--load-format", "dummy", "--worker-extension-cls", "trainer_extension.Trainer", "--max-model-len", "2048"]
FLAGS += ["--max-num-batched-tokens", "1024", "--num-gpu-blocks-override", "256"]
_steps = itertools.count(1)


def call(replica, method, *arguments):
    body = json.dumps({"method": method, "args": arguments}).encode()
    request = urllib.request.Request(f"{replica.url}/collective_rpc", body, {"Content-Type": "application/json"})
    urllib.request.urlopen(request, timeout=120).close()


def update_while_asleep(replica, step):
    """Update as verl does when it trains on the same GPUs."""
    post(replica, "/sleep?level=2")
    post(replica, "/wake_up?tags=weights")
    reset_caches(replica)
    call(replica, "load_policy", step)
    call(replica, "process_policy")
    reset_caches(replica)
    post(replica, "/reset_encoder_cache")
    post(replica, "/wake_up?tags=kv_cache")
    reset_caches(replica)


def update_without_reset(replica, step):
    """Update as prime-rl and SkyRL do in asynchronous training."""
    post(replica, "/pause?mode=keep&clear_cache=false")
    call(replica, "begin_reload")
    call(replica, "load_policy", step)
    call(replica, "end_reload")
    post(replica, "/resume")


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    """Yield two replicas with p2pkv and one without, which all start with dummy weights."""
    python = Path(os.environ.get("P2PKV_VLLM_PYTHON", PYTHON))
    model = make_model(python, tmp_path_factory.mktemp("training") / "policy", arguments=SHAPE)
    paths = [str(Path(__file__).parent), *filter(None, [os.environ.get("PYTHONPATH")])]
    variables = VARIABLES | {"PYTHONPATH": os.pathsep.join(paths)}
    # This model prefills so quickly that a busy machine would rightly decline some loads.
    transfer = json.loads(README_LINE) | {"kv_connector_extra_config": {"cost_aware": False}}
    with Cluster(python, model, "tcp", threads=1, gpu=False) as cluster:
        cluster.start_agents(2)
        for number, agent in enumerate(cluster.agents):
            flags = [*FLAGS, "--kv-transfer-config", json.dumps(transfer), "--seed", str(number)]
            own_variables = variables | {"P2PKV_SOCKET": agent.socket}
            cluster.start_replica(None, name=f"replica {number}", flags=flags, variables=own_variables)
        cluster.start_replica(None, name="plain replica", flags=FLAGS, variables=variables)
        cluster.wait_for(*cluster.replicas)
        for replica in cluster.replicas:
            call(replica, "mask_padding_logits")
        yield cluster


@pytest.fixture(autouse=True)
def _logs_in_failure_reports(fleet, request):
    request.node.clusters = [fleet]


def check_sharing(fleet, prompt, salt):
    """Compute a prompt on the first replica, and load it on the second. Return the output."""
    first, second, plain = fleet.replicas

    def indexed_tokens():
        query = {"model": fleet.model.name, "token_ids": prompt, "cache_salt": salt}
        tenants = query_agent(fleet.agents[1].http, "/query", query)
        return max((found["GPU"] for nodes in tenants.values() for found in nodes.values()), default=0)

    eventually(lambda: indexed_tokens() == 0, 30, why="the pages of the last step have left the index")
    computed = complete(first.url, prompt, salt=salt)
    expected = complete(plain.url, prompt, salt=salt).tokens
    eventually(lambda: indexed_tokens() == TOKENS, 30)
    loaded = complete(second.url, prompt, salt=salt)
    assert (computed.cached_tokens, computed.tokens) == (0, expected)
    assert (loaded.cached_tokens, loaded.tokens) == (TOKENS, expected)
    assert engine_metric(second, "vllm:p2pkv_sharing_disabled") == 0
    return tuple(expected)


def test_replica_that_joins_late_shares_after_its_first_update(fleet):
    first = fleet.replicas[0]
    for step in itertools.islice(_steps, 3):
        update_while_asleep(first, step)
        complete(first.url, prompt_of(step, TOKENS))
    for replica in fleet.replicas[1:]:
        update_while_asleep(replica, step)
    check_sharing(fleet, prompt_of(0, TOKENS + 8), None)


def test_colocated_loop_shares_in_every_step(fleet):
    outputs = set()
    for step in itertools.islice(_steps, STEPS):
        for replica in fleet.replicas:
            update_while_asleep(replica, step)
        outputs.add(check_sharing(fleet, prompt_of(0, TOKENS + 8), None))
    assert len(outputs) == STEPS  # so the KV of another step would have shown


def test_asynchronous_loop_shares_in_every_step_and_keeps_old_rollouts_apart(fleet):
    first, second, plain = fleet.replicas
    shared_prompt = prompt_of(0, TOKENS + 8)
    next_turn = prompt_of(1, TOKENS)
    old_salt = "before the first update"
    for replica in fleet.replicas:
        complete(replica.url, shared_prompt, salt=old_salt)
    for step in itertools.islice(_steps, STEPS):
        history = prompt_of(100 + step, 136)
        complete(first.url, history, salt=old_salt)
        for replica in fleet.replicas:
            update_without_reset(replica, step)
        assert complete(first.url, history + next_turn, salt=old_salt).cached_tokens >= 128
        check_sharing(fleet, shared_prompt, str(step))

        # The second replica has old KV of the last prompt, and must not load the first one's old KV of the others.
        for prompt in (history, history + next_turn, shared_prompt + next_turn):
            answer = complete(second.url, prompt, salt=old_salt, max_tokens=4)
            expected = complete(plain.url, prompt, salt=old_salt, max_tokens=4)
            assert (answer.cached_tokens, answer.tokens) == (expected.cached_tokens, expected.tokens)
        old_salt = str(step)
