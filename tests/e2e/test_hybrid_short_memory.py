"""Real vLLM replicas of hybrid models, whose conversations fit only into the pages and the arena together.

``tests/vllm/test_hybrid_turns.py`` is the quick twin.
"""

from typing import NamedTuple

import pytest

from p2pkv.bench.fleet.names import Connector
from p2pkv_benchmarks.replicas.cluster import Cluster
from p2pkv_benchmarks.replicas.completions import complete, prompt_of
from tests.cluster.agents import eventually
from tests.e2e.pair import agent_metric

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(1800)]

CONVERSATIONS = 6
TURNS = 6
WARM_TURNS = 5
"""The turns in which the shortage shows, and after which every turn must hit."""
ANSWER_TOKENS = 40


class Model(NamedTuple):
    fixture: str
    flags: str
    block_tokens: int
    page_bytes: int
    first_tokens: int
    turn_tokens: int
    pages: int
    arena_pages: int


# A state in bfloat16 depends on how its tokens were divided into steps, so each step and each turn has one block.
MODELS = {
    "window": Model("gemma_model", "--skip-tokenizer-init", 32, 128 << 10, 700, 30, pages=192, arena_pages=208),
    "state": Model("hybrid_model", "--dtype bfloat16", 384, 384 << 10, 1_216, 344, pages=44, arena_pages=54),
}


def flags_of(model, pages):
    sizes = f"--block-size {model.block_tokens} --num-gpu-blocks-override {pages} --max-model-len 4096"
    return f"{model.flags} {sizes} --max-num-batched-tokens 384 --shutdown-timeout 30".split()


def converse(replica, model, histories, turn):
    """Send the next turn of each conversation, and return the answers."""
    answers = []
    for number, history in enumerate(histories):
        history += prompt_of(100 * turn + number, model.turn_tokens if turn else model.first_tokens)
        answers.append(complete(replica.url, history, max_tokens=ANSWER_TOKENS))
        history += answers[-1].tokens
    return answers


@pytest.mark.parametrize("kind", MODELS)
def test_short_memory_and_a_restart_change_no_answer(vllm_python, kind, request):
    model = MODELS[kind]
    folder = request.getfixturevalue(model.fixture)
    capacity = str(model.arena_pages * model.page_bytes)
    options = {"threads": 1, "gpu": False, "connector": Connector.PAGES, "cost_aware": False}
    with Cluster(vllm_python, folder, "tcp", capacity, **options) as cluster:
        request.node.clusters = [cluster]
        cluster.start_agents(1)
        (agent,) = cluster.agents
        plain = cluster.start_replica(None, name="plain", flags=flags_of(model, 16 * model.pages))
        replica = cluster.start_replica(agent, name="replica", flags=flags_of(model, model.pages))
        cluster.wait_for(plain, replica)
        plain_histories = [[] for _ in range(CONVERSATIONS)]
        histories = [[] for _ in range(CONVERSATIONS)]

        def take_turn(replica, turn):
            """Return whether each conversation hit at least what it does with unlimited pages."""
            expected = converse(plain, model, plain_histories, turn)
            answers = converse(replica, model, histories, turn)
            assert [answer.tokens for answer in answers] == [answer.tokens for answer in expected]
            return [own.cached_tokens >= other.cached_tokens for own, other in zip(answers, expected, strict=True)]

        for turn in range(WARM_TURNS):
            take_turn(replica, turn)
        eventually(lambda: agent_metric(agent, "p2pkv_memory_short"))
        for turn in range(WARM_TURNS, TURNS):
            assert all(take_turn(replica, turn))

        replica.child.stop(60)
        restarted = cluster.start_replica(agent, name="restarted", flags=flags_of(model, model.pages))
        cluster.wait_for(restarted)
        for conversations in histories, plain_histories:
            conversations.reverse()  # the arena alone holds only the latest ones
        assert take_turn(restarted, TURNS)[0]
