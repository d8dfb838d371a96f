"""Withholding the arena's page tables from the KV cache, with vLLM's own planner and a real agent."""

import logging
import warnings
from types import SimpleNamespace

import pytest

with warnings.catch_warnings(action="ignore"):
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    import torch
    from vllm.config import CUDAGraphMode
    from vllm.v1 import kv_cache_interface as kv
    from vllm.v1.attention.backend import AttentionCGSupport
    from vllm.v1.core import single_type_kv_cache_manager as managers
    from vllm.v1.engine import core

    from p2pkv.connectors.vllm.common import cache_sizing
    from p2pkv.connectors.vllm.common.cache_sizing import Withheld, withheld_by
    from tests.vllm.engine import make_config, make_model

from tests.cluster.agents import Cluster

pytestmark = pytest.mark.filterwarnings("ignore")

BLOCK_TOKENS = 16
BLOCK_BYTES = 8192
TABLE_BLOCKS = 24
BUFFER_BLOCKS = 8
WITHHELD_BLOCKS = TABLE_BLOCKS + BUFFER_BLOCKS
CONTEXT_BLOCKS = 128


def attention_layer():
    shape = {"block_size": BLOCK_TOKENS, "num_kv_heads": 1, "head_size": 64, "dtype": torch.float32}
    if hasattr(kv, "KVCacheLayerConfig"):
        return managers.FullAttentionManager.layer_config(kv.AttentionSpec(**shape))
    return kv.FullAttentionSpec(**shape)


def state_layer():
    spec = kv.MambaSpec(block_size=BLOCK_TOKENS, shapes=((BLOCK_BYTES // 4,),), dtypes=(torch.float32,))
    if hasattr(kv, "KVCacheLayerConfig"):
        return managers.MambaManager.layer_config(spec, enable_prefix_caching=True)
    return spec


class Worker(SimpleNamespace):
    def measure(self, blocks):
        return cache_sizing._measure_extensible_cache(lambda: blocks)


class Engine:
    """The sizing steps of vLLM's engine core, with two workers."""

    def __init__(self, config):
        self.config = config
        self.layers = {"model.layers.0.attn": attention_layer()}
        self.model_executor = self
        self.workers = [Worker(vllm_config=config), Worker(vllm_config=config)]

    def collective_rpc(self, function, args=()):
        return [function(worker, *args) for worker in self.workers]

    def fixed(self, blocks):
        """Return the size of a fixed cache if the GPUs have room for this many blocks."""
        return self.plan(blocks).num_blocks

    def extensible(self, blocks):
        """Return the size of an extensible cache if the GPUs have room for this many blocks."""
        if not hasattr(core, "finalize_extensible_kv_cache"):
            pytest.skip("this vLLM has no extensible KV cache")
        self.config.cache_config.enable_extensible_kv_cache = True
        plan = self.plan(blocks)
        cache = SimpleNamespace(
            physical_bytes_for=lambda count: count * BLOCK_BYTES, blocks_within=lambda size: size // BLOCK_BYTES
        )
        for worker in self.workers:
            worker._kv_cache_config = plan
            worker.model_runner = SimpleNamespace(extensible_kv_cache=cache)
        measured = min(worker.measure(plan.num_blocks) for worker in self.workers)
        return self.plan(measured).num_blocks  # vLLM checks the context length again

    def plan(self, blocks):
        layers = [dict(self.layers) for _ in self.workers]
        arguments = [self.config, layers, [blocks * BLOCK_BYTES] * len(layers)]
        if hasattr(core, "get_global_kv_cache_groups"):
            arguments.append(core.get_global_kv_cache_groups(self.config, layers))
        if hasattr(core, "plan_kv_cache"):
            return core.plan_kv_cache(*arguments)[1][0]
        return core.get_kv_cache_configs(*arguments)[0]


@pytest.fixture(scope="module")
def agent():
    with Cluster() as cluster:
        yield cluster.start(capacity=str(512 * TABLE_BLOCKS * BLOCK_BYTES))[0]


@pytest.fixture
def engine(agent, tmp_path, monkeypatch):
    for name in ("plan_kv_cache", "get_kv_cache_configs"):
        if hasattr(core, name):
            monkeypatch.setattr(core, name, getattr(core, name))  # other tests' engines have no GPU
    cache_sizing._wrap.cache_clear()
    cache_sizing.install.__wrapped__()
    monkeypatch.setattr(cache_sizing, "AGENT_TIMEOUT_S", 60)
    monkeypatch.setattr(cache_sizing, "COPY_BUFFER_BYTES", BUFFER_BLOCKS * BLOCK_BYTES)
    options = {"socket": agent.socket}
    transfer = {
        "kv_connector": "P2PKVConnector",
        "kv_connector_module_path": "p2pkv.connectors.vllm",
        "kv_role": "kv_both",
        "kv_connector_extra_config": options,
    }
    tokens = CONTEXT_BLOCKS * BLOCK_TOKENS
    model = make_model(tmp_path, max_position_embeddings=tokens)
    config = make_config(model, kv_transfer_config=transfer, max_model_len=tokens)
    config.cache_config.kv_cache_memory_bytes = None  # the CPU platform sets it
    return Engine(config)


@pytest.fixture(params=["fixed", "extensible"])
def size(engine, request):
    return getattr(engine, request.param)


def test_every_rank_withholds_the_page_tables_and_the_log_has_the_cost(engine, size, caplog, monkeypatch):
    caplog.set_level(logging.INFO, "vllm.p2pkv")
    monkeypatch.setattr(cache_sizing.logger, "handlers", [caplog.handler])
    assert size(1000) == 1000 - WITHHELD_BLOCKS
    assert [withheld_by(worker).bytes for worker in engine.workers] == [WITHHELD_BLOCKS * BLOCK_BYTES] * 2
    assert "3.2 % of the KV cache" in caplog.text


@pytest.mark.parametrize("automatic", [False, True])
def test_an_engine_that_barely_fits_starts_with_its_whole_context(engine, size, automatic):
    if automatic:
        engine.config.model_config.original_max_model_len = -1
    room = CONTEXT_BLOCKS + 5
    blocks = size(room)
    assert engine.config.model_config.max_model_len == CONTEXT_BLOCKS * BLOCK_TOKENS
    assert withheld_by(engine.workers[1]) == Withheld((room - blocks) * BLOCK_BYTES, cache_sizing.CONTEXT_TOO_LONG)


@pytest.mark.parametrize(
    ("graphs", "sequences", "withheld_blocks"),
    [("FULL_DECODE_ONLY", 969, 0), ("FULL_DECODE_ONLY", 968, WITHHELD_BLOCKS), ("NONE", 969, WITHHELD_BLOCKS)],
)
def test_a_hybrid_model_keeps_the_blocks_that_its_graphs_need(engine, graphs, sequences, withheld_blocks):
    engine.layers["model.layers.1.mixer"] = state_layer()
    engine.config.scheduler_config.max_num_seqs = sequences
    compilation = engine.config.compilation_config
    compilation.cudagraph_mode = CUDAGraphMode[graphs]
    plan = engine.plan(1000)
    # This is the check at which a worker would refuse to start.
    compilation.resolve_cudagraph_mode_and_sizes(
        AttentionCGSupport.ALWAYS, None, kv_cache_config=plan, max_num_reqs=sequences
    )
    assert plan.num_blocks == 1000 - withheld_blocks
    withheld = withheld_by(engine.workers[0])
    assert withheld.bytes == withheld_blocks * BLOCK_BYTES
    assert ("--max-num-seqs" in withheld.hint) == (not withheld_blocks)


def test_a_small_cache_gives_up_at_most_a_quarter(engine, size):
    engine.config.model_config.max_model_len = BLOCK_TOKENS
    assert size(40) == 30
    assert withheld_by(engine.workers[0]).hint == cache_sizing.CACHE_TOO_SMALL


def test_a_hung_or_absent_agent_costs_only_the_buffers(agent, engine, size, monkeypatch):
    monkeypatch.setattr(cache_sizing, "AGENT_TIMEOUT_S", 0.05)
    agent.stop_tree()
    try:
        assert size(1000) == 1000 - BUFFER_BLOCKS
    finally:
        agent.continue_tree()
    engine.config.kv_transfer_config.kv_connector_extra_config["socket"] += ".absent"
    assert size(1000) == 1000 - BUFFER_BLOCKS
    assert withheld_by(engine.workers[0]) == Withheld(BUFFER_BLOCKS * BLOCK_BYTES, cache_sizing.RESTART)


def test_only_engines_with_the_paged_connector_withhold_memory(engine, size):
    transfer = engine.config.kv_transfer_config
    child = {
        "kv_connector": "P2PKVOffloadingConnector",
        "kv_connector_extra_config": transfer.kv_connector_extra_config,
    }
    transfer.kv_connector = "MultiConnector"
    transfer.kv_connector_extra_config = {"connectors": [child]}
    assert size(1000) == 1000
    child["kv_connector"] = "P2PKVConnector"
    assert size(1000) == 1000 - WITHHELD_BLOCKS


def test_an_error_in_the_patch_does_not_stop_the_engine(size, monkeypatch):
    monkeypatch.setattr(cache_sizing, "_ask_agent", None)
    assert size(1000) == 1000


def test_an_explicit_size_is_kept(engine):
    engine.config.cache_config.kv_cache_memory_bytes = 1000 * BLOCK_BYTES
    assert engine.fixed(1000) == 1000
    assert withheld_by(engine.workers[0]) == Withheld(0, cache_sizing.EXPLICIT_SIZE)
