"""Runs every case of the conformance kit against every connector."""

from functools import partial

import pytest

from p2pkv.testing import CASES, check
from tests.conformance.replicas import aibrix, client, lmcache, priskv, sglang, trtllm, vllm

CONNECTORS = {
    "client": client.Client,
    "priskv": priskv.PrisKV,
    "vllm-tier": vllm.Tier,
    "vllm-pages": vllm.Pages,
    "sglang-hicache": sglang.HiCache,
    "sglang-linker": sglang.Linker,
    "aibrix": aibrix.AIBrix,
    "aibrix-zero-copy": partial(aibrix.AIBrix, p2pkv_zero_copy="true"),
    "lmcache-remote": lmcache.Remote,
    "lmcache-server": lmcache.Server,
    "tensorrt-llm": trtllm.TensorRT,
}


@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("connector", CONNECTORS)
def test_conforms(cell, connector, case):
    if (connector, case) == ("priskv", "full_arena"):
        pytest.skip("PrisKV's interface has independent keys, not prompts")
    check(case, CONNECTORS[connector], cell)
