"""p2pkv's tier below vLLM's own GPU offloading worker, which copies between the pages and its host pool."""

import pytest

from tests.cluster.agents import eventually
from tests.cuda import standin
from tests.vllm.engine import PATIENCE_MS
from tests.vllm.paged_engine import PagedEngine
from tests.vllm.paged_fleet import A, B, agents, fleet  # noqa: F401 (fixtures)
from tests.vllm.prompts import prompt_of


def start(fleet, node, **arguments):  # noqa: F811
    options = {"socket": fleet.agents[node].socket, "model": fleet.name, "lookup_deadline_ms": PATIENCE_MS}
    transfer = {
        "kv_connector": "P2PKVOffloadingConnector",
        "kv_connector_module_path": "p2pkv.connectors.vllm",
        "kv_role": "kv_both",
        "kv_connector_extra_config": options | {"cost_aware": False},
    }
    fleet.engines.append(PagedEngine(fleet.model, transfer, by_heads=False, blocks=128, **arguments))
    return fleet.engines[-1]


@pytest.mark.parametrize("windows", [(None,), (None, 40)])
def test_a_prefix_goes_from_one_gpu_through_both_agents_to_another(fleet, windows):  # noqa: F811
    a, b = start(fleet, A, windows=windows), start(fleet, B, windows=windows)
    prompt = prompt_of(517)
    assert a.computes(prompt) == 517
    eventually(lambda: a.step() or fleet.seen(prompt) == 512)
    standin.reset()
    assert b.computes(prompt) == 5
    assert standin.counters().kernel_bytes + standin.counters().dma_bytes >= 32 * 2 * 4096
