"""Real vLLM replicas with ``P2PKVConnector`` and no host tier of their own.

Replica A does not save, so its blocks exist only in its pages. Replica B saves and has pages for 1.5 prompts.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import signal
import subprocess
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from statistics import median

import pytest

from p2pkv.launch.ports import free_ports
from p2pkv.launch.queries import query_agent, wait_visible
from p2pkv_benchmarks.harness.keeper import LocalKeeper
from p2pkv_benchmarks.replicas.cluster import Cluster
from p2pkv_benchmarks.replicas.completions import complete, prompt_of
from tests.cluster.agents import eventually
from tests.e2e.pair import agent_metric, engine_metric, has_nixl, pinning, reset_caches, say
from tests.pages.restarts import ADOPTED, FENCED

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.long,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(not has_nixl(), reason="NO NIXL"),
]

TOKENS = 4096
_seeds = itertools.count(70_000)


@pytest.fixture(scope="module")
def small_model(vllm_python, tmp_path_factory):
    folder = tmp_path_factory.mktemp("pages") / "model"
    shape = ["--hidden", "512", "--intermediate", "1024", "--heads", "8"]
    subprocess.run([vllm_python, "-m", "p2pkv.demo.tiny_model", folder, *shape], check=True)
    return folder


class KeptCluster(Cluster):
    """A cluster whose second agent has a keeper."""

    def _settings(self, i):
        if not i:
            return {}
        self._children.append(keeper := LocalKeeper("keeper", self.directory))
        return {"store.keeper": keeper.socket, "state_dir": self.directory / "state"}


@contextlib.contextmanager
def two_nodes(python, model):
    with (
        pytest.MonkeyPatch.context() as patch,
        KeptCluster(python, model, "nixl", threads=1, gpu=False, engines_may_be_stopped=True) as cluster,
    ):
        patch.setenv("VLLM_SERVER_DEV_MODE", "1")  # for /reset_prefix_cache
        cluster.start_agents(2, cores=pinning().others)
        try:
            yield cluster
        finally:
            for name, tail in cluster.logs():
                print(f"--- {name}\n{tail}")


def start(cluster, node, *flags, save=False, cores="", beside=None, variables=None):
    transfer = {
        "kv_connector": "P2PKVConnector",
        "kv_connector_module_path": "p2pkv.connectors.vllm",
        "kv_role": "kv_both",
        "kv_connector_extra_config": {"socket": cluster.agents[node].socket, "model": "pages", "save": save},
    }
    if beside:
        children = {"connectors": [transfer, beside]}
        transfer = {"kv_connector": "MultiConnector", "kv_role": "kv_both", "kv_connector_extra_config": children}
    flags = ["--kv-transfer-config", json.dumps(transfer), *flags]
    flags += ["--max-model-len", "4608", "--max-num-batched-tokens", "2048"]
    name = f"replica {len(cluster.replicas)}"
    return cluster.start_replica(None, name=name, cores=cores, flags=flags, variables=variables)


def visible(cluster, prompt, tokens):
    for agent in cluster.agents:
        wait_visible(agent.http, "pages", prompt, tokens)


def computed(cluster, replica, tokens=TOKENS):
    prompt = prompt_of(next(_seeds), tokens + 8)
    answer = complete(replica.url, prompt)
    assert answer.cached_tokens == 0
    visible(cluster, prompt, tokens)
    return prompt, answer


def ask(replica, prompt, **more):
    body = {"model": "demo", "prompt": prompt, "temperature": 0, "ignore_eos": True, "return_token_ids": True} | more
    request = urllib.request.Request(
        f"{replica.url}/v1/completions", json.dumps(body).encode(), {"Content-Type": "application/json"}
    )
    with urllib.request.urlopen(request, timeout=300) as response:
        return json.load(response)


@pytest.fixture(scope="class")
def fleet(vllm_python, small_model):
    with two_nodes(vllm_python, small_model) as cluster:
        a = start(cluster, 0, cores=pinning().others)
        b = start(cluster, 1, "--num-gpu-blocks-override", "48", save=True, cores=pinning().source)
        cluster.wait_for(a, b)
        for replica in (a, b):
            complete(replica.url, prompt_of(next(_seeds), 100))
        yield cluster


class TestTwoReplicas:
    def test_prefix_is_pulled_page_to_page(self, fleet):
        a, b = fleet.replicas
        prompt, cold = computed(fleet, a)
        pulled = complete(b.url, prompt)
        say(f"{TOKENS} tokens page to page: TTFT {pulled.ttft_s:.3f} s, recomputed {cold.ttft_s:.2f} s")
        assert (pulled.tokens, pulled.cached_tokens) == (cold.tokens, TOKENS)
        assert agent_metric(fleet.agents[0], "p2pkv_blocks") == 0
        assert pulled.ttft_s <= 0.35 * cold.ttft_s
        node = query_agent(fleet.agents[1].http, "/v1/nodes")["self"]["node"]
        assert engine_metric(b, "vllm:p2pkv_agent_node", node=node, cache="pages") == 1, "the router needs this metric"

    def test_evicted_pages_are_reloaded_from_arena(self, fleet):
        b, agent = fleet.replicas[1], fleet.agents[1]
        prompt, cold = computed(fleet, b)
        computed(fleet, b)
        before = agent_metric(agent, "p2pkv_get_blocks_total", source="local")
        again = complete(b.url, prompt)
        blocks = agent_metric(agent, "p2pkv_get_blocks_total", source="local") - before
        say(f"{blocks} of 32 blocks from the arena: TTFT {again.ttft_s:.3f} s, recomputed {cold.ttft_s:.2f} s")
        assert (again.tokens, again.cached_tokens) == (cold.tokens, TOKENS)
        assert blocks >= 16

    def test_serving_reduces_holder_decode_throughput_by_at_most_5_percent(self, fleet):
        reader, holder = fleet.replicas
        prompt, _ = computed(fleet, holder)
        ratios, pulls = [], 0

        def decode_s(pulled):
            """Time the holder's decode while the reader repeats a prompt, either pulled or cached locally."""
            nonlocal pulls
            decoding = threads.submit(complete, holder.url, prompt[:20], max_tokens=100)
            while not decoding.done():
                if pulled:
                    reset_caches(reader)
                    pulls += 1
                assert complete(reader.url, prompt, max_tokens=1).cached_tokens == TOKENS
            return decoding.result().total_s - decoding.result().ttft_s

        with ThreadPoolExecutor(1) as threads:
            ratios = [decode_s(True) / decode_s(False) for _ in range(15)]
        say(f"decode beside {pulls} pulls: {median(ratios):.3f} x as long ({min(ratios):.2f} to {max(ratios):.2f})")
        assert 1 / median(ratios) >= 0.95

    @pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL], ids=["SIGTERM", "SIGKILL"])
    def test_agent_restart_under_load_fails_no_request_and_keeps_the_arena(self, fleet, number):
        b, agent, over, answers = fleet.replicas[1], fleet.agents[1], threading.Event(), []
        (earlier, cold), *known = (computed(fleet, b, tokens) for tokens in (1024, 256, 256))
        reset_caches(b)  # waits for the saves; the engine cannot save the earlier prompt again

        def keep_busy():
            """Alternate between loads and, with a new salt, prefills that are saved."""
            while not over.is_set():
                asked = [
                    threads.submit(complete, b.url, known[0][0]),
                    threads.submit(complete, b.url, known[1][0], salt=str(next(_seeds))),
                ]
                answers.append([each.result() for each in asked])
                reset_caches(b)

        def wait_for_load():
            since = len(answers) + 1
            eventually(lambda: busy.done() or any(loaded.cached_tokens for loaded, _ in answers[since:]), 200)

        with ThreadPoolExecutor(3) as threads:
            busy = threads.submit(keep_busy)
            try:
                wait_for_load()
                agent.process.send_signal(number)
                agent.process.wait(60)
                fleet.restart_agent(agent)
                wait_for_load()
            finally:
                over.set()
            busy.result()
        for pair in answers:
            assert [answer.tokens for answer in pair] == [answer.tokens for _, answer in known]

        before = agent_metric(agent, "p2pkv_get_blocks_total", source="local")
        again = complete(b.url, earlier)
        say(f"{number.name}: {2 * len(answers)} requests, {agent_metric(agent, ADOPTED)} blocks adopted")
        assert (again.tokens, again.cached_tokens) == (cold.tokens, 1024)
        assert agent_metric(agent, "p2pkv_get_blocks_total", source="local") - before == 8
        assert not agent_metric(agent, "p2pkv_peer_blocks_total"), "with no disk and no fetch, the blocks were adopted"
        eventually(lambda: not agent_metric(agent, FENCED), 60, why="vLLM releases its fence")

    def test_holder_killed_mid_read_does_not_change_output(self, fleet):
        a, b = fleet.replicas

        def killed_in_mid_read():
            prompt, cold = computed(fleet, a)
            answer = threads.submit(complete, b.url, prompt)
            while a.child.alive and not answer.done():  # run B in short slices
                time.sleep(0.003)
                b.child.signal(signal.SIGSTOP)
                if agent_metric(fleet.agents[0], "p2pkv_hbm_leases"):
                    a.child.kill()
                b.child.signal(signal.SIGCONT)
            assert answer.result().tokens == cold.tokens
            return not a.child.alive

        with ThreadPoolExecutor(1) as threads:
            eventually(killed_in_mid_read, 200)


def test_replicas_of_different_tensor_parallelism_read_each_others_pages(vllm_python, small_model):
    with two_nodes(vllm_python, small_model) as cluster:
        two, one, other_two = (start(cluster, node, "-tp", ranks) for node, ranks in ((0, "2"), (1, "1"), (1, "2")))
        cluster.wait_for(two, one, other_two)
        for holder, reader in ((two, other_two), (two, one), (one, two)):
            prompt, cold = computed(cluster, holder, 1024)
            pulled = complete(reader.url, prompt)
            assert (pulled.tokens, pulled.cached_tokens) == (cold.tokens, 1024)
        assert [agent_metric(agent, "p2pkv_blocks") for agent in cluster.agents] == [0, 0]


def test_a_model_with_sliding_windows_has_the_same_logprobs(vllm_python, small_model, gemma_model):
    with two_nodes(vllm_python, gemma_model) as cluster:
        a, b = (start(cluster, node, "--tokenizer", str(small_model)) for node in (0, 1))
        cluster.wait_for(a, b)
        prompt, _ = computed(cluster, a, 2048)
        own, pulled = (ask(replica, prompt, logprobs=1) for replica in (a, b))
        assert pulled["usage"]["prompt_tokens_details"]["cached_tokens"] == 2048
        assert pulled["choices"][0]["logprobs"] == own["choices"][0]["logprobs"]


def test_only_the_prefill_replica_shares_a_handed_off_prompt(vllm_python, small_model, monkeypatch):
    monkeypatch.setenv("UCX_NET_DEVICES", "lo")
    with two_nodes(vllm_python, small_model) as cluster:
        for node, (role, port) in enumerate(zip(("kv_producer", "kv_consumer"), free_ports(2), strict=True)):
            monkeypatch.setenv("VLLM_NIXL_SIDE_CHANNEL_PORT", str(port))
            start(cluster, node, beside={"kv_connector": "NixlConnector", "kv_role": role, "kv_buffer_device": "cpu"})
        prefill, decode = cluster.replicas
        cluster.wait_for(prefill, decode)
        prompt = prompt_of(next(_seeds), 500)
        handed = ask(prefill, prompt, max_tokens=1, kv_transfer_params={"do_remote_decode": True})
        answer = ask(decode, prompt, max_tokens=160, kv_transfer_params=handed["kv_transfer_params"])
        turn = [*prompt, *answer["choices"][0]["token_ids"], 5, 6, 7]
        own, _ = computed(cluster, decode, 256)  # its blocks are announced after any of the answer
        assert complete(prefill.url, own).cached_tokens == 256
        cold = complete(prefill.url, turn, salt="cold")
        at_prefiller = complete(prefill.url, turn)
        at_decoder = complete(decode.url, turn)
        assert at_prefiller.tokens == at_decoder.tokens == cold.tokens
        assert at_prefiller.cached_tokens <= len(prompt)
        assert at_decoder.cached_tokens == 640


def test_engines_start_with_settings_that_limit_sharing(vllm_python, small_model):
    expandable = {"PYTORCH_CUDA_ALLOC_CONF": "expandable_segments:True"}
    with two_nodes(vllm_python, small_model) as cluster:
        a = start(cluster, 0, variables=expandable)
        b = start(cluster, 1, variables=expandable)
        uncached = start(cluster, 1, "--no-enable-prefix-caching")
        cluster.wait_for(a, b, uncached)
        prompt, cold = computed(cluster, a, 1024)
        pulled = complete(b.url, prompt)
        assert (pulled.tokens, pulled.cached_tokens) == (cold.tokens, 1024)
        assert complete(uncached.url, prompt).tokens == cold.tokens
        assert engine_metric(uncached, "vllm:p2pkv_sharing_disabled", check="unsupported") == 1
