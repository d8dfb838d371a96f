"""The hit rate of a real SGLang server equals the ``cached_tokens`` of its responses."""

import os
from collections import Counter

import pytest

from p2pkv.connectors.link.verify_reports import SALT_PREFIX
from p2pkv.launch.queries import query_agent, responds_ok
from p2pkv.testing import Cell
from p2pkv.testing.cell import metric, wait_until
from p2pkv_benchmarks.replicas.completions import prompt_of
from tests.conformance.replicas.sglang import __version__
from tests.conformance.replicas.sglang_server import HICACHE, LINKER, SGLangServer, write_model

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
PAGES = 8
TOKENS = PAGES * 64


@pytest.mark.parametrize(("connector", "shards"), [(HICACHE, 1), (LINKER, 2)], ids=["hicache", "linker-two-ranks"])
def test_each_prompt_counts_once_by_its_source(tmp_path, monkeypatch, connector, shards):
    monkeypatch.delenv("PROMETHEUS_MULTIPROC_DIR", raising=False)  # LMCache sets it to a fixed directory
    model = write_model(tmp_path / "model")
    monkeypatch.setenv("SGLANG_CPU_OMP_THREADS_BIND", "|".join([str(min(os.sched_getaffinity(0)))] * shards))
    flags = (*connector, f"--tp-size={shards}", "--chunked-prefill-size=256")
    with Cell() as cell, SGLangServer(model, tmp_path / "log", *flags, socket=cell.a.socket, version=__version__) as at:
        server = at.ready()
        expected = Counter()

        def ask(prompt, source):
            _, info = server.generate(prompt)
            expected[source] += info["cached_tokens"]
            expected["computed"] += info["prompt_tokens"] - info["cached_tokens"]

        prompt = prompt_of(1, TOKENS + 8)
        ask(prompt, "engine")
        wait_until(lambda: metric(cell.a, "p2pkv_blocks") >= shards * PAGES, "the prompt is not stored")
        ask(prompt, "engine")
        responds_ok(f"{server.url}/health_generate")
        server.generate(prompt, cache_salt=f"{SALT_PREFIX}test")
        server.post("/flush_cache?timeout=30")
        ask(prompt + prompt_of(2, 300), "any_tier")
        assert expected == {"engine": TOKENS, "any_tier": TOKENS, "computed": TOKENS + 3 * 8 + 300}

        def summary():
            return query_agent(cell.a.http, "/v1/cell")["misses"]

        wait_until(lambda: summary()["prompts"]["tokens"] >= expected.total(), "the prompts are not reported")
        reported = {each: metric(cell.a, "p2pkv_prompt_tokens_by_source_total", source=each) for each in expected}
        assert reported == expected
        assert summary()["prompts"]["hit_rate"] == 2 * TOKENS / expected.total()
        assert metric(cell.a, "p2pkv_unreported_prompt_tokens_total") == 0
        assert metric(cell.a, "p2pkv_unconfirmed_tokens_total") == 0
        assert metric(cell.a, "p2pkv_saved_prompt_tokens_total") == TOKENS
        assert metric(cell.a, "p2pkv_saved_prompt_seconds_total") > 0
