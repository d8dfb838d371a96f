"""A deletion reaches the radix tree and the host memory of a real SGLang server, and harms no running request."""

import json
import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from p2pkv_benchmarks.replicas.completions import prompt_of
from tests.cluster.admin_api import OPERATOR
from tests.cluster.agents import Cluster, eventually
from tests.conformance.replicas.sglang import __version__
from tests.conformance.replicas.sglang_server import HICACHE, LINKER, SGLangServer, write_model

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
PAGES = 4
TOKENS = PAGES * 64
LONG_ANSWER = 200
CONNECTORS = {"hicache": (HICACHE, 1), "linker": ((*LINKER, "--tp-size=2"), 2)}


@pytest.mark.parametrize("connector", CONNECTORS)
def test_deleted_prompt_is_computed_again(tmp_path, monkeypatch, connector):
    monkeypatch.delenv("PROMETHEUS_MULTIPROC_DIR", raising=False)  # LMCache sets it to a fixed directory
    (tmp_path / "tokens").write_text(f"operator alice {OPERATOR}\n")
    model = write_model(tmp_path / "model")
    secret, other = prompt_of(1, TOKENS + 8), prompt_of(2, TOKENS + 8)
    with Cluster() as cluster, ThreadPoolExecutor(1) as background:
        (agent,) = cluster.start(settings={"http.tokens": tmp_path / "tokens"})
        flags, ranks = CONNECTORS[connector]
        cpus = "|".join([str(min(os.sched_getaffinity(0)))] * ranks)
        options = {"socket": agent.socket, "version": __version__, "env": {"SGLANG_CPU_OMP_THREADS_BIND": cpus}}
        with SGLangServer(model, tmp_path / "log", *flags, **options) as server:

            def evict(**selection):
                body = json.dumps({"model": model.name, "cell": True} | selection).encode()
                status, response = agent.http("/v1/evict", body=body, token=OPERATOR, timeout_s=60)
                assert status == 200, response

            def cached_tokens(prompt):
                return server.generate(prompt)[1]["cached_tokens"]

            def store(prompt, compute=cached_tokens):
                before = agent.metric("p2pkv_blocks")
                result = compute(prompt)
                eventually(lambda: agent.metric("p2pkv_blocks") >= before + PAGES * ranks)
                return result

            server.ready()
            assert (store(secret), cached_tokens(secret)) == (0, TOKENS)
            evict()
            assert (store(other), store(secret)) == (0, 0)
            evict(token_ids=secret)
            assert (cached_tokens(other), cached_tokens(secret)) == (TOKENS, 0)

            expected, _ = server.generate(secret, LONG_ANSWER)
            for selection in {}, {"token_ids": secret}:
                evict()
                running = store(secret, lambda prompt: background.submit(server.generate, prompt, LONG_ANSWER))
                evict(**selection)
                assert cached_tokens(secret) == 0
                assert running.result()[0] == expected
                assert cached_tokens(secret) == 0
            assert "waits for 1 requests" in server.log.read_text()
