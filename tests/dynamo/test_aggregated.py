"""Dynamo workers that both prefill and decode."""

import pytest

from tests.dynamo.commands import verify
from tests.dynamo.stack import new_prompt

pytestmark = pytest.mark.e2e


def test_worker_loads_what_another_computed(aggregated):
    source, reader = aggregated.workers
    prompt = new_prompt(2_000)
    computed = aggregated.ask(prompt, source)
    reader.wait_until_shared(prompt)
    loaded = aggregated.ask(prompt, reader)
    assert (computed.worker_id, computed.cached_tokens) == (source.id, 0)
    assert (loaded.worker_id, loaded.cached_tokens) == (reader.id, 1_920)
    assert loaded.text == computed.text


@pytest.mark.parametrize("router_mode", ["kv", "round-robin"])
def test_verify_passes_through_the_frontend(aggregated, monkeypatch, router_mode):
    monkeypatch.setattr(aggregated, "url", "")  # restores the shared frontend's address afterwards
    with aggregated.start_frontend("--router-mode", router_mode):
        aggregated.wait_for(*aggregated.workers)
        [result] = verify(aggregated)
    assert result["ok"] and result["cached_tokens"] == 2_048
    assert result["logprob_difference"] is not None


def test_verify_names_a_worker_without_the_connector(aggregated):
    plain = aggregated.start_worker(aggregated.workers[0].agent, config=None)
    try:
        aggregated.wait_for(plain)
        causes = [result["cause"] for result in verify(aggregated) if not result["ok"]]
    finally:
        aggregated.remove_worker(plain)
    assert {cause["name"] for cause in causes} == {"no-connector"}
    assert all(f"#{plain.id:x}" in cause["text"] for cause in causes)
