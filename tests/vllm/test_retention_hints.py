"""Both connectors pass ``cpu.retain`` and ``cpu.release`` on to a real agent, under vLLM's own scheduler."""

import warnings

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    from vllm.v1.kv_hints import KvHintAction, KvHintsEnvelope

    from tests.vllm.engine import make_model
    from tests.vllm.offloading_engine import OffloadingEngine
    from tests.vllm.paged_engine import PagedEngine, connector

from tests.cluster.agents import COMMAND, Cluster, eventually
from tests.cluster.blocks import new_keys

pytestmark = pytest.mark.filterwarnings("ignore")

PROMPT = [n % 97 + 2 for n in range(165)]


def hints(*actions):
    return KvHintsEnvelope(
        "0.1", repr(actions), [KvHintAction(str(n), kind, "1.0", payload) for n, (kind, payload) in enumerate(actions)]
    )


@pytest.fixture
def agent():
    with Cluster() as cluster:
        yield cluster.start(1, capacity="16MiB", program=COMMAND, settings={"store.eviction": "lru"})[0]


class Offloading:
    def __init__(self, model, agent, windowed):
        self.engine = OffloadingEngine(model, agent.socket, ("full", "window") if windowed else ("full",))
        self.layouts = list(self.engine.tier._layouts.values())

    def serve(self, prompt, kv_hints=None):
        return self.engine.cached_tokens(prompt, kv_hints=kv_hints)


class Paged:
    def __init__(self, model, agent, windowed):
        self.engine = PagedEngine(model, connector(agent.socket), windows=(None, 40) if windowed else (None,))
        self.layouts = self.engine.scheduler.connector._scheduler.pool.layouts

    def serve(self, prompt, kv_hints=None):
        self.engine.add(prompt, kv_hints=kv_hints)
        return len(prompt) - self.engine.computes()


def turn_over(agent, layouts):
    for layout in layouts:
        cache = agent.open(layout)
        for _ in range((48 << 20) // max(4096, layout.block_bytes) // 256):
            cache.put(new_keys(256), [bytes(layout.block_bytes)] * 256, deadline_ms=30_000)


@pytest.mark.parametrize("windowed", [False, True], ids=["full", "windowed"])
@pytest.mark.parametrize("kind", [Offloading, Paged])
def test_prompt_is_a_hit_after_the_cache_has_turned_over(agent, tmp_path, kind, windowed):
    model = make_model(tmp_path)

    def on_new_engine(prompt, kv_hints=None, until=lambda: True):
        replica = kind(model, agent, windowed)
        try:
            tokens = replica.serve(prompt, kv_hints)
            eventually(until)
            return tokens
        finally:
            replica.engine.close()
            turn_over(agent, replica.layouts)

    def saved():
        # The offloading engine waits for its stores, but does not store every chunk of a window.
        awaited = kind is Paged and agent.metric('p2pkv_retention_bytes{place="awaited"}')
        return agent.metric('p2pkv_retention_bytes{place="memory"}') > 0 == awaited

    invalid = [("cpu.retain", {"lease_id": 5}), ("cpu.retain", {"lease_id": "b", "ttl_s": -1}), ("cpu.release", {})]
    assert on_new_engine(PROMPT, hints(*invalid, ("cpu.retain", {"lease_id": "a"})), saved) == 0
    assert agent.metric("p2pkv_retention_leases") == 1
    assert on_new_engine(PROMPT) == 160
    release = hints(("cpu.release", {"lease_id": "a"}))
    on_new_engine([5, 6, 7], release, lambda: agent.metric("p2pkv_retention_leases") == 0)
    assert on_new_engine(PROMPT) == 0
