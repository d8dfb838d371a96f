"""A census of a running fleet explains its hits."""

import asyncio
import contextlib
import random

import pytest

from p2pkv.bench.fleet import client, kv, layouts
from p2pkv.errors import InvalidArgument
from p2pkv_benchmarks.fleet import contents, uses
from p2pkv_benchmarks.harness import netns
from p2pkv_benchmarks.paced import caches, engines, kv_events
from p2pkv_benchmarks.paced.nodes import Nodes, NodeSpec

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.long,
    pytest.mark.timeout(300),
    pytest.mark.skipif(bool(netns.unavailable_reason(rates=True)), reason="needs network namespaces"),
    pytest.mark.skipif(not engines.NEWEST.python.exists(), reason="needs make vllm-newest"),
]

REPLICAS = 2
ENGINE = engines.EngineSizes(context_tokens=4_500, gpu_tokens=30_000, step_tokens=512)
WINDOW = layouts.FULL_SIZE[layouts.Kind.WINDOW].scaled(1 / 8)
STATE = layouts.FULL_SIZE[layouts.Kind.STATE].scaled(1 / 8)
HOST_TOKENS = 40_000
SESSIONS = 64
TURNS = 40
SYSTEM_PROMPT = client.random_prompt("system", 300)
OUTPUT_TOKENS = 4
ALWAYS_LOAD = {"cost_aware": False, "lookup_deadline_ms": 5_000}


@pytest.fixture(scope="module")
def launcher(tmp_path_factory):
    log = tmp_path_factory.mktemp("launcher") / "fork-server.log"
    with engines.launcher(log, caches.environment_for([])) as started:
        yield started


@contextlib.contextmanager
def fleet(launcher, logs, cache, engine, replicas=REPLICAS):
    spec = NodeSpec(cache, engine, HOST_TOKENS, arguments=kv_events.HASH_ARGUMENTS, to_scale=True)
    if cache == "p2pkv":
        spec = spec._replace(options=ALWAYS_LOAD)
    with (
        netns.Network(replicas * engine.hosts + 1) as network,
        netns.inside(network.names[-1]),
        contextlib.closing(Nodes(launcher, spec, network, range(replicas), logs)) as nodes,
    ):
        nodes.start()
        yield nodes


def ask(nodes, replica, prompt):
    """Return the prompt's cached tokens, and the prompt with the part of its answer that has KV."""
    frontend = client.Frontend([nodes.url(replica)], engines.MODEL_NAME)
    body = client.request_body(frontend, prompt, OUTPUT_TOKENS, stream=True, paced=False)

    async def send():
        async with client.connect(frontend) as http:
            return await client.complete(http, nodes.url(replica), body, OUTPUT_TOKENS, "")

    response = asyncio.run(send())
    assert response.output == kv.right_output(prompt, OUTPUT_TOKENS), response.error
    return response.cached_tokens, prompt + bytes(map(kv.WORDS.index, response.output[:-1]))


def settled_contents(nodes):
    """Wait until the saves and evictions that follow a request have ended."""
    readings = []

    def is_unchanged():
        readings.append(contents.read(nodes))
        return len(readings) > 1 and readings[-1] == readings[-2]

    nodes.wait_until(is_unchanged, "the end of all saves")
    return readings[-1]


def play(nodes):
    """Overfill the fleet, and continue random sessions. Return them, and each turn's predicted and real hit."""
    rng = random.Random(1)
    sessions = []
    for number in range(SESSIONS):
        prompt = SYSTEM_PROMPT + client.random_prompt(str(number), rng.randint(2_000, 3_000))
        sessions.append(ask(nodes, number % REPLICAS, prompt)[1])
    hits = []
    for turn in range(TURNS):
        number = rng.randrange(SESSIONS)
        found = settled_contents(nodes)
        replica = rng.randrange(REPLICAS) if found.is_shared else number % REPLICAS
        predicted = uses.hit_tokens(found, sessions[number])
        cached, sessions[number] = ask(nodes, replica, sessions[number] + client.random_prompt(f"turn {turn}", 200))
        hits.append((predicted, cached))
    return sessions, hits


@pytest.mark.parametrize(
    ("cache", "layout", "hosts"),
    [("p2pkv", layouts.DENSE, 1), ("p2pkv", WINDOW, 2), ("offload", WINDOW, 1), ("lazy-offload", STATE, 1)],
    ids=["p2pkv-dense", "p2pkv-window-two-hosts", "offload-window", "lazy-offload-state"],
)
def test_a_census_predicts_the_hits(launcher, tmp_path, cache, layout, hosts):
    engine = ENGINE._replace(layout=layout, hosts=hosts)
    with fleet(launcher, tmp_path, cache, engine) as nodes:
        sessions, hits = play(nodes)
        census = uses.count(contents.read(nodes), sessions[1:], sessions[:1])
    long_hits = [predicted for predicted, _ in hits if predicted > 2_000]
    assert 5 < len(long_hits) < TURNS, "the turns must include hits and misses"
    # The request's own pages can displace a block, and so can a save that was in flight during the census.
    wrong = [(predicted, cached) for predicted, cached in hits if predicted != cached]
    assert len(wrong) <= TURNS // 20, wrong
    for shares in census.tiers.values():
        assert shares["unknown"] == 0
        assert shares["free"] < 0.5


def test_a_restarted_engine_is_listed_and_an_arena_is_listed_in_parts(launcher, tmp_path, monkeypatch):
    engine = ENGINE._replace(layout=STATE)
    prompt = client.random_prompt("one", 40 * engine.block_tokens + 1)
    with fleet(launcher, tmp_path, "p2pkv", engine, replicas=1) as nodes:
        ask(nodes, 0, prompt)
        blocks = 40 + STATE.checkpoint_groups
        nodes.wait_until(lambda: nodes.query_agent(0, "nodes")["self"]["blocks"] == blocks, "the prompt's save")
        nodes.stop("engine", 0, gracefully=True)
        nodes.start_engine(0)
        monkeypatch.setattr(contents, "AGENT_HASHES_MAX", 40)
        found = contents.read(nodes)
        assert uses.count(found, [prompt], []).tiers["gpu"]["free"] == 1
        assert uses.hit_tokens(found, prompt) == len(prompt) - 1
        monkeypatch.setattr(contents, "AGENT_HASHES_MAX", 39)
        with pytest.raises(InvalidArgument, match="more than 39 blocks"):
            contents.read(nodes)
