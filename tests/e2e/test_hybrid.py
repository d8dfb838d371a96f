"""Two real vLLM replicas of a tiny Qwen3-Next (gated delta net and full attention), with each connector."""

import itertools

import pytest

from p2pkv.bench.fleet.names import Connector
from p2pkv.client import AgentClient
from p2pkv_benchmarks.replicas.cluster import Cluster
from p2pkv_benchmarks.replicas.completions import complete, prompt_of
from tests.cluster.agents import eventually
from tests.e2e.hybrid_settings import BLOCK_TOKENS, BLOCKS, FLAGS, PREFIX_TOKENS, STATE_GROUPS
from tests.e2e.pair import (
    agent_metric,
    complete_and_count,
    delete_blocks,
    has_nixl,
    matched_tokens,
    post,
    reset_caches,
    stored_blocks,
)
from tests.e2e.verify import verify

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(900)]

_seeds = itertools.count(80_000)


@pytest.fixture(scope="module", params=[Connector.PAGES, Connector.TIER])
def _fleet(request, vllm_python, hybrid_model):
    transport = "nixl" if has_nixl() and request.param is Connector.PAGES else "tcp"
    options = {"threads": 1, "gpu": False, "disk": "256MiB", "connector": request.param, "cost_aware": False}
    with pytest.MonkeyPatch.context() as patch, Cluster(vllm_python, hybrid_model, transport, **options) as cluster:
        patch.setenv("VLLM_SERVER_DEV_MODE", "1")
        cluster.start_agents(2)
        for agent, name in zip(cluster.agents, "AB", strict=True):
            cluster.start_replica(agent, name=f"replica {name}", flags=FLAGS)
        cluster.wait_for(*cluster.replicas)
        yield cluster


@pytest.fixture
def fleet(_fleet, request):
    request.node.clusters = [_fleet]  # failure reports include its logs
    return _fleet


def wait_matched(fleet, prompt, tokens):
    for agent in fleet.agents:
        eventually(lambda agent=agent: matched_tokens(agent, "hybrid", prompt) == tokens, 30)


def compute_on_a(fleet):
    """Run a new prompt on replica A. Return it, its output, and its state checkpoints by layout."""
    agent, prompt = fleet.agents[0], prompt_of(next(_seeds), PREFIX_TOKENS + 20)
    before = stored_blocks(agent)
    cold = complete(fleet.replicas[0].url, prompt)
    assert cold.cached_tokens == 0

    def new_blocks():
        return {layout: hashes - before.get(layout, set()) for layout, hashes in stored_blocks(agent).items()}

    eventually(lambda: sum(map(len, new_blocks().values())) == BLOCKS + STATE_GROUPS, 30)
    wait_matched(fleet, prompt, PREFIX_TOKENS)
    return prompt, cold.tokens, {layout: new for layout, new in new_blocks().items() if layout.window_tokens}


def run_on_b(fleet, prompt):
    """Return replica B's output, its cached tokens, and the number of blocks that its node pulled."""
    before = agent_metric(fleet.agents[1], "p2pkv_pulled_blocks_total")
    answer = complete_and_count(fleet.replicas[1], prompt, fleet.agents[1])
    return answer.tokens, answer.cached_tokens, agent_metric(fleet.agents[1], "p2pkv_pulled_blocks_total") - before


def test_verify_passes_and_names_a_prompt_below_one_block(fleet):
    arguments = *(replica.url for replica in fleet.replicas), fleet.agents[0].http
    result = verify(*arguments)
    assert result["ok"] and result["cached_tokens"] == 5 * BLOCK_TOKENS
    assert verify(*arguments, "--tokens", "300")["why"] == "prompt-too-short"


def test_second_replica_loads_attention_and_state(fleet):
    prompt, tokens, _ = compute_on_a(fleet)
    assert run_on_b(fleet, prompt) == (tokens, PREFIX_TOKENS, BLOCKS + STATE_GROUPS)


def test_missing_state_is_a_miss_that_pulls_no_attention_block(fleet):
    prompt, tokens, states = compute_on_a(fleet)
    reset_caches(fleet.replicas[0])
    delete_blocks(fleet.agents[0], *states.popitem())
    wait_matched(fleet, prompt, 0)
    assert run_on_b(fleet, prompt) == (tokens, 0, 0)


def test_attention_without_its_state_would_change_the_output(fleet):
    """Shows that the comparisons of tokens in this file cover the recurrent state."""
    prompt, tokens, states = compute_on_a(fleet)
    reset_caches(fleet.replicas[0])
    for layout, hashes in states.items():
        delete_blocks(fleet.agents[0], layout, hashes)
    wait_matched(fleet, prompt, 0)
    with AgentClient(fleet.agents[0].socket) as client:
        for layout, hashes in states.items():
            assert client.open(layout).put(list(hashes), [bytes(layout.block_bytes)]) == [True]
    wait_matched(fleet, prompt, PREFIX_TOKENS)
    wrong, cached, _ = run_on_b(fleet, prompt)
    assert cached == PREFIX_TOKENS
    assert wrong != tokens


def test_prompt_that_branches_off_another_replicas_prompt_leaves_a_checkpoint(fleet):
    prompt, _, _ = compute_on_a(fleet)
    second, third = (prompt[:800] + prompt_of(next(_seeds), 400) for _ in range(2))
    assert run_on_b(fleet, second)[1:] == (0, 0)
    if fleet.connector is Connector.TIER:
        return  # vLLM's offloading retains such checkpoints from 0.34 on, which ``tests/vllm`` covers
    wait_matched(fleet, third, 2 * BLOCK_TOKENS)
    reset_caches(fleet.replicas[0])
    assert complete_and_count(fleet.replicas[0], third, fleet.agents[0]).cached_tokens == 2 * BLOCK_TOKENS


def test_prefix_is_loaded_after_sleep(fleet):
    """vLLM's CPU workers keep their memory during sleep. ``tests/vllm`` discards it."""
    prompt, tokens, _ = compute_on_a(fleet)
    post(fleet.replicas[0], "/sleep?level=1")
    assert run_on_b(fleet, prompt)[:2] == (tokens, PREFIX_TOKENS)
    post(fleet.replicas[0], "/wake_up")
    again = complete_and_count(fleet.replicas[0], prompt, fleet.agents[0])
    assert (again.tokens, again.cached_tokens) == (tokens, PREFIX_TOKENS)


def test_prefix_is_loaded_from_disk_after_a_restart(fleet):
    prompt, tokens, _ = compute_on_a(fleet)
    fleet.stop_replica(fleet.replicas[0])
    holder, reader = fleet.agents
    holder.child.stop()
    eventually(lambda: matched_tokens(reader, "hybrid", prompt) == 0, 30)
    fleet.restart_agent(holder)
    eventually(lambda: matched_tokens(reader, "hybrid", prompt) == PREFIX_TOKENS, 30)
    answer = complete_and_count(fleet.replicas[0], prompt, reader)
    assert (answer.tokens, answer.cached_tokens) == (tokens, PREFIX_TOKENS)
    assert agent_metric(holder, "p2pkv_disk_read_blocks_total") >= BLOCKS + STATE_GROUPS
