"""Checks that engines share their KV cache if their blocks are equal, and only then."""

from __future__ import annotations

import dataclasses
import re
import shutil
import warnings
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    import torch
    from safetensors.numpy import load_file, save_file
    from vllm.config import LoRAConfig, PoolerConfig, VllmConfig
    from vllm.config.multimodal import MultiModalConfig
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
    from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
    from vllm.distributed.kv_transfer.kv_connector.v1.offloading.config import build_offloading_config
    from vllm.model_executor.models.config import MODELS_CONFIG_MAP
    from vllm.platforms import current_platform

    from p2pkv.connectors.vllm.common.layout import build_layouts, with_weights
    from tests.vllm.engine import ARCHITECTURE, make_config, make_kv_cache, make_model

from p2pkv.connectors.link.checks import CheckFailed
from p2pkv.errors import ConfigError
from p2pkv.types import Layout

pytestmark = pytest.mark.filterwarnings("ignore")  # vLLM's own warnings, which vary by version

PHI_ROPE = {
    "rope_type": "longrope",
    "rope_theta": 10_000.0,
    "short_factor": [1.0] * 8,
    "long_factor": [2.0] * 8,
    "original_max_position_embeddings": 512,
}


def layouts(config: VllmConfig, *windows: int | None, workers: Any = None, **options: Any) -> list[Layout]:
    """Return the layouts that the tier opens for an engine with this configuration."""
    cache = make_kv_cache(windows or (None,))
    offloading = build_offloading_config(config, cache)
    spec: Any = SimpleNamespace(config=offloading, replicated_layout=offloading.replicated_layout)
    by_group, _ = build_layouts(spec, config, cache, workers, block_bytes=4096, **options)
    return list(by_group.values())


def share(one: VllmConfig, other: VllmConfig) -> bool:
    return layouts(one)[0].namespace == layouts(other)[0].namespace


def test_equal_engines_share_regardless_of_model_path(tmp_path: Path) -> None:
    one, other = make_model(tmp_path / "a"), make_model(tmp_path / "b")
    assert share(make_config(one), make_config(other))


def test_one_changed_norm_value_prevents_sharing(tmp_path: Path) -> None:
    one, other = make_model(tmp_path / "a"), make_model(tmp_path / "b")
    weights = load_file(other / "model.safetensors")
    weights["model.layers.1.input_layernorm.weight"][17] += np.float32(0.01)
    save_file(weights, other / "model.safetensors")
    assert not share(make_config(one), make_config(other))


def test_resharded_weights_share(tmp_path: Path) -> None:
    one, other = make_model(tmp_path / "a"), make_model(tmp_path / "b")
    weights = load_file(other / "model.safetensors")
    (other / "model.safetensors").unlink()
    for number, (name, tensor) in enumerate(weights.items()):
        save_file({name: tensor}, other / f"model-{number}.safetensors")
    assert share(make_config(one), make_config(other))


def hub(cache: Path, commit: str, model: Path) -> None:
    """Push a model to the branch "main" of org/model, as a cache of the Hub shows it."""
    repository = cache / "models--org--model"
    shutil.copytree(model, repository / "snapshots" / commit)
    (repository / "refs").mkdir(exist_ok=True)
    (repository / "refs" / "main").write_text(commit)


def from_hub(cache: Path, commit: str, *, revision: str | None) -> VllmConfig:
    """Configure an engine that was started online with the name of a Hub model."""
    config = make_config(cache / "models--org--model" / "snapshots" / commit)
    config.model_config.model, config.model_config.revision = "org/model", revision
    config.load_config.download_dir = str(cache)
    return config


@pytest.mark.parametrize("revision", [None, "main"])
def test_branch_resolves_to_its_weights_at_startup(tmp_path: Path, revision: str | None) -> None:
    first, second, cache = "1" * 40, "2" * 40, tmp_path / "hub"
    hub(cache, first, make_model(tmp_path / "before"))
    before = layouts(from_hub(cache, first, revision=revision))
    assert layouts(from_hub(cache, first, revision=first)) == before
    assert layouts(make_config(cache / "models--org--model" / "snapshots" / first)) == before
    hub(cache, second, make_model(tmp_path / "after", seed=1))
    after = layouts(from_hub(cache, second, revision=revision))
    assert after[0].model == before[0].model == "org/model"
    assert after[0].namespace != before[0].namespace


def test_uncached_branch_fails_a_check_but_a_commit_is_accepted(tmp_path: Path) -> None:
    config = make_config(make_model(tmp_path))
    config.model_config.model, config.load_config.download_dir = "org/model", str(tmp_path / "hub")
    with pytest.raises(CheckFailed, match="main") as error:
        layouts(config)
    assert "--revision" in error.value.detail
    config.model_config.revision = "3" * 40
    assert layouts(config)[0].revision == "3" * 40
    assert layouts(config, revision="v7")[0].revision == "v7"


def test_longrope_shares_only_between_lengths_with_equal_scaling(tmp_path: Path) -> None:
    model = make_model(tmp_path, rope_parameters=PHI_ROPE, rope_scaling=PHI_ROPE)
    short, shorter, long, longer = (make_config(model, max_model_len=length) for length in (512, 256, 513, 1024))
    assert share(short, shorter)
    assert share(long, longer)
    assert not share(short, long)
    one, other = layouts(short)[0], layouts(long)[0]
    assert one.conflicts(other) == (), "two such engines would not run beside one agent"
    assert with_weights(one, "new").namespace != with_weights(other, "new").namespace


def test_other_models_share_between_all_lengths(tmp_path: Path) -> None:
    model = make_model(tmp_path)
    assert share(make_config(model, max_model_len=256), make_config(model, max_model_len=1024))


def test_counter_based_image_ids_are_rejected(tmp_path: Path) -> None:
    config = make_config(make_model(tmp_path), enable_prefix_caching=False)
    config.model_config.multimodal_config = MultiModalConfig(mm_processor_cache_gb=1)
    assert layouts(config)
    config.model_config.multimodal_config = MultiModalConfig(mm_processor_cache_gb=0)
    with pytest.raises(ConfigError, match="numbers images"):
        layouts(config)
    config.cache_config.enable_prefix_caching = True
    assert layouts(config)


def test_different_fp8_formats_do_not_share(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config = make_config(make_model(tmp_path))
    before = layouts(config)[0]
    monkeypatch.setattr(current_platform, "fp8_dtype", lambda: torch.float8_e4m3fnuz)
    assert layouts(config)[0].conflicts(before) == ("order",)


def test_an_engine_that_ray_may_have_spread_over_hosts_is_refused(tmp_path: Path) -> None:
    config = make_config(make_model(tmp_path))
    config.parallel_config.distributed_executor_backend = "ray"
    with pytest.raises(ConfigError, match="hosts"):
        layouts(config)
    with pytest.raises(ConfigError, match="hosts"):
        layouts(config, workers=SimpleNamespace(all_on_this_host=lambda count: False))
    here = SimpleNamespace(all_on_this_host=lambda count: count == 1, call=lambda function: [function(None)])
    assert layouts(config, workers=here)


def test_an_engine_over_several_nodes_is_refused(tmp_path: Path) -> None:
    config = make_config(make_model(tmp_path))
    config.parallel_config.nnodes = 2
    with pytest.raises(ConfigError, match="hosts"):
        layouts(config)


@pytest.mark.parametrize(
    "arguments",
    [
        {"dtype": "bfloat16"},
        {"kv_cache_dtype": "fp8"},
        {"hf_overrides": {"rms_norm_eps": 1e-3}},
        {"hf_overrides": lambda config: setattr(config, "rms_norm_eps", 1e-3) or config},
    ],
)
def test_settings_that_affect_kv_prevent_sharing(tmp_path: Path, arguments: dict[str, Any]) -> None:
    model = make_model(tmp_path)
    assert not share(make_config(model), make_config(model, **arguments))


def test_quantization_by_environment_prevents_sharing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config = make_config(make_model(tmp_path))
    before = layouts(config)[0]
    monkeypatch.setenv("VLLM_HUMMING_INPUT_QUANT_CONFIG", '{"dtype": "int8"}')
    assert layouts(config)[0].namespace != before.namespace


def test_settings_that_do_not_affect_kv_allow_sharing(tmp_path: Path) -> None:
    model = make_model(tmp_path)
    other = make_config(model, seed=7, served_model_name="x", max_num_seqs=3, enforce_eager=True)
    other.lora_config = LoRAConfig(max_loras=3, lora_dtype=other.model_config.dtype)
    assert share(make_config(model), other)


@pytest.mark.parametrize(
    ("change", "field"),
    [
        ({"tensor_parallel_size": 2}, "order"),
        ({"hf_overrides": {"rms_norm_eps": 1e-3}}, "engine_format"),
        ({"prefix_caching_hash_algo": "sha256_cbor"}, "hash_algo"),
    ],
)
def test_a_conflict_between_two_engines_names_its_field(tmp_path: Path, change: dict[str, Any], field: str) -> None:
    model = make_model(tmp_path)
    one, other = layouts(make_config(model))[0], layouts(make_config(model, **change))[0]
    assert field in one.conflicts(other)


def test_tenants_are_separate_without_conflict(tmp_path: Path) -> None:
    config = make_config(make_model(tmp_path))
    one, other = layouts(config)[0], layouts(config, tenant="t")[0]
    assert one.namespace != other.namespace
    assert one.conflicts(other) == ()


def test_dummy_weights_require_a_revision(tmp_path: Path) -> None:
    config = make_config(make_model(tmp_path), load_format="dummy")
    with pytest.raises(CheckFailed, match=r"weights_unknown.*dummy"):
        layouts(config)
    found = layouts(config, model="chat", revision="v7")[0]
    assert (found.model, found.revision) == ("chat", "v7")


def test_dummy_weights_do_not_share_with_the_real_ones_of_their_revision(tmp_path: Path) -> None:
    model = make_model(tmp_path)
    [dummy] = layouts(make_config(model, load_format="dummy"), revision="v7")
    [real] = layouts(make_config(model), revision="v7")
    assert dummy.namespace != real.namespace


def test_hashes_that_differ_between_processes_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    model = make_model(tmp_path)
    config, default = make_config(model), make_config(model)
    config.cache_config.prefix_caching_hash_algo = "xxhash"
    with pytest.raises(ConfigError, match="PYTHONHASHSEED"):
        layouts(config)
    unseeded = layouts(default)[0].hash_seed
    monkeypatch.setenv("PYTHONHASHSEED", "7")
    assert layouts(config)[0].hash_algo == "xxhash"
    assert layouts(default)[0].hash_seed not in (unseeded, "7")


def test_missing_vllm_configuration_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="configuration"):
        build_layouts(SimpleNamespace(), None, block_bytes=4096)


def test_layout_records_hash_algorithm_and_windows(tmp_path: Path) -> None:
    sliding, full = layouts(make_config(make_model(tmp_path)), 40, None)
    assert (sliding.window_tokens, full.window_tokens) == (40, 0)
    assert (sliding.hash_block_tokens, sliding.block_tokens, sliding.hash_lookahead_tokens) == (16, 64, 0)


def test_layout_records_hash_lookahead(tmp_path: Path) -> None:
    config = make_config(make_model(tmp_path))
    if "num_hash_lookahead_tokens" not in {field.name for field in dataclasses.fields(config)}:
        pytest.skip("with a KV connector, hashes of this vLLM cover their block alone")
    config.num_hash_lookahead_tokens = 2  # as a drafter with a cache of its own makes vLLM resolve it
    assert layouts(config)[0].hash_lookahead_tokens == 2


@pytest.mark.parametrize("source", ["model_share", "ipc_cache", "tensorizer", "of_a_plugin"])
def test_weights_from_another_process_require_a_revision(tmp_path: Path, source: str) -> None:
    config = make_config(make_model(tmp_path))
    config.load_config.load_format = source
    with pytest.raises(CheckFailed, match=source):
        layouts(config)
    assert layouts(config, revision="v7")


def embedder(folder: Path, pooling: str, **arguments: Any) -> VllmConfig:
    pooler = PoolerConfig(pooling_type=pooling)
    return make_config(make_model(folder), runner="pooling", convert="embed", pooler_config=pooler, **arguments)


def assert_refused(config: VllmConfig, reason: str, cache: Any = None) -> None:
    """Check that one connector stops the engine, and that the other lets it serve without sharing."""

    def create(name: str) -> Any:
        transfer = config.kv_transfer_config
        transfer.kv_connector, transfer.kv_connector_extra_config = name, {"socket": config.model_config.model + "/s"}
        transfer.kv_connector_module_path = "p2pkv.connectors.vllm"
        return KVConnectorFactory.create_connector(config, KVConnectorRole.SCHEDULER, cache or make_kv_cache())

    paged = create("P2PKVConnector")
    paged.shutdown()
    assert paged.p2pkv_failure.check == "unsupported"
    assert re.search(reason, paged.p2pkv_failure.detail)
    with pytest.raises(ConfigError, match=reason):
        create("P2PKVOffloadingConnector")


@pytest.mark.parametrize("forced", [None, True])
@pytest.mark.parametrize("pooling", ["MEAN", "CLS", "STEP"])
def test_pooling_over_all_tokens_is_refused(tmp_path: Path, pooling: str, forced: bool | None) -> None:
    config = embedder(tmp_path, pooling, enable_prefix_caching=forced)
    with pytest.raises(ConfigError, match=f"{pooling} pooling"):
        layouts(config)
    assert_refused(config, f"{pooling} pooling")


def test_last_token_pooling_is_shared(tmp_path: Path) -> None:
    assert layouts(embedder(tmp_path, "LAST"))


def test_bidirectional_model_is_refused(tmp_path: Path) -> None:
    assert_refused(embedder(tmp_path, "LAST", hf_overrides={"is_causal": False}), "not causal")


def test_model_with_non_causal_prefill_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config, cache = make_config(make_model(tmp_path), enable_prefix_caching=False), make_kv_cache()
    group = cache.kv_cache_groups[0]
    if hasattr(getattr(group, "kv_cache_spec", None), "non_causal"):  # before vLLM 0.35
        group.kv_cache_spec = dataclasses.replace(group.kv_cache_spec, non_causal=True)
    else:
        monkeypatch.setitem(MODELS_CONFIG_MAP, ARCHITECTURE, MODELS_CONFIG_MAP["HrmTextForCausalLM"])
    assert_refused(config, f"not causal|turns prefix caching off for {ARCHITECTURE}", cache)
    assert config.scheduler_config.enable_chunked_prefill, "the trial has changed the engine's configuration"


def test_prefix_caching_that_only_the_user_disabled_is_accepted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = make_config(make_model(tmp_path), enable_prefix_caching=False)
    monkeypatch.setitem(MODELS_CONFIG_MAP, ARCHITECTURE, MODELS_CONFIG_MAP["GptOssForCausalLM"])
    assert layouts(config)
    assert not config.cache_config.enable_prefix_caching
    monkeypatch.setenv("VLLM_BATCH_INVARIANT", "1")
    assert_refused(config, "VLLM_BATCH_INVARIANT")
