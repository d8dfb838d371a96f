"""An engine serves while it hashes its weights, and shares afterwards."""

import pytest

from p2pkv.testing.cell import metric, wait_until
from tests.conformance.replicas.sglang import HiCache, Linker
from tests.conformance.replicas.trtllm import TensorRT
from tests.unit.connectors.weight_files import unfinished_hashing


@pytest.mark.parametrize("kind", [HiCache, Linker, TensorRT], ids=["sglang HiCache", "sglang linker", "TensorRT-LLM"])
def test_a_replica_shares_once_its_weights_are_hashed(cell, start, computed, kind):
    other = start(kind, "a")
    prompts = [computed(other) for _ in range(2)]
    with unfinished_hashing():
        replica = start(kind, "b")
        assert replica.prefill(prompts[0]) == []
        assert other.prefill(computed(replica)) == []
        wait_until(lambda: metric(cell.b, "p2pkv_engines_not_sharing") == 1, "the agent is not told")
    wait_until(lambda: metric(cell.b, "p2pkv_engines_not_sharing") == 0, "the notice stays")
    assert replica.prefill(prompts[1]) == prompts[1].blocks
    own = computed(replica)
    assert other.prefill(own) == own.blocks
