"""Both connectors share blocks between real engines of the newest vLLM."""

from __future__ import annotations

import pytest

from p2pkv.launch.completions import complete
from p2pkv.launch.queries import query_agent
from tests.cluster.agents import eventually
from tests.e2e.newest import TOKENS, VERSION, compute_on_a
from tests.e2e.pair import agent_metric, engine_metric, reset_caches
from tests.e2e.verify import verify

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]


def test_engines_of_the_newest_version_pass_the_startup_checks(newest):
    for replica in newest.replicas:
        assert query_agent(replica.url, "/version")["version"] == VERSION
        complete(replica.url, [5, 6])  # vLLM exports a connector's metrics with a step's output
        assert engine_metric(replica, "vllm:p2pkv_sharing_disabled") == 0


def test_peer_hit_gives_the_same_output(newest):
    prompt, tokens = compute_on_a(newest, 1)
    hit = complete(newest.replicas[1].url, prompt)
    assert (hit.cached_tokens, hit.tokens) == (TOKENS, tokens)
    eventually(lambda: agent_metric(newest.agents[1], "p2pkv_saved_prefill_tokens_total") >= TOKENS)


def test_prefix_is_loaded_from_the_peers_arena_after_its_engine_dropped_it(newest):
    prompt, tokens = compute_on_a(newest, 2)
    reset_caches(newest.replicas[0])
    hit = complete(newest.replicas[1].url, prompt)
    assert (hit.cached_tokens, hit.tokens) == (TOKENS, tokens)


def test_verify_passes(newest):
    result = verify(newest.replicas[0].url, newest.replicas[1].url, newest.agents[1].http)
    assert result["ok"] and result["cached_tokens"] > 0
