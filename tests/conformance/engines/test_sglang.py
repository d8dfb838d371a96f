"""Tests of the SGLang connectors under SGLang's own pools, controller and radix tree."""

import functools
import shutil
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
import torch

from p2pkv.errors import ConfigError
from tests.conformance.replicas.common import new_prompt
from tests.conformance.replicas.sglang import BEFORE_1_0, PAGE, HiCache, Linker

# isort: split
from sglang.srt.managers.scheduler_components.weight_updater import SchedulerWeightUpdaterManager
from sglang.srt.mem_cache.cache_init_params import CacheInitParams
from sglang.srt.mem_cache.device_pool_info import MambaStateBufferInfo
from sglang.srt.mem_cache.hicache_storage import PoolHitPolicy, PoolName, PoolTransfer
from sglang.srt.mem_cache.hybrid_cache import linker_pool_assembler
from sglang.srt.mem_cache.hybrid_cache.hybrid_cache_controller import HybridCacheController
from sglang.srt.mem_cache.memory_pool import MLATokenToKVPool
from sglang.srt.mem_cache.pool_host.mamba import MambaPoolHost
from sglang.srt.model_executor.model_runner_components import weight_updater
from sglang.srt.runtime_context import get_context, get_model, get_parallel
from sglang.srt.server_args import ServerArgs

from p2pkv.connectors.sglang import pools
from p2pkv.connectors.sglang.arguments import AFFECTS_KV_IF_SET, engine_items
from p2pkv.connectors.sglang.pool_groups import pool_group
from p2pkv.connectors.sglang.ranks import AttentionGroup, ParallelRank

both = pytest.mark.parametrize("kind", [HiCache, Linker])
since_1_0 = pytest.mark.skipif(BEFORE_1_0, reason="needs SGLang 1.0")


@pytest.mark.parametrize("path", AFFECTS_KV_IF_SET)
def test_an_argument_that_is_set_changes_the_layout(path):
    name = path.rpartition(".")[2]
    if BEFORE_1_0 and name not in ServerArgs.__annotations__:
        pytest.skip("needs SGLang 1.0")
    with get_context().override_server_args(device="cpu"):
        plain = engine_items()
    with get_context().override_server_args(device="cpu", **{name: 1}):
        assert engine_items() != plain


def test_the_attention_backend_and_unknown_variables_change_the_layout(monkeypatch):
    with get_context().override_server_args(device="cpu", attention_backend="triton"):
        other = engine_items()
    with get_context().override_server_args(device="cpu", attention_backend="torch_native"):
        plain = engine_items()
        assert plain["attention"] != other["attention"]
        for name in ("LOG_MS", "SERVICE_HOST", "ROUTER_SERVICE_PORT_HTTP", "PORT_80_TCP_ADDR", "CPU_OMP_THREADS_BIND"):
            monkeypatch.setenv(f"SGLANG_{name}", "1")
        assert engine_items() == plain
        for name in ("SGLANG_INT4_WEIGHT", "SGLANG_RESIZE_RESAMPLE", "SGLANG_AITER_FP8_PREFILL_ATTN"):
            monkeypatch.setenv(name, "1")
            assert engine_items() == (plain := plain | {name: "1"})


@both
def test_a_copy_of_the_model_shares_until_a_file_differs(start, computed, kind, tmp_path):
    prompt = computed(start(kind, "a"))
    copy = shutil.copytree(path := Path(get_model().model_path), tmp_path / path.name)
    assert start(kind, "b", model_path=str(copy)).prefill(prompt) == prompt.blocks
    (copy / "preprocessor_config.json").write_text("{}")
    assert start(kind, "b", model_path=str(copy)).prefill(prompt) == []


def test_files_that_changed_during_the_start_are_not_shared(start, computed, caplog):
    prompt = computed(start(HiCache, "a"))
    written_ns = Path(get_model().model_path, "model.safetensors").stat().st_ctime_ns
    assert start(HiCache, "b", started_ns=written_ns - 1).prefill(prompt) == []
    assert "files_changed" in caplog.text


@both
@pytest.mark.parametrize("version", [None, "1.99.0"])
def test_untested_version_logs_a_warning(start, monkeypatch, caplog, kind, version):
    if version:
        monkeypatch.setattr(pools, "__version__", version)
    start(kind, "a")
    assert ("tested with SGLang" in caplog.text) == bool(version)


def test_sglang_without_weight_update_hooks_does_not_share(start, computed, monkeypatch, caplog):
    plain = start(Linker, "b")
    monkeypatch.setitem(sys.modules, "sglang.srt.managers.scheduler", SimpleNamespace())
    monkeypatch.delattr(weight_updater.WeightUpdater, "begin_weight_update")
    unwatched = start(Linker, "a")
    assert unwatched.prefill(computed(plain)) == plain.prefill(computed(unwatched)) == []
    assert "cannot detect weight updates" in caplog.text


@pytest.mark.parametrize("mla", [False, True], ids=["mha", "mla"])
@pytest.mark.parametrize("layout", ["layer_first", "page_first_direct", "page_first"])
def test_replicas_share_where_their_bytes_are_equal(start, computed, layout, mla):
    prompt = computed(start(HiCache, "a", hicache_mem_layout=layout, mla=mla), 140)
    assert start(HiCache, "a", hicache_mem_layout=layout, mla=mla).prefill(prompt) == prompt.blocks
    assert start(Linker, "b", mla=mla).prefill(prompt) == ([] if layout == "page_first" else prompt.blocks)


@both
def test_pages_are_equal_after_a_restart_with_sglangs_fault_injector(start, cell, monkeypatch, kind):
    """It wraps storage backends only: the linker reads what a faulty HiCache has left."""
    monkeypatch.setenv("SGLANG_TEST_HICACHE_BACKEND_RANDOM_DELAY", "0.005")
    monkeypatch.setenv("SGLANG_TEST_HICACHE_BACKEND_RANDOM_FAILURE", "0.2")
    writer, prompts = start(HiCache, "a", hicache_mem_layout="layer_first"), [new_prompt() for _ in range(80)]
    for prompt in prompts:
        writer.prefill(prompt)
    writer.close()
    cell.wait_for_gossip()
    reader = start(kind, "b", hicache_mem_layout="layer_first")
    loaded = [reader.prefill(prompt) for prompt in prompts]
    assert all(blocks == prompt.blocks[: len(blocks)] for blocks, prompt in zip(loaded, prompts, strict=True))
    assert 0 < sum(map(len, loaded)) < 80 * 6


def test_offered_blocks_load_after_both_agents_die(start, cell, computed):
    prompt = computed(start(Linker, "a"))

    def die():
        for agent in (cell.a, cell.b):
            with cell.killed(agent):
                pass

    assert start(Linker, "b").prefill(prompt, after_lookup=die) == prompt.blocks


@both
@pytest.mark.parametrize("namespace", [{"extra_key": "adapter"}, {"cache_salt": "salt"}])
def test_adapters_and_salts_keep_requests_apart(start, computed, kind, namespace):
    prompt, reader = computed(start(kind, "a"), **namespace), start(kind, "b")
    assert reader.prefill(prompt, **namespace) == prompt.blocks
    assert reader.prefill(prompt) == []


@pytest.mark.parametrize(
    "other",
    [
        {"quantization": "fp8"},
        {"json_model_override_args": '{"rope_theta": 1}'},
        {"weight_version": "2"},
        {"mamba_ssm_dtype": "float16"},
        {"kt_weight_path": "/models/other-experts"},
        {"enable_deterministic_inference": True},
    ],
)
def test_different_settings_do_not_share(start, computed, other):
    prompt = computed(start(HiCache, "a"))
    assert start(HiCache, "b", **other).prefill(prompt) == []


def test_ranks_share_only_where_they_have_the_same_heads(start, computed):
    split = functools.partial(start, HiCache, hicache_mem_layout="page_head", options={"tp_lcm_size": 4})
    prompt = computed(split("a", rank=1, ranks=2))
    assert split("b", rank=1, ranks=2).prefill(prompt) == prompt.blocks
    assert split("b", rank=0, ranks=2).prefill(prompt) == split("b", rank=1, ranks=4).prefill(prompt) == []
    prompt = computed(start(HiCache, "a", mla=True))
    assert start(HiCache, "b", mla=True, rank=3, ranks=4).prefill(prompt) == prompt.blocks


@pytest.mark.parametrize("name", [PoolName.MAMBA, PoolName.DRAFT])
def test_mla_ranks_keep_their_own_state_and_draft_heads(start, cell, name):
    def move(agent, rank, stores):
        backend = start(HiCache, agent, mla=True, rank=rank, ranks=2).controller.storage_backend
        if name == PoolName.MAMBA:
            state = MambaStateBufferInfo(conv=(torch.zeros(2, 4, 8, 4),), temporal=torch.zeros(2, 4, 2, 16, 16))
            pool = MambaPoolHost(state, 2.0, 0, device_capacity=3, pin_memory=False, layout="page_first")
        else:
            pool = start(HiCache, agent, rank=rank, ranks=2, weight_version="drafter").host
        backend.register_mem_host_pool_v2(pool, name)
        page = [PoolTransfer(name, torch.arange(pool.page_size), keys=["key"])]
        pool.set_from_flat_data_page(0, torch.full_like(pool.get_data_page(0), 1 + rank if stores else 0))
        assert (backend.batch_set_v2 if stores else backend.batch_get_v2)(page) == {name: [True]}
        return set(pool.get_data_page(0).tolist())

    stored = [move("a", rank, stores=True) for rank in range(2)]
    cell.wait_for_gossip()
    assert [move("b", rank, stores=False) for rank in range(2)] == stored == [{1}, {2}]


@since_1_0
def test_ranks_do_not_share_mla_pages_that_also_hold_a_drafters_heads(start, computed, monkeypatch):
    monkeypatch.setattr(MLATokenToKVPool, "storage_rank_replicated", False)
    prompt = computed(start(HiCache, "a", mla=True, rank=0, ranks=2))
    assert start(HiCache, "b", mla=True, rank=0, ranks=2).prefill(prompt) == prompt.blocks
    assert start(HiCache, "b", mla=True, rank=1, ranks=2).prefill(prompt) == []


@since_1_0
def test_every_mla_rank_stores_its_draft_heads(start):
    controller = start(HiCache, "a", mla=True, rank=1, ranks=2).controller
    drafter = SimpleNamespace(host_pool=start(HiCache, "a", rank=1, ranks=2).host)
    controller.mem_pool_host = SimpleNamespace(entry_map={PoolName.DRAFT: drafter})
    assert controller.backup_skip
    assert HybridCacheController.should_backup(controller, PoolTransfer(PoolName.DRAFT))


def test_custom_named_pools_are_kept_apart(start):
    replica = start(HiCache, "a")
    backend, names = replica.controller.storage_backend, ("window_128", "window_4096")
    pages = [PoolTransfer(name, torch.arange(PAGE), keys=["key"]) for name in names]
    for name in names:
        backend.register_mem_host_pool_v2(replica.host, name)
    backend.batch_set_v2(pages[:1])
    assert backend.batch_get_v2(pages) == {"window_128": [True], "window_4096": [False]}


def test_mxfp8_host_pool_is_rejected(start):
    replica = start(HiCache, "a")
    replica.host.k_scale_host = torch.zeros(1)  # SGLang builds such a pool only on an accelerator
    with pytest.raises(ConfigError, match="--kv-cache-dtype"):
        replica.controller.storage_backend.register_mem_pool_host(replica.host)


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        ({"enable_kv_cache_sharding": True}, "--enable-kv-cache-sharding"),
        pytest.param({"cp_kv_layout": "sharded"}, "--cp-kv-layout", marks=since_1_0),
        pytest.param({"hicache_storage_key_scheme": "unified"}, "--hicache-storage-key-scheme", marks=since_1_0),
        pytest.param(
            {"unified_cache_external_linker_config": {"load_mode": "prefetch"}}, "support load_mode", marks=since_1_0
        ),
    ],
)
def test_unsupported_arguments_are_rejected_by_name(start, arguments, named):
    with pytest.raises((ConfigError, ValueError), match=named):
        start(Linker, "a", **arguments)


def test_a_linker_is_not_attached_again_because_the_weights_may_have_changed(start):
    with pytest.raises(ConfigError, match="only once"):
        start(Linker, "a").new_linker()


def test_linker_rejects_pipeline_parallelism():
    with pytest.raises(ConfigError, match="--pp-size"):
        AttentionGroup(CacheInitParams(False, None, None, PAGE, pp_size=2))


def test_linker_rejects_dcp_groups_that_span_attention_groups(start):
    with pytest.raises((ConfigError, ValueError), match="consecutive attention-TP ranks"):
        start(Linker, "a", mla=True, ranks=2, dcp_size=2)


def test_linker_rejects_a_pool_description_that_ignores_dcp(start, monkeypatch):
    replica = start(Linker, "a")
    params = CacheInitParams(False, None, replica.allocator, 2 * PAGE, mtp_draft_device_pools=(replica.pool,))
    monkeypatch.setattr(linker_pool_assembler, "resolve_hybrid_device_pool_group", lambda **_: replica.linker._group)
    with (
        get_parallel().override(attn_dcp_size=2),
        pytest.raises(ConfigError, match="does not describe how the KV pages"),
    ):
        pool_group(params, replica.tree.components)


def test_mla_ranks_share_a_shard_with_the_same_position_in_other_dcp_groups():
    shards = [ParallelRank(0, 1, 0, 1, rank, 4, dcp_size=2).shard(equal_ranks=2) for rank in range(4)]
    assert shards == [ParallelRank(0, 1, 0, 1, rank, 2, dcp_size=2) for rank in (0, 1, 0, 1)]


def test_hicache_stores_the_side_states_of_a_checkpoint(start):
    backend = start(HiCache, "a").controller.storage_backend
    state = MambaStateBufferInfo(
        conv=(torch.zeros(2, 4, 8, 4),),
        temporal=torch.zeros(2, 4, 2, 16, 16),
        extra_checkpoint_buffers=(torch.zeros(4, 6, dtype=torch.int64),),
    )
    pool = MambaPoolHost(state, 2.0, 0, device_capacity=3, pin_memory=False, layout="page_first")
    backend.register_mem_host_pool_v2(pool, PoolName.MAMBA)
    for slot in range(4):
        pool.set_from_flat_data_page(slot, torch.randint_like(pool.get_data_page(slot), 127))
    backend.batch_set_v2([PoolTransfer(PoolName.MAMBA, torch.tensor([0, 1]), keys=["a", "b"])])
    backend.batch_get_v2([PoolTransfer(PoolName.MAMBA, torch.tensor([3, 2]), keys=["a", "b"])])
    assert all(torch.equal(pool.get_data_page(slot), pool.get_data_page(3 - slot)) for slot in (0, 1))


def loads_weights():
    with SchedulerWeightUpdaterManager._observe_weight_load(SimpleNamespace(metrics_collector=None), "disk"):
        pass


def lets_a_trainer_write_weights():
    weight_updater.WeightUpdater.begin_weight_update(MagicMock(get_model=torch.nn.Module, device="cpu"))


@both
@pytest.mark.parametrize("update", [loads_weights, lets_a_trainer_write_weights])
def test_nothing_is_loaded_or_stored_after_weights_were_changed_in_place(start, computed, kind, update):
    old = computed(updated := start(kind, "a"))
    update()
    assert updated.prefill(old) == []
    assert start(kind, "b").prefill(computed(updated)) == []


def test_hybrid_prefix_ends_at_the_shortest_pool(start):
    replica, keys = start(HiCache, "a"), list("abcdef")
    backend = replica.controller.storage_backend

    def transfer(name, some, **more):
        return PoolTransfer(name, torch.arange(len(some) * PAGE), keys=list(some), **more)

    for name, some in {PoolName.KV: "abcdef", PoolName.INDEXER: "abcde", PoolName.SWA: "bcef"}.items():
        backend.register_mem_host_pool_v2(replica.host, name)
        assert all(backend.batch_set_v2([transfer(name, some)])[name])
    indexer, window = (
        transfer(PoolName.INDEXER, keys),
        transfer(PoolName.SWA, "ef", hit_policy=PoolHitPolicy.TRAILING_PAGES),
    )
    hits = [backend.batch_exists_v2(keys, each).kv_hit_pages for each in ([window], [indexer], [window, indexer])]
    assert hits == [6, 5, 3]
    assert backend.batch_get_v2([indexer]) == {PoolName.INDEXER: [True] * 5 + [False]}
    assert sum(backend.get_stats().backup_pgs) == 15


@both
def test_a_mistyped_option_is_named(start, kind):
    with pytest.raises((ConfigError, ValueError), match=r"'sockett'.*Did you mean socket"):
        start(kind, "a", options={"sockett": "x"})
