"""Two real servers with the linker, through a hung peer, a hung agent, an abort, a flush and a restart."""

import contextlib
import itertools
import json
import shutil
import subprocess
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests
import torch
import transformers

from p2pkv.testing.cell import metric, wait_until
from p2pkv_benchmarks.replicas.completions import prompt_of
from tests.conformance.replicas.sglang import BEFORE_1_0, __version__
from tests.conformance.replicas.sglang_server import LINKER, SGLangServer, write_model

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
TOKENS = 8 * 64
PATIENT = {"linker_extra_config": {"deadline_ms": 60_000}}


def convert_to_windowed(model):
    """Replace a Llama with a Gemma whose first layer has a window of two pages."""
    llama = json.loads((model / "config.json").read_text())
    config = transformers.Gemma3TextConfig(
        **{name: llama[name] for name in ("vocab_size", "hidden_size", "intermediate_size", "num_attention_heads")},
        num_hidden_layers=2, num_key_value_heads=2, head_dim=64, query_pre_attn_scalar=64, initializer_range=0.2,
        sliding_window=128, layer_types=["sliding_attention", "full_attention"],
    )  # fmt: skip
    torch.manual_seed(0)
    gemma = transformers.Gemma3ForCausalLM(config)
    gemma.model.embed_tokens.weight.data /= 20  # or it would only repeat the last token
    gemma.save_pretrained(model / "gemma")
    for name in ("config.json", "model.safetensors"):
        shutil.move(model / "gemma" / name, model / name)
    shutil.rmtree(model / "gemma")


def waiting_requests(server):
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"{server.url}/v1/loads") as response:
        return sum(rank["num_waiting_reqs"] for rank in json.load(response)["loads"])


def stored_tokens(agent, model, tokens):
    answer = requests.post(f"{agent.http}/v1/score", json={"model": str(model), "token_ids": tokens}, timeout=60)
    rows = answer.json()["candidates"] if answer.ok else []
    return max((row["depth"] * row["block_tokens"] for row in rows), default=0)


@pytest.mark.parametrize("kind", ["dense", "windowed"])
def test_servers_share_equal_text_through_faults(cell, tmp_path, monkeypatch, kind):
    if kind == "windowed" and BEFORE_1_0:
        pytest.skip("SGLang 0.5 gives Gemma 3 no separate pool for its windows")
    monkeypatch.delenv("PROMETHEUS_MULTIPROC_DIR", raising=False)
    model = write_model(tmp_path / tmp_path.name)
    if kind == "windowed":
        convert_to_windowed(model)
    flags = [*LINKER[:-1], json.dumps(json.loads(LINKER[-1]) | PATIENT)]
    with contextlib.ExitStack() as exits:
        clients = exits.enter_context(ThreadPoolExecutor(2))
        holder, reader = [
            exits.enter_context(SGLangServer(model, tmp_path / name, *flags, socket=agent.socket, version=__version__))
            for name, agent in (("a.log", cell.a), ("b.log", cell.b))
        ]
        holder.ready()
        reader.ready()
        assert ("SWAKVPool" in reader.log.read_text()) == (kind == "windowed")

        def computed(seed):
            prompt = prompt_of(seed, TOKENS + 8)
            tokens, info = holder.generate(prompt)
            assert info["cached_tokens"] == 0
            holder.post("/flush_cache?timeout=60")  # waits for the offloads
            cell.wait_for_gossip()
            return prompt, tokens

        def served(prompt, **fields):
            tokens, info = reader.generate(prompt, **fields)
            return tokens, info["cached_tokens"]

        prompt, expected = computed(1)
        other_history = prompt_of(0, TOKENS) + prompt[TOKENS:]
        assert holder.generate(other_history)[0] != expected, "the text would not reveal wrong KV"
        assert served(prompt) == (expected, TOKENS)
        reader.post("/flush_cache?timeout=60")
        assert served(prompt) == (expected, TOKENS)

        if BEFORE_1_0:  # only there does p2pkv take part in a release
            reader.post("/flush_cache?timeout=60")
            for route in ("/release_memory_occupation", "/resume_memory_occupation"):
                reader.post(route, tags=["kv_cache"])
            assert served(prompt) == (expected, TOKENS)

        prompt, expected = computed(2)
        with cell.stopped(cell.b):
            aborted = clients.submit(reader.generate, prompt, rid="aborted")
            kept = clients.submit(served, prompt)
            wait_until(lambda: waiting_requests(reader) == 2, "the requests do not wait in the queue")
            reader.generate(prompt_of(3, 8))  # shorter than a page, so it needs no agent
            reader.post("/abort_request", rid="aborted")
            wait_until(aborted.done, "the abort waits for the agent")
            assert not kept.done()
        assert kept.result()[0] == expected
        wait_until(lambda: metric(cell.b, "p2pkv_leases") == 0, "blocks stay pinned")

        prompt, expected = computed(4)
        with cell.killed(cell.b):
            assert served(prompt) == (expected, 0)
        cell.wait_for_gossip()

        def shares_again():
            reader.post("/flush_cache?timeout=60")
            tokens, cached_tokens = served(prompt)
            assert tokens == expected
            return cached_tokens == TOKENS

        wait_until(shares_again, "the reader does not use its new agent")

        first_turn = prompt_of(5, TOKENS + 8)
        second_turn = first_turn + prompt_of(6, 256)
        holder.generate(first_turn)
        wait_until(lambda: stored_tokens(cell.a, model, first_turn) == TOKENS, "the first turn is not stored")
        with cell.killed(cell.a):
            seeds = itertools.count(7)

        def stores_again():
            holder.generate(prompt_of(next(seeds), 72), new_tokens=1)
            return metric(cell.a, "p2pkv_blocks")

        wait_until(stores_again, "the holder does not use its new agent")
        expected, info = holder.generate(second_turn)
        assert info["cached_tokens"] == TOKENS
        wait_until(lambda: stored_tokens(cell.b, model, second_turn) == TOKENS + 256, "the first turn stays lost")
        assert served(second_turn) == (expected, TOKENS + 256)

        verify = [sys.executable, "-m", "p2pkv.cli", "verify", "--engines", f"{holder.url},{reader.url}"]
        subprocess.run([*verify, "--agent", cell.a.http, "--tokens", str(TOKENS)], check=True, timeout=300)
