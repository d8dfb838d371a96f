"""While host memory is ample, replicas with few pages hit at least what one vLLM with unlimited pages would.

Both get the same seeded conversations, whose turns change replicas. The replicas check every byte that they attend to.
"""

import copy
import dataclasses
import random
import warnings
from collections import Counter

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    from vllm.v1.core import kv_cache_utils
    from vllm.v1.outputs import ModelRunnerOutput

    from p2pkv.connectors.vllm.common.known_faults import HAS_KNOWN_FAULTS
    from tests.vllm.engine import BLOCK_TOKENS
    from tests.vllm.late_engine import hybrid_node, side_of
    from tests.vllm.paged_engine import PagedEngine
    from tests.vllm.sharded_engine import HAS_LAYER_CONFIGS

from tests.cluster import switched_agent
from tests.cluster.agents import Cluster, eventually, visible
from tests.cluster.blocks import new_keys

pytestmark = [pytest.mark.filterwarnings("ignore"), pytest.mark.long]
NEWEST = pytest.mark.skipif(not HAS_LAYER_CONFIGS, reason="needs the KV cache groups of vLLM 0.35")
PARTIAL_HITS = pytest.mark.skipif(HAS_KNOWN_FAULTS, reason="vLLM 0.31 shares only whole blocks")
UNLIMITED_PAGES = 20_000
CONVERSATIONS = 3
PROMPT_TOKENS_MAX = 24 * BLOCK_TOKENS
TURN_WEIGHTS = {"next": 6, "without answer": 2, "regenerated": 1, "edited": 1, "sub-agent": 1}


class ScriptedModel:
    """Stands in for vLLM's workers: it computes no KV, and samples the tokens of a given answer."""

    def __init__(self):
        self.answer = []
        self.computed = 0

    def execute_model(self, planned, scheduler, wait):
        ((name, new_tokens),) = planned.num_scheduled_tokens.items()
        self.computed += new_tokens
        request = scheduler.requests[name]
        is_sampling = request.num_computed_tokens == request.num_tokens
        sampled = [self.answer[request.num_output_tokens]] if is_sampling else []
        index = [{name: 0}] if "req_id_to_index" in ModelRunnerOutput.__annotations__ else []
        return ModelRunnerOutput([name], *index, sampled_token_ids=[sampled])


class UnlimitedVllm(PagedEngine):
    """vLLM's scheduler with another engine's configuration, but without a connector and with unlimited pages."""

    def __init__(self, other):
        config = copy.copy(other.scheduler.vllm_config)
        config.kv_transfer_config = None
        config.cache_config = copy.copy(config.cache_config)
        config.cache_config.num_gpu_blocks = UNLIMITED_PAGES
        cache = dataclasses.replace(other.scheduler.kv_cache_config, num_blocks=UNLIMITED_PAGES)
        self.model_executor = ScriptedModel()
        self._start_scheduler(config, cache, *kv_cache_utils.resolve_kv_cache_block_sizes(cache, config))


def prefill(engine, prompt, answer_tokens):
    """Run a request until its first token. Return it, and the number of tokens that the engine has computed."""
    before = engine.model_executor.computed
    request = engine.add(prompt, max_tokens=answer_tokens)
    eventually(lambda: engine.step() or request.num_output_tokens, 60, poll_s_max=0)
    return request, engine.model_executor.computed - before


def wait_until_announced(engine, own_cache, peer_cache):
    """Wait until the peer knows every block that an engine has computed. A node announces its blocks in order."""
    assert side_of(engine).pool.flush()
    marker = new_keys(1)
    own_cache.put(marker, [bytes(own_cache.layout.block_bytes)])
    visible(peer_cache, marker)


class Conversations:
    """Chooses the next prompt of several conversations that share a system prompt."""

    def __init__(self, seed):
        self._random = random.Random(seed)
        self._system_prompt = self._text(3 * BLOCK_TOKENS, 4 * BLOCK_TOKENS)
        self._histories = [[] for _ in range(CONVERSATIONS)]  # of (prompt, answer)
        self._answered = None

    def _text(self, tokens_min=1, tokens_max=3 * BLOCK_TOKENS):
        return self._random.choices(range(2, 128), k=self._random.randint(tokens_min, tokens_max))

    def next_turn(self):
        """Return the kind of the next turn, and its prompt."""
        history = self._answered = self._random.choice(self._histories)
        if not history or len(history[-1][0]) > PROMPT_TOKENS_MAX:
            history.clear()
            return "first", self._system_prompt + self._text()
        (kind,) = self._random.choices(list(TURN_WEIGHTS), list(TURN_WEIGHTS.values()))
        if kind == "edited":
            del history[self._random.randint(1, len(history)) :]
        if kind == "sub-agent":
            self._answered = []
        prompt, answer = history[-1]
        if kind == "regenerated":
            return kind, prompt
        if kind == "without answer":
            return kind, prompt + self._text()
        return kind, prompt + answer + self._text()

    def on_answer(self, prompt, answer):
        self._answered.append((prompt, answer))


@pytest.fixture(scope="module")
def agents():
    with Cluster() as cluster:
        yield cluster.start(2, program=switched_agent.PROGRAM)


@pytest.fixture
def node(agents, tmp_path, monkeypatch):
    with hybrid_node(agents, tmp_path, monkeypatch) as started:
        yield started


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(
    "layout",
    [
        pytest.param({"kinds": ("window", "full")}, id="windows"),
        pytest.param({"kinds": ("state", "full")}, id="states"),
        pytest.param({"kinds": ("state", "full", "drafter")}, id="drafter", marks=NEWEST),
        pytest.param({"kinds": ("state", "full"), "prefix_match_unit": 4}, id="inside blocks", marks=PARTIAL_HITS),
    ],
)
def test_every_turn_hits_what_unlimited_pages_would(node, agents, layout, seed):
    replicas = []
    for node.agent in agents:
        replicas.append(node.start(blocks=60, max_num_batched_tokens=96, **layout))
    unlimited = UnlimitedVllm(replicas[0])
    caches = [agent.open() for agent in agents]
    conversations = Conversations(seed)
    choices = random.Random(seed)
    kinds = Counter()
    losses = []
    for turn in range(60):
        kind, prompt = conversations.next_turn()
        number = choices.randrange(len(replicas))
        answer_tokens = choices.randint(1, 3 * BLOCK_TOKENS)
        request, computed = prefill(replicas[number], prompt, answer_tokens)
        # The answer would fill the prompt's last page before its save. Real blocks are far larger.
        side_of(replicas[number]).pool.flush()
        replicas[number].computes()
        wait_until_announced(replicas[number], caches[number], caches[1 - number])
        answer = unlimited.model_executor.answer = list(request.output_token_ids)
        reference, computed_by_unlimited = prefill(unlimited, prompt, answer_tokens)
        while not reference.is_finished():
            unlimited.step()
        conversations.on_answer(prompt, answer)
        kinds[kind] += 1
        if computed > computed_by_unlimited:
            losses.append(f"turn {turn} ({kind}, {len(prompt)} tokens): {computed} against {computed_by_unlimited}")
    assert not losses
    assert kinds.keys() >= TURN_WEIGHTS.keys()
