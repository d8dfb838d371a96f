"""Prefill and decode workers with the real NixlConnector, in the configuration that ``p2pkv connect`` writes."""

import json

import pytest

from tests.dynamo.commands import connected_flags, verify
from tests.dynamo.stack import new_prompt

pytestmark = pytest.mark.e2e


@pytest.fixture(scope="module")
def _stack(new_stack):
    with new_stack() as stack:
        agents = stack.cluster.start(4, capacity="256MiB")
        for mode, role in ("prefill", "kv_producer"), ("decode", "kv_consumer"):
            nixl = {"kv_connector": "NixlConnector", "kv_role": role, "kv_buffer_device": "cpu"}
            flags = connected_flags("--disaggregation-mode", mode, "--kv-transfer-config", json.dumps(nixl))
            for _ in range(2):
                stack.start_worker(agents.pop(), *flags, config=None)
        stack.start_frontend()
        stack.wait_for(*stack.workers[2:], prefillers=stack.workers[:2])
        yield stack


@pytest.fixture
def stack(_stack, request):
    request.node.clusters = [_stack]
    return _stack


def test_prefill_worker_hands_over_what_it_loaded(stack):
    source, reader, first_decoder, second_decoder = stack.workers
    prompt = new_prompt(2_000)
    computed = stack.ask(prompt, first_decoder, source)
    reader.wait_until_shared(prompt)
    received_before = second_decoder.prompt_tokens("external_kv_transfer")
    loaded = stack.ask(prompt, second_decoder, reader)
    assert (computed.cached_tokens, loaded.cached_tokens) == (0, 1_920)
    assert loaded.text == computed.text
    # Only NixlConnector transfers the last, partial block.
    assert second_decoder.prompt_tokens("external_kv_transfer") - received_before > 1_920


def test_next_turn_loads_what_a_decode_worker_generated(stack):
    source, reader, first_decoder, second_decoder = stack.workers
    prompt = new_prompt(1_000)
    route = {"prefill_worker_id": source.id, "decode_worker_id": first_decoder.id, "extra_fields": ["engine_data"]}
    with stack.post(prompt, max_tokens=300, nvext=route) as response:
        history = prompt + json.load(response)["nvext"]["engine_data"]["completion_token_ids"]
    reader.wait_until_shared(history)
    loaded = stack.ask(history, second_decoder, reader)
    assert loaded.cached_tokens == 1_280
    with stack.post(history, nvext={"cache_salt": "recompute"}) as response:
        assert json.load(response)["choices"][0]["text"] == loaded.text


def test_verify_compares_what_a_prefill_worker_loaded(stack):
    [result] = verify(stack)
    assert result["ok"] and result["cached_tokens"] == 2_048
    assert result["logprob_difference"] is not None


def test_verify_compares_no_logprobs_from_the_cache_of_a_single_decode_worker(stack):
    stack.remove_worker(stack.workers[3])
    [result] = verify(stack)
    assert result["ok"] and result["cached_tokens"] == 2_048
    assert result["logprob_difference"] is None


def test_verify_names_a_prefill_worker_whose_kv_only_its_decode_worker_shares(stack):
    source = min(stack.workers[:2], key=lambda worker: worker.id)
    source.agent.kill()
    [result] = verify(stack)
    assert result["cause"]["name"] == "no-agent" and f"#{source.id:x}" in result["cause"]["text"]


def test_decode_worker_without_nixl_still_answers(stack):
    """Dynamo's own template has such a worker."""
    prefiller = next(worker for worker in stack.workers if worker.agent.alive)
    decoder = stack.workers[2]
    plain = stack.start_worker(decoder.agent, *connected_flags("--disaggregation-mode", "decode"), config=None)
    stack.wait_for(plain, prefillers=[prefiller])
    prompt = new_prompt(600)
    assert stack.ask(prompt, decoder, prefiller).text == stack.ask(prompt, plain, prefiller).text
