"""Both connectors share blocks between real engines of the newest vLLM."""

from __future__ import annotations

import pytest

from p2pkv.launch.queries import query_agent
from p2pkv_benchmarks.replicas.completions import complete, prompt_of
from tests.cluster.agents import eventually
from tests.e2e.newest import TOKENS, VERSION, compute_on_a
from tests.e2e.pair import engine_metric, reset_caches, say
from tests.e2e.verify import verify

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]


def test_engines_of_the_newest_version_pass_the_startup_checks(newest):
    for replica in newest.replicas:
        assert query_agent(replica.url, "/version")["version"] == VERSION
        complete(replica.url, [5, 6])  # vLLM exports a connector's metrics with a step's output
        assert engine_metric(replica, "vllm:p2pkv_sharing_disabled") == 0


def test_peer_hit_gives_the_same_output_and_savings_match_vllms_count(newest):
    def counts():
        saved = query_agent(newest.agents[0].http, "/v1/status")["misses"]["saved"]
        name, source = "vllm:prompt_tokens_by_source_total", "external_kv_transfer"
        return saved, sum(engine_metric(replica, name, source=source) for replica in newest.replicas)

    def agree():
        saved, external = counts()
        return saved["tokens_complete"] and saved["tokens"] == pytest.approx(external, rel=0.02)

    (a, b), (prompt, tokens) = newest.replicas, compute_on_a(newest, 1)
    assert complete(b.url, prompt[: TOKENS // 2] + prompt_of(101, 40), max_tokens=1).cached_tokens == TOKENS // 2
    hit = complete(b.url, prompt)  # half from its own cache, and half from the peer
    assert (hit.cached_tokens, hit.tokens) == (TOKENS, tokens)
    reset_caches(a)
    for replica in a, b:  # from its node's arena, and from its own cache
        assert complete(replica.url, prompt, max_tokens=1).cached_tokens == TOKENS
    eventually(lambda: counts()[1] >= 2 * TOKENS and agree(), 30)
    say(f"savings in status, and vLLM's external hits: {counts()}")


def test_prefix_is_loaded_from_the_peers_arena_after_its_engine_dropped_it(newest):
    prompt, tokens = compute_on_a(newest, 2)
    reset_caches(newest.replicas[0])
    hit = complete(newest.replicas[1].url, prompt)
    assert (hit.cached_tokens, hit.tokens) == (TOKENS, tokens)


def test_verify_passes(newest):
    result = verify(newest.replicas[0].url, newest.replicas[1].url, newest.agents[1].http)
    assert result["ok"] and result["cached_tokens"] > 0
