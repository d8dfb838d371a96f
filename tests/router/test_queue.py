"""The router's queue, as a proxy and behind a real Envoy. The engines are stand-ins, and the agents are real."""

import contextlib
import json
import random

import pytest

from p2pkv.index.hashing import VllmHasher
from p2pkv.scheduler.requests.body import BATCH_MAX
from tests.cluster.agents import eventually
from tests.cluster.pools import serve
from tests.cluster.retained_prompts import turn_over
from tests.router.cells import LAYOUT
from tests.router.engines import Engine, tokens_of
from tests.router.envoy import BODY_MODES
from tests.router.overload import SHORT, Overloaded
from tests.router.process import ask, by

URGENT = {"x-llm-d-inference-objective": "Urgent"}


@pytest.fixture
def exits():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.mark.parametrize("mode", [None, *BODY_MODES])
def test_requests_wait_leave_are_displaced_and_are_served(exits, mode):
    fleet = Overloaded(exits, "router.queue_size=2", "router.priorities=urgent=7", mode=mode)
    first, gone = fleet.hold(), fleet.hold()
    gone.close()
    eventually(lambda: fleet.metric("queue_requests") == 1)
    displaced, urgent = fleet.hold(), fleet.send(headers=URGENT)
    rejection = displaced.getresponse()
    assert (rejection.status, rejection.headers["x-llm-d-request-dropped-reason"]) == (429, "rejected-saturated")
    assert 1 <= int(rejection.headers["retry-after"]) <= 60 and b"router.queue_size" in rejection.read()
    assert ask(f"{fleet.url}/tokenize", SHORT)[0] == 200
    assert len(fleet.engine.asked) == 1
    fleet.relieve()
    reasons = [each.getresponse().headers["x-p2pkv-why"] for each in (first, urgent)]
    assert "priority=0" in reasons[0] and "priority=7" in reasons[1] and len(fleet.engine.asked) == 3


def test_clients_cannot_raise_their_priority_and_time_out(exits):
    fleet = Overloaded(exits, "router.queue_size=5", "router.queue_max_s=0.2")
    assert (
        ask(f"{fleet.url}/v1/completions", SHORT, URGENT)[2]["x-llm-d-request-dropped-reason"] == "rejected-ttl-expired"
    )
    assert fleet.metric("queue_dropped_total") == fleet.metric("queue_dropped_total", priority="0") == 1


def test_flooding_tenant_loses_its_place_to_another(exits):
    fleet = Overloaded(exits, "router.queue_size=2", "router.tenant_header=X-LLM-D-Inference-Fairness-ID")
    flood = [fleet.hold(headers={"x-gateway-inference-fairness-id": "flood"}) for _ in range(2)]
    other = fleet.send(headers={"x-llm-d-inference-fairness-id": "other"})
    assert flood[1].getresponse().status == 429
    fleet.relieve()
    assert other.getresponse().status == 200


def test_retry_waits_for_capacity_too(exits):
    other = exits.enter_context(Engine("b"))
    other.models = ["n"]
    fleet = Overloaded(exits, "router.queue_size=5", others=[other])
    retried = fleet.hold()
    other.status, other.models = 503, ["m"]
    eventually(lambda: fleet.metric("retries_total") == fleet.metric("queue_requests") == 1, 30.0)
    assert len(fleet.engine.asked) == 1
    fleet.relieve()
    assert json.load(retried.getresponse())["by"] == "a" and len(other.asked) == 1


@pytest.mark.parametrize("model", ["m", "m:adapter"])
@pytest.mark.long
def test_another_model_does_not_wait_and_a_new_engine_takes_waiting_requests(exits, model):
    other = exits.enter_context(Engine("b"))
    other.models = ["n"]
    fleet = Overloaded(exits, "router.queue_size=5", others=[other])
    waiting = fleet.hold(SHORT | {"model": model})
    assert by(ask(f"{fleet.url}/v1/completions", SHORT | {"model": "n"})) == "b"
    other.models, other.kind = ["m"], "sglang"
    assert json.load(waiting.getresponse())["by"] == "b"


@pytest.mark.cluster
@pytest.mark.parametrize("tier", ["disk", "shared"])
def test_prefix_is_loaded_into_memory_while_the_request_waits(exits, cluster, tmp_path, tier):
    settings = {
        "disk": {"disk.path": tmp_path, "disk.capacity": "256MiB", "disk.write": "through"},
        "shared": {"shared.url": tmp_path, "shared.write": "through"},
    }[tier]
    [agent] = cluster.start(1, settings=settings | {"store.eviction": "lru"})  # whose order ignores elapsed time
    cache, tokens = agent.open(LAYOUT), random.Random(1).choices(range(30_000), k=10 * LAYOUT.block_tokens + 1)
    serve(cache, keys := VllmHasher("sha256", none_hash=bytes(32)).block_hashes(tokens, LAYOUT.block_tokens))
    eventually(lambda: agent.metric(f"p2pkv_{tier}_written_blocks_total") == 10)
    turn_over(cache)
    fleet = Overloaded(exits, "router.queue_size=50", f"peer.seeds={agent.address}")
    fleet.engine.metrics = f'vllm:p2pkv_agent_node{{node="{agent.node}"}} 1'

    def prefetched():
        """Send the request again, because the router may not have known of the evictions or the agent."""
        connection = fleet.send(SHORT | {"prompt": tokens})
        with contextlib.closing(connection), contextlib.suppress(AssertionError):
            eventually(lambda: fleet.metric("prefetched_blocks_total"), 2.0)
        return fleet.metric("prefetched_blocks_total") >= 10  # overlapping prefetches each count the blocks

    eventually(prefetched, 30.0)
    assert cache.match(keys).local == 10


@pytest.mark.cluster
def test_prefix_is_not_evicted_while_the_request_waits(exits, cluster):
    [agent] = cluster.start(1)
    cache, hasher = agent.open(LAYOUT), VllmHasher("sha256", none_hash=bytes(32))
    fleet = Overloaded(exits, "router.queue_size=50", f"peer.seeds={agent.address}")
    rng = random.Random(1)

    def outlasts_a_newer_prompt():
        """Try new prompts, because the router may not have known of the agent or of their blocks."""
        prompts = [rng.choices(range(30_000), k=10 * LAYOUT.block_tokens + 1) for _ in range(2)]
        awaited, idle = (hasher.block_hashes(each, LAYOUT.block_tokens) for each in prompts)
        eventually(lambda: not fleet.metric("queue_requests"))
        serve(cache, awaited)
        serve(cache, idle)
        with contextlib.closing(fleet.hold(SHORT | {"prompt": prompts[0]})):
            with contextlib.suppress(AssertionError):
                eventually(lambda: fleet.metric("protected_requests"), 2.0)
            turn_over(cache)
            return (cache.match(awaited).local, cache.match(idle).local) == (10, 0)

    eventually(outlasts_a_newer_prompt, 60.0)


@pytest.mark.cluster
@pytest.mark.parametrize("mode", [None, pytest.param("FULL_DUPLEX_STREAMED", marks=pytest.mark.long)])
def test_a_tenants_text_batch_is_protected_inside_its_only_engine(exits, cluster, mode):
    [agent] = cluster.start(1)
    cache, hasher = agent.open(LAYOUT.replace(tenant="acme")), VllmHasher("sha256", none_hash=bytes(32))
    fleet = Overloaded(exits, f"peer.seeds={agent.address}", mode=mode)
    texts = [random.Random(seed).randbytes(512).hex() for seed in range(BATCH_MAX + 1)]
    awaited, idle = (hasher.block_hashes(tokens_of({"prompt": each}), LAYOUT.block_tokens)[:10] for each in texts[-2:])
    serve(cache, awaited)
    serve(cache, idle)
    fleet.send(SHORT | {"prompt": texts[:-1]})
    eventually(lambda: fleet.metric("protection_failures_total"))  # the engine names no tenant
    fleet.engine.metrics = f'vllm:p2pkv_agent_node{{node="{agent.node}",cache="m",tenant="acme"}} 1'

    def protected():
        fleet.send(SHORT | {"prompt": texts[:-1]})
        with contextlib.suppress(AssertionError):
            return eventually(lambda: fleet.metric("protected_requests"), 5.0)

    eventually(protected, 30.0)
    turn_over(cache)
    assert (cache.match(awaited).local, cache.match(idle).local) == (len(awaited), 0)


@pytest.mark.cluster
@pytest.mark.parametrize(
    ("mode", "reason"),
    [pytest.param("FULL_DUPLEX_STREAMED", "other_clients", marks=pytest.mark.long), ("BUFFERED", "body_mode")],
)
def test_default_queue_releases_requests_behind_envoy(exits, cluster, mode, reason):
    [agent] = cluster.start(1)
    serve(agent.open(LAYOUT), [bytes(32)])
    engines = [exits.enter_context(Engine("b"))]
    engines[0].waiting = 10_000  # the first request must go to the other engine
    fleet = Overloaded(exits, f"peer.seeds={agent.address}", mode=mode, others=engines)
    engines.append(fleet.engine)
    for each in engines:
        each.waiting, each.holds = 10_000, True
        each.metrics = f'vllm:p2pkv_agent_node{{node="{agent.node}"}} 1'
    sent = [fleet.running]

    def released():
        sent.append(fleet.send(SHORT | {"prompt": [len(sent)] * 60_000, "stream": True}))  # never expires
        eventually(lambda: sum(len(each.asked) for each in engines) == len(sent), 120.0)
        return fleet.metric("queue_released_total", reason=reason)

    eventually(released, 120.0)
