"""The option ``canonical_kv``, which keeps vLLM's fast attention paths on ROCm."""

from types import SimpleNamespace

import pytest

from tests.cluster.agents import eventually
from tests.vllm.paged_fleet import A, agents, fleet  # noqa: F401  (skips this module without vLLM)

pytestmark = pytest.mark.filterwarnings("ignore")


@pytest.mark.parametrize("name", ["P2PKVConnector", "P2PKVOffloadingConnector"])
@pytest.mark.parametrize("options", [{}, {"canonical_kv": True}])
def test_vllm_trusts_loaded_blocks_only_if_told_to(name, options):
    from vllm.config import KVTransferConfig
    from vllm.distributed.kv_transfer.kv_connector import utils

    if not hasattr(utils, "kv_connector_may_load_foreign_kv"):
        pytest.skip("this vLLM does not ask connectors")
    transfer = KVTransferConfig(
        kv_connector=name,
        kv_role="kv_both",
        kv_connector_module_path="p2pkv.connectors.vllm",
        kv_connector_extra_config=options,
    )
    assert utils.kv_connector_may_load_foreign_kv(SimpleNamespace(kv_transfer_config=transfer)) == (not options)


def test_no_unverified_bytes_reach_the_pages(fleet):  # noqa: F811
    fleet.start(A, {"canonical_kv": True})
    eventually(lambda: fleet.agents[A].metric('p2pkv_hbm_workers{way="staged"}'), 60)
