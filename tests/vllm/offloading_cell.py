"""Two real agents, and engines with p2pkv's offloading tier beside one of them."""

import contextlib

import pytest

from p2pkv.launch.metrics import parse, total
from tests.cluster.agents import COMMAND, Cluster, eventually, visible
from tests.vllm.engine import BLOCK_TOKENS, make_model
from tests.vllm.offloading_engine import PAGE_BYTES, OffloadingEngine

both_connectors = pytest.mark.parametrize("plain", [False, True], ids=["ours", "plain"])

HYBRID = ("full", "state")
PROMPT = [n % 97 + 2 for n in range(10 * BLOCK_TOKENS + 5)]
SAVED = "p2pkv_saved_prefill_tokens_total"


def chunks(last, first=BLOCK_TOKENS, size=BLOCK_TOKENS):
    """Return the end positions of consecutive chunks."""
    return range(first, last + 1, size)


class Cell:
    """Two agents. Engines run beside ``reader``, and share a model that no other test uses."""

    def __init__(self, agents, model, stack):
        self.holder, self.reader = agents
        self._model, self._stack, self._saved = model, stack, self.reader.metric(SAVED)
        self._confirmed = self._reported()

    def start(self, kinds=HYBRID, **arguments):
        engine = OffloadingEngine(self._model, self.reader.socket, kinds, **arguments)
        self._stack.callback(engine.close)
        return engine

    def hold(self, engine, *groups, prompt=PROMPT):
        """Store at the peer, for each offloaded group, the prompt's chunks that end at the given positions."""
        for layout, ends in zip(engine.tier._layouts.values(), groups, strict=True):
            if hashes := engine.hashes(prompt, ends):
                assert all(self.holder.open(layout).put(hashes, [bytes(PAGE_BYTES)] * len(hashes)))
                visible(self.reader.open(layout), hashes)

    def pulled(self, engine, group=0):
        """Return the end positions of the prompt's chunks that the reader's agent holds."""
        cache, ends = self.reader.open(engine.tier._layouts[group]), chunks(len(PROMPT))
        return [end for end, key in zip(ends, engine.hashes(PROMPT, ends), strict=True) if cache.match([key]).local]

    def _reported(self):
        page = parse(self.reader.http("/metrics")[1].decode())
        return total(page, "p2pkv_saved_prompt_tokens_total"), total(page, "p2pkv_unconfirmed_tokens_total")

    def expect_saved(self, tokens):
        """Wait until the engines have reported these savings, with no unconfirmed load."""
        eventually(lambda: self._reported() == (self._confirmed[0] + tokens, self._confirmed[1]))

    @property
    def saved_tokens(self):
        return self.reader.metric(SAVED) - self._saved


@pytest.fixture(scope="module")
def agents():
    with Cluster() as cluster:
        agents = cluster.start(2, capacity="256MiB", program=COMMAND)
        cluster.connected()
        yield agents


@pytest.fixture
def cell(agents, tmp_path):
    with contextlib.ExitStack() as stack:
        yield Cell(agents, make_model(tmp_path, max_position_embeddings=1 << 20), stack)
