"""Agents and routers compute, from tokens alone, the keys that the real engines store through the connectors."""

import contextlib
import json
import random
import threading
from array import array
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import prometheus_client
import pytest
import requests

from p2pkv.index.key_recipe import lmcache_salt_tags
from p2pkv.launch.queries import query_agent
from p2pkv.scheduler.engines.load import read_load
from p2pkv.testing import BLOCK_TOKENS, Prompt
from p2pkv.testing.cell import wait_until
from tests.conformance.replicas import lmcache, trtllm
from tests.conformance.replicas.common import new_prompt
from tests.conformance.replicas.sglang import HiCache, Linker
from tests.router.process import RouterProcess

# isort: split
from sglang.srt.lora.lora_registry import LoRARef
from sglang.srt.mem_cache.hicache_storage import PoolName
from sglang.srt.observability.metrics_collector import QueueCount, SchedulerMetricsCollector
from sglang.srt.sampling.sampling_params import SamplingParams

from p2pkv.connectors.sglang.adapters import request_class

BLOCKS = 20
TOKENS = BLOCKS * BLOCK_TOKENS
NAME = "the served name"


def long_prompt():
    """Token ids of every width, because serializations differ by it."""
    prompt = new_prompt(BLOCKS)
    chance = random.Random(bytes(prompt.tokens))
    return Prompt([chance.getrandbits(chance.choice((4, 8, 16, 18))) for _ in prompt.tokens], prompt.blocks)


def node_of(agent):
    return query_agent(agent.http, "/v1/nodes")["self"]["node"]


def score(agent, model, prompt, **asked):
    return requests.post(
        f"{agent.http}/v1/score", json={"model": model, "token_ids": prompt.tokens} | asked, timeout=60
    )


def held(cell, model, prompt, **asked):
    """Return how many tokens node a holds, as node b computes it."""
    answer = score(cell.b, model, prompt, **asked)
    rows = answer.json()["candidates"] if answer.ok else []
    return sum(row["depth"] * row["block_tokens"] for row in rows if row["node"] == node_of(cell.a))


def assert_found(cell, model, prompt, **asked):
    wait_until(lambda: held(cell, model, prompt, **asked) == TOKENS, "the stored prompt is not found")
    changed = Prompt([*prompt.tokens[: 5 * BLOCK_TOKENS + 1], 7 << 20, *prompt.tokens[5 * BLOCK_TOKENS + 2 :]], [])
    assert held(cell, model, changed, **asked) == 5 * BLOCK_TOKENS


def model_of(replica):
    """Return the model's name in the layouts of an SGLang replica."""
    pools = replica.linker._cell if isinstance(replica, Linker) else replica.controller.storage_backend._pools
    return pools.layouts[PoolName.KV].model


@pytest.mark.parametrize("kind", [HiCache, Linker])
@pytest.mark.parametrize(
    ("stored", "asked"),
    [
        ({}, {}),
        ({"cache_salt": "sält"}, {"cache_salt": "sält"}),
        ({"extra_key": "class", "cache_salt": "s"}, {"extra_key": "class", "cache_salt": "s"}),
        (
            {"extra_key": "class" + LoRARef.deterministic_id("sql", "/adapters/sql")},
            {"extra_key": "class", "lora_name": "sql", "lora_path": "/adapters/sql"},
        ),
    ],
    ids=["plain", "salt", "extra-key", "lora"],
)
def test_sglangs_keys_are_computed(start, cell, kind, stored, asked):
    replica, prompt = start(kind, "a"), long_prompt()
    replica.prefill(prompt, **stored)
    assert_found(cell, model_of(replica), prompt, **asked)
    assert held(cell, model_of(replica), prompt, **asked | {"cache_salt": "another"}) == 0


@pytest.mark.parametrize("kind", [HiCache, Linker])
def test_sglang_identifies_an_adapter_by_its_content(start, cell, kind, tmp_path):
    path, prompt = str(tmp_path), long_prompt()
    adapter = LoRARef(lora_id=LoRARef.deterministic_id("sql", path), lora_name="sql", lora_path=path)

    def hits_after_restart(weights, *, written_after_load=False):
        (tmp_path / "adapter_model.safetensors").write_bytes(weights)
        written_ns = (tmp_path / "adapter_model.safetensors").stat().st_ctime_ns
        replica = start(kind, "a", lora_paths=[adapter], started_ns=written_ns - 1 if written_after_load else None)
        request = request_class()("r", "", array("q", [0]), SamplingParams(), lora_id=adapter.lora_id)
        hits = len(replica.prefill(prompt, extra_key=request.extra_key))
        assert_found(cell, model_of(replica), prompt, lora_name="sql", lora_path=path)
        return hits

    assert [hits_after_restart(each) for each in (b"old", b"new", b"new")] == [0, 0, BLOCKS]
    assert hits_after_restart(b"new", written_after_load=True) == 0


@pytest.mark.parametrize("mla", [False, True], ids=["mha", "mla"])
def test_a_prefix_of_sglang_counts_once_every_shard_is_stored(start, cell, mla):
    replica, prompt = start(HiCache, "a", mla=mla, ranks=2), long_prompt()
    replica.prefill(prompt)
    if not mla:  # MLA pages are the same on all ranks
        cell.wait_for_gossip()
        assert held(cell, model_of(replica), prompt) == 0
        start(HiCache, "a", rank=1, ranks=2).prefill(prompt)
    assert_found(cell, model_of(replica), prompt)


def test_sglangs_bigram_keys_are_computed(start, cell):
    replica, prompt = start(HiCache, "a", speculative_algorithm="EAGLE"), long_prompt()
    replica.prefill(prompt, is_bigram=True)
    assert_found(cell, model_of(replica), prompt)


def test_sglangs_served_name_finds_its_cache(start, cell):
    start(HiCache, "a", served_model_name=NAME).prefill(prompt := long_prompt())
    assert_found(cell, NAME, prompt)


def test_the_pools_that_agents_know_by_number_have_not_moved():
    assert list(PoolName)[:3] == [PoolName.KV, PoolName.MAMBA, PoolName.SWA]


@pytest.mark.parametrize("algorithm", ["builtin", "sha256", "sha256_cbor", "xxhash", "xxhash_cbor", "misspelled"])
def test_lmcaches_keys_are_computed(start, cell, monkeypatch, algorithm):
    monkeypatch.setenv("PYTHONHASHSEED", "7")
    replica = start(lmcache.Remote, "a", pre_caching_hash_algorithm=algorithm, world=2, name=f"/models/{algorithm}")
    replica.prefill(prompt := long_prompt())
    assert_found(cell, replica.model, prompt)
    assert_found(cell, f"/models/{algorithm}", prompt)


def test_lmcaches_tags_are_part_of_its_keys(start, cell):
    tags = {"lmcache.tag.user": "u", "lmcache.ttl": 5, "lmcache.tag.a": "b"}
    replica = start(lmcache.Remote, "a", pre_caching_hash_algorithm="sha256_cbor", tags=tags)
    replica.prefill(prompt := long_prompt())
    assert_found(cell, replica.model, prompt, lmcache_tags={"user": "u", "a": "b"})
    assert held(cell, replica.model, prompt) == 0


def test_the_salt_that_the_plugin_adds_to_lmcaches_keys_is_computed(start, cell):
    tags = {f"lmcache.tag.{name}": value for name, value in {"user": "u", **lmcache_salt_tags("sält")}.items()}
    replica = start(lmcache.Remote, "a", pre_caching_hash_algorithm="sha256_cbor", tags=tags)
    replica.prefill(prompt := long_prompt())
    assert_found(cell, replica.model, prompt, lmcache_tags={"user": "u"}, cache_salt="sält")
    assert held(cell, replica.model, prompt, lmcache_tags={"user": "u"}, cache_salt="other") == 0


def test_a_random_seed_of_lmcache_is_named_as_the_cause(start, cell, monkeypatch, caplog):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    answer = score(cell.a, start(lmcache.Remote, "a").model, long_prompt())
    assert not answer.ok
    assert "PYTHONHASHSEED is not set" in answer.text
    assert "PYTHONHASHSEED is not set" in caplog.text


@pytest.mark.parametrize("algorithm", ["blake3", "sha256", "sha256_cbor"])
def test_the_keys_of_lmcaches_server_are_computed(start, cell, algorithm):
    """Its chunk size differs from the adapter's default, which the layout states."""
    replica = start(lmcache.WholeServer, "a", algorithm=algorithm, world=4, salt="it's")
    replica.prefill(prompt := long_prompt())
    assert_found(cell, replica.model, prompt, cache_salt="it's")
    assert held(cell, replica.model, prompt) == 0


def test_a_recipe_returns_with_a_restarted_agent(start, cell):
    replica = start(lmcache.Remote, "a", pre_caching_hash_algorithm="sha256")
    with cell.killed(cell.a):
        pass
    prompt = long_prompt()
    wait_until(lambda: replica.prefill(prompt), "the replica does not store again")
    assert_found(cell, replica.model, prompt)


def test_the_keys_of_the_connector_for_tensorrt_llm_are_computed(start, cell):
    replica, prompt = start(trtllm.TensorRT, "a"), long_prompt()
    replica.prefill(prompt)
    assert_found(cell, replica.workers[0].layouts[0].model, prompt)


def test_sglangs_exporter_is_read_once_per_data_parallel_rank():
    registry = prometheus_client.CollectorRegistry()
    names = ["model_name", "tp_rank", "pp_rank", "dp_rank", "priority"]
    gauge = prometheus_client.Gauge("sglang:num_queue_reqs", "", names, registry=registry)
    for dp_rank, tp_rank, pp_rank in [(0, 0, 0), (0, 1, 0), (0, 0, 1), (1, 2, 0)]:
        labels = dict(zip(names, ["m", tp_rank, pp_rank, dp_rank, ""], strict=True))
        collector = SimpleNamespace(labels=labels, _known_priorities=set())
        SchedulerMetricsCollector._log_gauge_queue_count(collector, gauge, QueueCount(10, {0: 6, None: 4}))
    assert read_load(prometheus_client.generate_latest(registry).decode()).waiting == 20


@contextlib.contextmanager
def http_engine(metrics):
    """Serve what a router asks of an engine. The model's name tells nothing about its cache."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.answer(metrics if self.path == "/metrics" else json.dumps({"data": [{"id": "m", "root": "m"}]}))

        def do_POST(self):
            self.rfile.read(int(self.headers["content-length"]))
            self.answer("{}", 200 if self.path == "/v1/completions" else 404)

        def answer(self, text, status=200):
            self.send_response(status)
            self.send_header("content-length", str(len(text.encode())))
            self.end_headers()
            self.wfile.write(text.encode())

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.parametrize(
    "kind", [HiCache, partial(lmcache.Remote, pre_caching_hash_algorithm="sha256_cbor")], ids=["sglang", "lmcache"]
)
def test_a_router_sends_each_prompt_to_the_engine_that_stored_it(start, cell, kind):
    """The router has sent none of the prompts before, and learns agents and cache names from the connectors' metric."""
    with contextlib.ExitStack() as stack:
        prompts = {}
        for agent in "ab":
            replica, node = start(kind, agent), node_of(getattr(cell, agent))
            model = model_of(replica) if kind is HiCache else replica.model
            lines = prometheus_client.generate_latest().decode().splitlines()  # of all replicas in this process
            url = stack.enter_context(http_engine("\n".join(x for x in lines if node in x and model in x)))
            prompts[url] = [long_prompt() for _ in range(3)]
            for prompt in prompts[url]:
                replica.prefill(prompt)
        cell.wait_for_gossip()
        # Not forked: a process has only one fork server, and here it must preload SGLang's ranks.
        seeds = f"peer.seeds=127.0.0.1:{cell.a.peer_port}"
        router = stack.enter_context(RouterProcess(prompts, seeds, program=["-m", "p2pkv.cli"]))
        for url, stored in prompts.items():
            for prompt in stored:
                body = {"model": "m", "prompt": prompt.tokens}
                answer = requests.post(f"{router.url}/v1/completions", json=body, timeout=60)
                assert answer.headers["x-p2pkv-why"].startswith(f"local={TOKENS} pulled=0")
                assert url.endswith(answer.headers["x-p2pkv-endpoint"])
