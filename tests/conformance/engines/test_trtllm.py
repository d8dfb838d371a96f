"""Tests of the TensorRT-LLM connector against a stand-in for the engine."""

import pytest

from p2pkv.errors import ConfigError
from tests.conformance.replicas.common import new_prompt
from tests.conformance.replicas.trtllm import TensorRT


def test_ranks_get_their_own_parts_of_a_chunked_prefill(start):
    start(TensorRT, "a", ranks=2, chunk_tokens=24).prefill(prompt := new_prompt())
    assert start(TensorRT, "a", ranks=2).prefill(prompt) == prompt.blocks
    assert start(TensorRT, "a", ranks=1).prefill(prompt) == []


def test_reported_hit_loads_after_the_agent_dies(start, cell):
    (replica := start(TensorRT, "a")).prefill(prompt := new_prompt())

    def die():
        with cell.killed(cell.a):
            pass

    assert replica.prefill(prompt, after_lookup=die) == prompt.blocks


@pytest.mark.parametrize("field", [{"lora_task_id": 0}, {"cache_salt": "salt"}, {"multimodal_hashes": [[1]]}])
def test_requests_with_non_token_inputs_do_not_share(start, field):
    replica, one, other = start(TensorRT, "a"), new_prompt(), new_prompt()
    assert replica.prefill(one) == replica.prefill(one, **field) == []
    assert replica.prefill(other, **field) == replica.prefill(other) == []


def test_unsupported_settings_are_rejected_by_name(start):
    with pytest.raises(ConfigError, match="enable_partial_reuse"):
        start(TensorRT, "a", enable_partial_reuse=True)
