"""The index finds the prompts of the models in SGLang's recipes, and the router chooses among SGLang's ranks."""

import json
import os
import random

import pytest
import requests

from p2pkv.testing.cell import metric, wait_until
from p2pkv_benchmarks.replicas.completions import prompt_of
from tests.conformance.replicas.sglang import __version__
from tests.conformance.replicas.sglang_server import LINKER, NEWEST, SGLangServer, write_model
from tests.models import catalog
from tests.models.sglang_recipes import MODELS, Command
from tests.router.process import RouterProcess, ask

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
TOKENS = 768
MTP = "--speculative-algorithm=EAGLE --speculative-num-steps=3 --speculative-eagle-topk=1"
MTP += " --speculative-num-draft-tokens=4"
GPT_OSS = {"architectures": ["GptOssForCausalLM"], "model_type": "gpt_oss", "num_hidden_layers": 4}


@pytest.mark.skipif(__version__ != NEWEST, reason="the simulated ranks need SGLang 1.0")
@pytest.mark.parametrize(
    ("name", "flags", "has_checkpoints"),
    [("Qwen3.5", MTP, True), ("GLM-5.2", MTP, False), ("DeepSeek-V4", MTP, False), ("gpt-oss", "", False)],
)
def test_a_stored_prompt_is_found_by_its_tokens(cell, tmp_path, name, flags, has_checkpoints):
    from tests.models.sglang_replica import Capacity, Rank, simulated

    model = tmp_path / tmp_path.name
    catalog.write_model(model, MODELS.get(name, GPT_OSS))
    command = Command(name, f"{flags} --served-model-name={name}", gpu="H200")
    tokens = random.choices(range(2, 999), k=TOKENS + 2)

    def found(prompt):
        answer = requests.post(f"{cell.b.http}/v1/score", json={"model": name, "token_ids": prompt}, timeout=60)
        rows = answer.json()["candidates"] if answer.ok else []
        return max((row["depth"] * row["block_tokens"] for row in rows), default=0)

    with simulated(command):
        rank = Rank(command, model, cell.a.socket, Capacity(12, 8, 12))
        try:
            rank.compute(tokens, [])
            wait_until(lambda: found(tokens) == TOKENS, "the stored prompt is not found")
            assert found([*tokens[:520], 1, *tokens[521:]]) == (0 if has_checkpoints else 512)
        finally:
            rank.close()


def test_a_conversation_stays_on_its_data_parallel_rank(cell, tmp_path, monkeypatch):
    monkeypatch.delenv("PROMETHEUS_MULTIPROC_DIR", raising=False)  # LMCache sets it to a fixed directory
    monkeypatch.setenv("SGLANG_CPU_OMP_THREADS_BIND", "|".join([str(min(os.sched_getaffinity(0)))] * 2))
    model = write_model(tmp_path / tmp_path.name)
    flags = [*LINKER, "--dp-size=2", "--enable-metrics", "--served-model-name=m"]
    seeds = f"peer.seeds=127.0.0.1:{cell.a.peer_port}"

    def own_hits():
        return metric(cell.a, "p2pkv_prompt_tokens_by_source_total", source="engine")

    with (
        SGLangServer(model, tmp_path / "log", *flags, socket=cell.a.socket, version=__version__) as server,
        RouterProcess([server.ready().url], seeds, program=["-m", "p2pkv.cli"]) as router,
    ):

        def complete(prompt):
            status, body, headers = ask(
                f"{router.url}/v1/completions", {"model": "m", "prompt": prompt, "max_tokens": 1}
            )
            assert status == 200, json.loads(body)
            return headers["x-p2pkv-why"].partition("rank=")[2]

        wait_until(lambda: complete([5]), "the router does not see the ranks")
        before = own_hits()
        prompt = prompt_of(1, TOKENS + 8)
        ranks = {complete(prompt) for _ in range(4)}  # SGLang alone would alternate between its ranks
        assert len(ranks) == 1
        wait_until(lambda: own_hits() == before + 3 * TOKENS, "the repeated prompts do not hit on one rank's GPU")
