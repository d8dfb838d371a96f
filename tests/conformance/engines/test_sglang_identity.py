"""Tests which SGLang replicas share blocks, and that one which cannot be identified serves without sharing."""

import copy
import functools
import os
import shutil
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import msgspec
import pytest

from p2pkv.errors import ConfigError
from p2pkv.testing.cell import metric, wait_until
from tests.conformance.replicas.sglang import HiCache, Linker
from tests.conformance.replicas.tensors import model_folder

# isort: split
from sglang.srt.lora.lora_registry import LoRARef
from sglang.srt.managers.scheduler_components.weight_updater import SchedulerWeightUpdaterManager
from sglang.srt.runtime_context import get_context, get_model
from sglang.srt.server_args import ServerArgs

from p2pkv.connectors import sglang_plugin
from p2pkv.connectors.identity.files.model import identify
from p2pkv.connectors.identity.files.record import Record
from p2pkv.connectors.libraries.identity import identity_from_engine
from p2pkv.connectors.link.options import StoreOptions
from p2pkv.connectors.sglang import adapters, arguments, pools
from p2pkv.connectors.sglang.harmless_arguments import HARMLESS_ARGUMENTS
from p2pkv.connectors.sglang.loaded_files import model_files

both = pytest.mark.parametrize("kind", [HiCache, Linker])

REVIEWED_AND_COUNTED = """
    device language_only language_model_only encoder_only enable_mis prefill_kv_cache_dequant_dtype
    dsv4_prefill_backend dsv4_attn_backend disable_mamba_decode_tracking enable_mamba_cache_stochastic_rounding
    enable_linear_replayssm linear_replayssm_cache_len enable_linear_replayssm_spec enable_quant_communications
    enable_w4a4_mxfp4_megamoe flashinfer_mxfp4_moe_precision deepep_dispatcher_output_dtype ep_dispatch_algorithm
    moe_ascend_ops_config elastic_ep_backend ep_join_mode enforce_shared_experts_fusion paged_experts_enable_disk
    kt_num_gpu_experts ple_offload_backend experts_shared_outer_loras enable_page_major_kv_layout
    enable_unified_memory radix_cache_backend enable_hisparse hisparse_config enable_multimodal
    trust_mm_content_hashes image_processor_backend disable_fast_image_processor model_loader_extra_config
    model_config_parser quantize_and_serve forward_hooks enable_cp_tp_group_sharing c128_page_size
    prefill_only_disable_kv_cache speculative_draft_window_size speculative_dflash_draft_kv_ring
    speculative_draft_sink_size speculative_enable_w4a4_mxfp4_megamoe enable_multi_layer_eagle
    enable_kv_cache_sharding cp_kv_layout hicache_storage_key_scheme decoupled_spec_role
    uocr_doc_split uocr_doc_page_window kv_cache_dtype_skip_layers mm_preprocessing_device _allow_legacy_dspine
    model_forward_backend enable_megakernel enable_xpu_monokernel enable_npu_megakernel enable_bf16_indexer
    rocm_quick_reduce_quantization elastic_ep_live_scale activation_monitors activation_monitor_publish_endpoint
    activation_monitor_publish_probes activation_monitor_publish_queue_bytes activation_monitor_publish_input_scores
    hicache_mamba_dtype dsv41_lora_can_fuse_wqa_wkv cp_decode_attn_mode
"""
ORDINARY = {
    "port": 1234, "random_seed": 7, "mem_fraction_static": 0.5, "max_total_tokens": 4096, "hicache_ratio": 3.0,
    "disaggregation_mode": "prefill", "deepep_mode": "low_latency", "chunked_prefill_size": 512, "base_gpu_id": 1,
    "api_key": "secret", "log_level": "debug", "ep_dispatch_algorithm": "static", "enable_return_hidden_states": True,
    "model_loader_extra_config": '{"enable_multithread_load": true, "num_threads": 4}',
}  # fmt: skip


def identity(**given):
    with get_context().override_server_args(**{"device": "cpu", "model_path": model_folder("target", "1")} | given):
        files = model_files(arguments.current_arguments())
        return arguments.engine_items() | identify(files, Record(time.time_ns(), {}), None).items


@pytest.fixture
def exchange(start, computed):
    """Return whether a replica with some arguments loads the blocks of a plain one, and whether it stores for it."""

    def exchanged(kind, **given):
        plain = start(kind, "a", options=given.get("options"))
        other = start(kind, "b", **given)
        return bool(other.prefill(computed(plain))), bool(plain.prefill(computed(other)))

    return exchanged


@pytest.fixture
def launcher(monkeypatch):
    """Run p2pkv's plugin as SGLang's launcher does. Return the arguments that a scheduler receives."""
    monkeypatch.setattr(ServerArgs, "check_server_args", lambda _: None)
    sglang_plugin.register.__wrapped__()

    def launched(backend="dynamic", **given):
        server_args = ServerArgs(hicache_storage_backend=backend, **given)
        server_args.check_server_args()
        return given | vars(copy.deepcopy(server_args))

    return launched


def test_every_argument_is_classified():
    counted = {*arguments._IN_TABLES, *arguments.FILES, *REVIEWED_AND_COUNTED.split()}
    assert set(ServerArgs.__struct_fields__) - HARMLESS_ARGUMENTS - counted == set()
    assert not counted & HARMLESS_ARGUMENTS


def test_every_argument_that_is_not_harmless_changes_the_identity(monkeypatch):
    monkeypatch.setattr(arguments, "environment_items", dict)  # it lists all installed packages, which is slow
    with get_context().override_server_args(device="cpu"):
        for name in set(ServerArgs.__struct_fields__) - HARMLESS_ARGUMENTS:
            before = arguments.engine_items()
            get_context().override("test", **{name: "other"})
            assert arguments.engine_items() != before, name


def test_an_unknown_argument_counts_if_it_is_set(monkeypatch):
    newer = msgspec.defstruct("Newer", [("enable_return_gates", bool, False)], bases=(ServerArgs,))
    plain = identity()
    monkeypatch.setattr(arguments, "get_server_args", functools.partial(newer, "dummy"))
    assert identity() == plain
    monkeypatch.setattr(arguments, "get_server_args", functools.partial(newer, "dummy", enable_return_gates=True))
    assert identity() == plain | {"--enable-return-gates": "True"}
    assert arguments.slot_record_flags({"enable_return_gates": True}) == ["--enable-return-gates"]


def test_the_default_identity_still_finds_stored_blocks(monkeypatch):
    monkeypatch.delenv("AITER_SITUV2_A4W4", raising=False)  # set by vLLM, which other tests import
    items = identity()
    assert list(items) == ["gpu", "attention", "arguments", "transformers", "config.json"]
    assert items["arguments"] == "2d376ba261e7b45f"


@both
def test_ordinary_differences_do_not_end_sharing(exchange, kind, caplog):
    assert exchange(kind, **ORDINARY) == (True, True)
    assert "without sharing" not in caplog.text
    assert identity(disaggregation_mode="decode", disable_radix_cache=True) == identity()


@pytest.mark.parametrize(
    ("name", "template"),
    [
        ("decrypted_config_file", "PATH"),
        ("quantization_param_path", "PATH"),
        ("json_model_override_args", '{"steering": {"vectors": ["PATH"]}}'),
        ("model_loader_extra_config", '{"qlora_adapter_name_or_path": "PATH"}'),
    ],
)
def test_a_path_in_an_argument_counts_by_its_content(tmp_path, name, template):
    def with_file(file_name, content):
        (tmp_path / file_name).write_text(content)
        return identity(**{name: template.replace("PATH", str(tmp_path / file_name))})

    assert with_file("a.json", "1") == with_file("b.json", "1") != with_file("a.json", "2")


def test_the_content_of_a_draft_model_counts(tmp_path):
    draft = model_folder("draft", "1")
    duplicate = str(shutil.copytree(draft, tmp_path / "copy"))
    original = identity(speculative_draft_model_path=draft)
    assert identity(speculative_draft_model_path=duplicate) == original
    assert identity(speculative_draft_model_path=model_folder("draft", "2")) != original


@pytest.mark.parametrize("name", ["SGLANG_DEBUG_HISPARSE_SKIP_IO", "ROCM_QUICK_REDUCE_QUANTIZATION"])
def test_a_variable_that_changes_kv_counts_despite_its_name(monkeypatch, name):
    plain = identity()
    monkeypatch.setenv(name, "1")
    assert identity() == plain | {name: "1"}


def test_a_plugin_counts_by_its_code_unless_it_is_disabled(tmp_path, monkeypatch):
    def with_plugin(folder_name, code):
        folder = tmp_path / folder_name
        (folder / "steer-1.dist-info").mkdir(parents=True)
        (folder / "steer-1.dist-info/METADATA").write_text("Name: steer\nVersion: 1\n")
        (folder / "steer-1.dist-info/entry_points.txt").write_text("[sglang.srt.plugins]\nsteer = steer:register\n")
        (folder / "steer.py").write_text(code)
        monkeypatch.syspath_prepend(folder)
        return identity()

    plain = identity()
    assert plain != with_plugin("a", "SCALE = 1") == with_plugin("b", "SCALE = 1") != with_plugin("c", "SCALE = 2")
    monkeypatch.setenv("SGLANG_PLUGINS", "p2pkv")
    assert identity() == plain


def test_the_code_of_an_external_model_counts(tmp_path, monkeypatch):
    (tmp_path / "own_models").mkdir()
    (tmp_path / "own_models/llama.py").write_text("SCALE = 1")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("SGLANG_EXTERNAL_MODEL_PACKAGE", "own_models")
    before = identity()
    (tmp_path / "own_models/llama.py").write_text("SCALE = 2")
    assert identity() != before


@both
def test_forward_hooks_end_sharing_even_between_equal_arguments(start, cell, computed, exchange, kind):
    hooks = [{"target_modules": ["model.layers.0.mlp"], "hook_factory": "steering:make"}]
    assert exchange(kind, forward_hooks=hooks) == (False, False)
    prompt = computed(start(kind, "a", forward_hooks=hooks))
    assert start(kind, "b", forward_hooks=hooks).prefill(prompt) == []
    wait_until(lambda: metric(cell.b, "p2pkv_engines_not_sharing"), "the agent is not told")


@both
@pytest.mark.parametrize(
    "name", ["enable_return_routed_experts", "enable_return_indexer_topk", "enable_prefill_weight_versions"]
)
def test_an_engine_with_records_per_slot_only_stores(exchange, kind, name, caplog):
    if name not in ServerArgs.__struct_fields__:
        pytest.skip("needs SGLang 1.0")
    assert exchange(kind, **{name: True}) == (False, True)
    assert caplog.text.count("token_records") == 1


def test_the_linker_shares_beside_a_drafter_that_keeps_a_ring_per_request(start, computed):
    """SGLang selects the ring by itself, and then passes no draft pool."""
    name = "speculative_dflash_draft_kv_ring"
    if name not in ServerArgs.__struct_fields__:
        pytest.skip("needs SGLang 1.0")
    writer = start(Linker, "a", **{name: True})
    reader = start(Linker, "b", **{name: True})
    assert reader.prefill(computed(writer))


@pytest.mark.parametrize(
    "given",
    [
        {"weight_cache_mode": "client"},
        {"weight_cache_mode": "daemon"},
        {"load_format": "remote_instance"},
        {"load_format": "dummy"},
    ],
    ids=str,
)
def test_weights_from_elsewhere_are_shared_only_with_a_revision(exchange, given, caplog):
    assert exchange(Linker, **given) == (False, False)
    assert "weights_unknown" in caplog.text
    assert exchange(Linker, options={"revision": "v1"}, **given) == (True, True)


@pytest.mark.parametrize(("mode", "shares"), [("daemon", True), ("client", False)])
def test_only_the_launchers_own_daemon_has_read_the_recorded_files(start, computed, launcher, mode, shares):
    prompt = computed(start(Linker, "a"))
    given = launcher(model_path=get_model().model_path, weight_cache_mode=mode)
    assert bool(start(Linker, "b", **given).prefill(prompt)) == shares


@both
def test_an_unexpected_error_ends_sharing_but_not_the_engine(exchange, monkeypatch, kind, caplog):
    monkeypatch.setattr(pools, "engine_items", MagicMock(side_effect=KeyError("renamed")))
    assert exchange(kind) == (False, False)
    assert "renamed" in caplog.text


def test_unknown_adapter_keys_end_sharing_but_not_the_engine(exchange, monkeypatch, tmp_path, caplog):
    monkeypatch.setattr(adapters, "request_class", MagicMock(side_effect=AttributeError))
    assert exchange(Linker, lora_paths=[LoRARef(lora_name="sql", lora_path=str(tmp_path))]) == (False, False)
    assert "adapter_keys" in caplog.text


def test_only_changed_content_during_the_start_ends_sharing(start, computed, launcher, tmp_path, caplog):
    prompt = computed(start(Linker, "a"))
    weights = Path(get_model().model_path, "model.safetensors")
    adapter = tmp_path / "adapter_model.safetensors"
    adapter.write_bytes(b"adapter")
    given = launcher(model_path=str(weights.parent), lora_paths=[LoRARef(lora_name="sql", lora_path=str(tmp_path))])
    for file in (weights, adapter):
        file.chmod(0o640)
        file.with_name(".lock").touch()
    assert start(Linker, "b", started_ns=1, **given).prefill(prompt) == prompt.blocks
    assert "not shared" not in caplog.text

    def overwrite(file):
        before = file.stat()
        file.write_bytes(file.read_bytes()[:-1] + b"!")
        os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))

    overwrite(adapter)
    assert start(Linker, "b", **given).prefill(prompt) == prompt.blocks
    assert "'sql' are not shared" in caplog.text
    overwrite(weights)
    assert start(Linker, "b", **given).prefill(prompt) == []
    assert "files_changed" in caplog.text


def test_the_plugin_records_nothing_for_other_backends(launcher):
    assert list(launcher(backend="file", model_path=model_folder("target", "1"))) == ["model_path"]


@pytest.mark.parametrize(
    ("released", "has_backup", "shares"),
    [("weights", False, False), ("weights", True, True), ("kv_cache", False, True)],
)
def test_releasing_memory_ends_sharing_only_if_the_weights_are_lost(start, computed, released, has_backup, shares):
    replica = start(Linker, "a", enable_memory_saver=True, enable_weights_cpu_backup=has_backup)
    prompt = computed(replica)
    manager = MagicMock(offload_tags={released, "cuda_graph"})
    SchedulerWeightUpdaterManager.resume_memory_occupation(manager, SimpleNamespace(tags=["cuda_graph"]))
    assert bool(replica.prefill(prompt)) == shares


@pytest.mark.parametrize(("action", "shares"), [("checksum", True), ("reset_tensors", False)])
def test_the_weights_checker_ends_sharing_only_if_it_writes(start, computed, action, shares):
    replica = start(Linker, "a")
    prompt = computed(replica)
    SchedulerWeightUpdaterManager.check_weights(MagicMock(), MagicMock(action=action))
    assert bool(replica.prefill(prompt)) == shares


def test_a_cache_library_inside_sglang_follows_its_arguments(cell, monkeypatch):
    def fields(**given):
        with get_context().override_server_args(device="cpu", **given):
            return identity_from_engine(StoreOptions(socket=cell.a.socket, model="m", revision="1"), "AIBrix").fields

    monkeypatch.setitem(sys.modules, "sglang.srt.managers.scheduler", SimpleNamespace())
    assert fields(**ORDINARY) == fields() != fields(quantization="fp8")
    assert fields(forward_hooks=[{}]) != fields(forward_hooks=[{}])
    with pytest.raises(ConfigError, match="per-token records"):
        fields(enable_return_routed_experts=True)
