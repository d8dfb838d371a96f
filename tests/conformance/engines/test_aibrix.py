"""Tests of the AIBrix connector under AIBrix's own cache manager."""

import asyncio
import importlib
import json
import random
import sys
from types import SimpleNamespace

import pytest
import redis
import torch
from aibrix_kvcache.l2.connectors import Connector, ConnectorConfig
from aibrix_kvcache.memory import ExternalMemoryRegion
from aibrix_kvcache.status import StatusCodes
from vllm import SamplingParams, envs
from vllm.config import LoRAConfig, MultiModalConfig, WeightTransferConfig, set_current_vllm_config

from p2pkv.connectors import priskv
from p2pkv.connectors.aibrix import checks as aibrix_checks
from p2pkv.connectors.aibrix import connector as aibrix
from p2pkv.connectors.aibrix import requests as aibrix_requests
from p2pkv.errors import ConfigError
from p2pkv.testing import BLOCK_BYTES, check
from p2pkv.testing.cell import metric, wait_until
from tests.conformance.replicas.aibrix import AIBrix, split
from tests.conformance.replicas.common import new_prompt, options, variables
from tests.storage.servers import RedisServer
from tests.vllm.engine import make_config, make_model

MODES = {
    "sync": {},
    "async": {"l2_cache_ingestion_max_inflight_tokens": 4096},
    "zero-copy": {"p2pkv_zero_copy": 1},
    "below-l1": {"l1_cache_enabled": 1, "l1_cache_capacity_gb": 0.001, "l2_cache_ingestion_type": "ALL"},
    "raw-keys": {"l2_cache_key_builder": "RAW", "layout": "LCND"},
}
modes = pytest.mark.parametrize("mode", [each | {"double_get_threshold": 0} for each in MODES.values()], ids=MODES)


def run(replica, work):
    return asyncio.run_coroutine_threadsafe(work, replica.manager._event_loop).result(60)


def region(size=BLOCK_BYTES):
    return ExternalMemoryRegion(torch.zeros(size, dtype=torch.uint8), 0, size)


@modes
def test_prompts_can_be_stored_twice_and_read_from_any_offset(start, cell, mode):
    a, b, chance = start(AIBrix, "a", **mode), start(AIBrix, "b", **mode), random.Random(0)
    prompts = [new_prompt(chance.randint(1, 32)) for _ in range(25)]
    for prompt in prompts * 2:
        assert a.store(prompt).is_ok()
    cell.wait_for_gossip()
    for prompt in prompts:
        first = chance.randrange(len(prompt.blocks))
        assert b.manager.exists(*split(prompt, first)).value == 16 * len(prompt.blocks[first:])
        assert b.load(prompt, first) == prompt.blocks[first:]


@modes
def test_a_prefix_ends_at_a_block_that_was_deleted(start, cell, mode):
    a, b = (start(AIBrix, node, l2_cache_op_batch=4, **mode) for node in "ab")
    assert a.store(prompt := new_prompt(20)).is_ok()
    cell.wait_for_gossip()
    assert b.manager.delete(*split(prompt, 5, 6)).is_ok()
    assert b.load(prompt) == prompt.blocks[:5]
    assert b.manager.acquire(*split(prompt, 5)).is_not_found()


@pytest.mark.parametrize("other", [{"heads": (2, 3)}, {"layout": "LCND"}, {"l2_cache_namespace": "x"}])
def test_other_blocks_of_the_same_size_are_not_found(start, cell, other):
    assert start(AIBrix, "a").store(prompt := new_prompt()).is_ok()
    cell.wait_for_gossip()
    assert start(AIBrix, "b", **other).load(prompt) == []


def test_a_prefetch_brings_blocks_to_the_node(start, cell):
    start(AIBrix, "a").store(prompt := new_prompt())
    cell.wait_for_gossip()
    b, before = start(AIBrix, "b"), metric(cell.b, "p2pkv_blocks")
    run(b, b.manager._l2_cache.prefetch(*split(prompt)))
    wait_until(lambda: metric(cell.b, "p2pkv_blocks") == before + 6, "they do not come")


def test_it_works_behind_a_placement_of_aibrixs_meta_service(start, cell, tmp_path):
    nodes = [{"addr": "node.invalid", "port": n, "slots": [{"start": 8 * n, "end": 8 * n + 7}]} for n in range(2)]
    with RedisServer(tmp_path) as server, redis.Redis.from_url(server.url) as client:
        client.set("cluster", json.dumps({"nodes": nodes}))
        meta = {
            "meta_service_backend": "redis",
            "meta_service_url": server.url,
            "meta_service_cluster_meta_key": "cluster",
            "meta_service_refresh_interval_s": 1,
        }
        a, b = (start(AIBrix, node, **meta) for node in "ab")
        assert a.store(prompt := new_prompt(20)).is_ok()
        cell.wait_for_gossip()
        assert len(b.manager._l2_cache._backend.members) == 2
        assert b.load(prompt) == prompt.blocks
        assert b.manager.delete(*split(prompt, 5, 6)).is_ok()
        assert b.load(prompt) == prompt.blocks[:5]
        client.set("cluster", json.dumps({"nodes": [nodes[0] | {"port": 2}]}))
        wait_until(lambda: len(b.manager._l2_cache._backend.members) == 1, "the members are not replaced")
        assert b.load(prompt) == prompt.blocks[:5]


def test_connector_created_outside_a_cache_is_rejected(start, cell):
    start(AIBrix, "a")
    ours = {"socket": cell.a.socket, "model": "other", "revision": "1"}
    with variables(aibrix.VARIABLES, ours), pytest.raises(ConfigError, match="type and size"):
        Connector.create(ConnectorConfig(aibrix.NAME, "namespace", "partition", executor=None))


def test_every_status_code_is_returned(start, cell, monkeypatch):
    patient, hasty, met = start(AIBrix, "a"), start(AIBrix, "a", deadline_ms=300), {}
    backend = patient.manager._l2_cache._backend
    met["NOT_FOUND"] = run(patient, backend.get(b"key", region()))
    met["OK"] = run(patient, backend.put(b"key", [region(BLOCK_BYTES // 2), region(BLOCK_BYTES // 2)]))
    met["INVALID"] = run(patient, backend.get(b"key", region(16)))
    monkeypatch.setattr(aibrix, "ALLOCATED_BYTES_MAX", BLOCK_BYTES - 1)
    met["OUT_OF_MEMORY"] = run(patient, backend.allocate(b"key", BLOCK_BYTES))
    too_large = backend._layout.replace(block_bytes=2 << 30, model="large")
    met["DENIED"] = type(backend)(too_large, None, aibrix.Options(socket=cell.a.socket), zero_copy=False).open()
    with cell.stopped(cell.a):
        met["TIMEOUT"] = run(hasty, hasty.manager._l2_cache._backend.get(b"key", region()))
    with cell.killed(cell.a):
        met["ERROR"] = run(patient, backend.get(b"key", region()))
    backend.close()
    met["CANCELLED"] = run(patient, backend.get(b"key", region()))
    assert {name: status.error_code for name, status in met.items()} == StatusCodes.__members__


def test_weights_come_from_vllm_or_from_the_options(start, tmp_path, caplog):
    def inside(seed):
        with set_current_vllm_config(make_config(make_model(tmp_path, seed=seed))):
            return start(AIBrix, "a", p2pkv_revision="", p2pkv_model="")

    unidentified = new_prompt()
    start(AIBrix, "a", p2pkv_revision="").store(unidentified)
    assert start(AIBrix, "a", p2pkv_revision="").load(unidentified) == []
    assert "which weights" in caplog.text
    inside(0).store(prompt := new_prompt())
    assert (inside(0).load(prompt), inside(1).load(prompt)) == (prompt.blocks, [])


@pytest.mark.parametrize("what", ["adapters", "weights", "images", "embeddings"])
def test_settings_that_make_keys_ambiguous_are_rejected(start, tmp_path, what):
    config = make_config(make_model(tmp_path))
    config.lora_config = LoRAConfig() if what == "adapters" else None
    config.weight_transfer_config = WeightTransferConfig() if what == "weights" else None
    config.model_config.enable_prompt_embeds = what == "embeddings"
    config.model_config.multimodal_config = MultiModalConfig() if what == "images" else None
    with set_current_vllm_config(config), pytest.raises(ConfigError, match=f"{what} apart"):
        start(AIBrix, "a")


def test_settings_of_vllm_0_14_are_understood(start, tmp_path, monkeypatch):
    def remove(settings, name):
        delattr(settings, name)
        monkeypatch.delattr(type(settings), name, raising=False)

    config = make_config(make_model(tmp_path))
    config.cache_config.enable_prefix_caching = False
    remove(config, "mamba_config")
    remove(config, "aux_output_config")
    remove(config, "weight_transfer_config")
    monkeypatch.delitem(envs.environment_variables, "VLLM_BATCH_INVARIANT")
    with set_current_vllm_config(config):
        assert start(AIBrix, "a").store(new_prompt()).is_ok()
        config.model_config.enable_return_routed_experts = True
        with pytest.raises(ConfigError, match="per-token records"):
            start(AIBrix, "a")
        config.model_config.multimodal_config = MultiModalConfig()
        remove(config.model_config.multimodal_config, "language_model_only")
        with pytest.raises(ConfigError, match="images apart"):
            start(AIBrix, "a")
        config.cache_config.calculate_kv_scales = True
        with pytest.raises(ConfigError, match="KV scales"):
            start(AIBrix, "a")


@pytest.mark.parametrize(("module", "name"), aibrix_checks.WORKERS.items())
def test_engines_that_aibrix_cannot_serve_are_rejected(start, tmp_path, monkeypatch, module, name):
    def register(layer):
        worker = SimpleNamespace(no_compile_layers={}, start_load_kv_before_update=None)
        with set_current_vllm_config(config):
            worker_class.register_kv_caches(worker, {"layer": layer})
        assert worker.kv_caches["layer"] is layer

    flashinfer = SimpleNamespace(FlashInferBackend=SimpleNamespace(get_name=str))
    monkeypatch.setitem(sys.modules, "vllm.v1.attention.backends.flashinfer", flashinfer)
    monkeypatch.setitem(sys.modules, "vllm.v1.worker.gpu_model_runner", None)  # AIBrix would patch it for other tests
    monkeypatch.setenv("VLLM_USE_V2_MODEL_RUNNER", "0")
    worker_class = getattr(importlib.import_module(f"{aibrix_checks.PACKAGE}.{module}"), name)
    config = make_config(make_model(tmp_path))
    start(AIBrix, "a")
    register(torch.empty(2, 3, 16, 4, 8))
    register(nhd := torch.empty(3, 2, 16, 4, 8))
    hnd, packed = torch.empty(3, 2, 4, 16, 8).transpose(2, 3), torch.empty(3, 4, 16, 2 * 8)
    for layer in (hnd, packed):
        with pytest.raises(ConfigError, match="wrong bytes"):
            register(layer)
    monkeypatch.setenv("VLLM_AIBRIX_SYNC_GRANULARITY", "NONE")
    register(nhd)
    config.parallel_config.tensor_parallel_size = 2
    with pytest.raises(ConfigError, match="hit's length"):
        register(nhd)
    monkeypatch.setenv("VLLM_USE_V2_MODEL_RUNNER", "1")
    with pytest.raises(ConfigError, match="V2 model runner"):
        register(nhd)


def test_routed_experts_that_a_hit_would_lack_are_rejected(start, tmp_path):
    config = make_config(make_model(tmp_path))
    config.aux_output_config.enable_return_routed_experts = True
    with set_current_vllm_config(config), pytest.raises(ConfigError, match="per-token records"):
        start(AIBrix, "a")


@pytest.mark.parametrize("method", aibrix_requests.LOAD_METHODS)
def test_only_requests_for_prompt_logprobs_load_nothing(method):
    def load_both():
        return [getattr(worker, method)(SimpleNamespace(req_id=name)) for name in ("plain", "logprobs")]

    def execute(scheduler_output):
        return worker.start_load_kv_before_update()

    def step(new=(), finished=()):
        return execute(SimpleNamespace(scheduled_new_reqs=new, finished_req_ids=finished))

    worker = SimpleNamespace(start_load_kv_before_update=load_both, **{method: lambda request: 64})
    aibrix_requests.skip_forbidden_loads(worker)
    plain = SimpleNamespace(req_id="plain", sampling_params=SamplingParams())
    logprobs = SimpleNamespace(req_id="logprobs", sampling_params=SamplingParams(prompt_logprobs=0))
    assert step(new=[plain, logprobs]) == step() == [64, 0]
    assert step(finished=["logprobs"]) == [64, 64]


@pytest.mark.parametrize("uses", ["NOTHING", "MPUT_MGET", "ZERO_COPY"])
def test_aibrix_priskv_connector_runs_with_only_its_import_changed(cell, monkeypatch, uses):
    monkeypatch.setitem(sys.modules, "priskv", priskv)
    monkeypatch.setitem(sys.modules, "priskv.priskv_client", priskv.priskv_client)
    for each in ("MPUT_MGET", "ZERO_COPY"):
        monkeypatch.setenv(f"AIBRIX_KV_CACHE_OL_PRISKV_USE_{each}", str(int(each == uses)))

    def started(setup):
        with variables("PRISKV_P2PKV_", options(setup)):
            return AIBrix(setup, l2_cache_backend="PRISKV")

    check("round_trip", started, cell)
    check("prefix_match", started, cell)
