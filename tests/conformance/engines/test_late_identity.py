"""An engine serves while it hashes its weights, and shares afterwards."""

import pytest
from vllm.config import set_current_vllm_config

from p2pkv.testing.cell import metric, wait_until
from tests.conformance.replicas.aibrix import AIBrix
from tests.conformance.replicas.lmcache import Remote
from tests.conformance.replicas.sglang import HiCache, Linker
from tests.conformance.replicas.trtllm import TensorRT
from tests.unit.connectors.weight_files import unfinished_hashing
from tests.vllm.engine import make_config, make_model


def inside_vllm(library, model):
    """Return a kind of replica whose library runs in a vLLM worker, and so takes its identity from the files."""

    def create(setup):
        with set_current_vllm_config(make_config(model)):
            return library(setup._replace(revision=""))

    return create


@pytest.mark.parametrize("library", [Remote, AIBrix], ids=["LMCache", "AIBrix"])
def test_a_library_shares_once_its_engines_weights_are_hashed(cell, start, computed, tmp_path, library):
    kind = inside_vllm(library, make_model(tmp_path))
    test_a_replica_shares_once_its_weights_are_hashed(cell, start, computed, kind)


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
