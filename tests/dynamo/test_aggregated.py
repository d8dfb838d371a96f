"""Dynamo workers that both prefill and decode."""

import pytest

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
