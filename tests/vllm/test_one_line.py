"""Tests of ``P2PKVOffloadingConnector``'s configuration: derived sizes, explicit sizes, and startup errors."""

from __future__ import annotations

import shutil
import subprocess
import sys
import uuid
import warnings

import pytest

from p2pkv.errors import ConfigError
from tests.cluster.agents import COMMAND, eventually

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    import torch
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
    from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
    from vllm.v1 import kv_cache_interface as kv
    from vllm.v1.kv_offload.base import LookupResult

    from tests.vllm.engine import (
        CHUNK_BYTES,
        PATIENCE_MS,
        Engine,
        keys_of,
        make_config,
        make_kv_cache,
        make_model,
        plan_kv_cache,
    )
    from tests.vllm.paged_engine import connector

pytestmark = pytest.mark.filterwarnings("ignore")
ROLES = pytest.mark.parametrize("role", list(KVConnectorRole), ids=lambda role: role.name)
HYBRID = {"enable_prefix_caching": True, "block_size": 544, "max_model_len": 2048}


def one_line(**options):
    return {
        "kv_connector": "P2PKVOffloadingConnector",
        "kv_connector_module_path": "p2pkv.connectors.vllm",
        "kv_role": "kv_both",
        "engine_id": f"p2pkv-test-{uuid.uuid4().hex[:12]}",
        "kv_connector_extra_config": {"lookup_deadline_ms": PATIENCE_MS, **options},
    }


def qwen3_next(blocks=4):
    """Plan Qwen3-Next's KV cache on one GPU: three state groups and one attention group, 12.75 MiB per block."""
    shape = {"block_size": 544, "num_kv_heads": 2, "head_size": 256, "dtype": torch.bfloat16}
    page = 544 * 2048
    state = {"block_size": 544, "shapes": ((3, 8192), (32, 128, 128)), "dtypes": (torch.bfloat16,) * 2}
    names = [[f"model.layers.{n}.attn" for n in range(group, 48, 4)] for group in range(4)]
    if hasattr(kv, "KVCacheLayerConfig"):  # 0.35
        from vllm.v1.core.single_type_kv_cache_manager import FullAttentionManager, MambaManager

        layers = [
            MambaManager.layer_config(kv.MambaSpec(page_size_padded=page, **state), enable_prefix_caching=True)
        ] * 3
        layers.append(FullAttentionManager.layer_config(kv.AttentionSpec(**shape)))
        groups = [kv.KVCacheGroup.from_layers(dict.fromkeys(*pair)) for pair in zip(names, layers, strict=True)]
    else:
        specs = [kv.MambaSpec(page_size_padded=page, **state)] * 3 + [kv.FullAttentionSpec(**shape)]
        groups = [kv.KVCacheGroupSpec(*pair) for pair in zip(names, specs, strict=True)]
    tensors = [
        kv.KVCacheTensor(size=12 * page * blocks, layers=each, layer_stride=page * blocks, block_stride=page)
        for each in names
    ]
    return plan_kv_cache(blocks, tensors, groups)


@pytest.fixture
def model(tmp_path):
    return make_model(tmp_path)


@pytest.fixture
def agent(cluster):
    return cluster.start(capacity="512MiB", program=COMMAND)[0]


def test_derived_chunks_are_shared_with_block_size_256_whatever_the_memory(model, agent):
    keys, explicit = keys_of(1, 2), {"block_size": 256}
    with Engine(make_config(model, tier={"socket": agent.socket}, extra=explicit), make_kv_cache(blocks=64)) as old:
        old.store(old.request("a", keys), keys, [11, 12])
        old.idle()
    config = make_config(model, kv_transfer_config=one_line(socket=agent.socket))
    with Engine(config, make_kv_cache(blocks=200)) as new:
        assert new.settled(request := new.request("b", keys), keys) == [LookupResult.HIT] * 2
        assert new.contents(request, keys) == [11, 12]
        assert len(new.memory) * 256 >= config.model_config.max_model_len
        assert not new.connector.connector_scheduler.config.offload_prompt_only
        worker = KVConnectorFactory.create_connector(config, KVConnectorRole.WORKER, make_kv_cache(blocks=200))
        assert (
            worker.connector_worker.spec.num_chunks,
            worker.connector_worker.spec.kv_bytes_per_chunk,
        ) == new.memory.shape


@pytest.mark.skipif(hasattr(kv, "KVCacheLayerConfig"), reason="from 0.35 on, tests/models covers this")
def test_a_worker_starts_with_a_group_whose_layers_have_their_own_specs(model):
    cache = make_kv_cache()
    (group,) = cache.kv_cache_groups
    group.kv_cache_spec = kv.UniformTypeKVCacheSpecs.from_specs(dict.fromkeys(group.layer_names, group.kv_cache_spec))
    config = make_config(model, kv_transfer_config=one_line())
    assert KVConnectorFactory.create_connector(config, KVConnectorRole.WORKER, cache).connector_worker.spec.num_chunks


def test_explicit_settings_and_the_tiers_options_are_kept(model, agent):
    line = one_line(socket=agent.socket, tenant="t", block_size="64", cpu_bytes_to_use="96KiB")
    with Engine(make_config(model, kv_transfer_config=line)) as engine:
        assert engine.memory.shape == (3, CHUNK_BYTES)
        assert engine.tier._layouts[0].tenant == "t"


def test_a_hybrid_gets_chunks_of_one_block(model, agent):
    config = make_config(model, kv_transfer_config=one_line(socket=agent.socket), max_num_batched_tokens=2048, **HYBRID)
    with Engine(config, qwen3_next()) as engine:
        assert {layout.block_tokens for layout in engine.tier._layouts.values()} == {544}


def test_a_hybrid_stores_and_loads_chunks_of_16_blocks(model, agent):
    """The setting that p2pkv 1.0.0 documented: 204 MiB each."""
    keys, extra = keys_of(1, 1, group=3), {"block_size": None, "blocks_per_chunk": 16, "cpu_bytes_to_use": 204 << 20}
    with Engine(make_config(model, tier={"socket": agent.socket}, extra=extra, **HYBRID), qwen3_next()) as first:
        first.store(first.request("a", keys), keys, [11])
        first.idle()
    with Engine(make_config(model, tier={"socket": agent.socket}, extra=extra, **HYBRID), qwen3_next()) as second:
        assert second.settled(second.request("b", keys), keys) == [LookupResult.HIT]
        assert second.memory.shape == (1, 204 << 20)
        assert second.memory.min() == second.memory.max() == 11


@ROLES
@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"blocks_per_chunk": 81}, '"blocks_per_chunk" to at most 80 '),
        ({"block_size": 256}, 'multiple of.*Remove "block_size"'),
        ({"cpu_bytes_to_use": 4096}, "less than one chunk"),
        ({"cpu_bytes_to_use": "lots"}, "cpu_bytes_to_use is not a size"),
        ({"blocks_per_chunk": 2.5}, "not a positive integer"),
        ({"save": True}, "Valid options are socket"),
        ({"tennant": "t"}, "Did you mean tenant"),
        ({"cost_aware": "perhaps"}, "cost_aware"),
        ({"secondary_tiers": "P2PKVTier"}, "not a list"),
    ],
)
def test_wrong_settings_are_refused_with_what_to_do(model, role, options, words):
    with pytest.raises(ConfigError, match=f"(?s){words}"):
        KVConnectorFactory.create_connector(
            make_config(model, kv_transfer_config=one_line(**options), **HYBRID), role, qwen3_next()
        )


@ROLES
def test_too_little_shared_memory_is_refused_with_both_sizes(model, role, monkeypatch):
    usage = shutil.disk_usage("/dev/shm")._replace(free=200 << 20)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage)
    config = make_config(model, kv_transfer_config=one_line(), max_num_batched_tokens=2048, **HYBRID)
    with pytest.raises(ConfigError, match=r"(?s)needs 0\.5 GiB in /dev/shm, and 0\.2 GiB are free.*--shm-size"):
        KVConnectorFactory.create_connector(config, role, qwen3_next())


@ROLES
def test_offloading_from_several_hosts_is_refused(model, role):
    config = make_config(model, kv_transfer_config=one_line(), enable_prefix_caching=True)
    config.parallel_config.nnodes = 2
    with pytest.raises(ConfigError, match=r"(?s)several hosts.*Use P2PKVConnector"):
        KVConnectorFactory.create_connector(config, role, make_kv_cache())


def test_store_trigger_is_passed_to_vllm(model, agent):
    line = one_line(socket=agent.socket, store_trigger="on_compute")
    with Engine(make_config(model, kv_transfer_config=line)) as engine:
        assert engine.tier._spec.extra_config["store_trigger"] == "on_compute"


@ROLES
@pytest.mark.parametrize("other", [{"kv_connector": "OffloadingConnector"}, connector("unused"), one_line()])
def test_a_second_offloading_connector_in_a_multi_connector_is_refused(model, role, other):
    children = {"connectors": [one_line(), {"kv_role": "kv_both"} | other]}
    for child in children["connectors"]:
        child.pop("engine_id", None)
    multi = {"kv_connector": "MultiConnector", "kv_role": "kv_both", "kv_connector_extra_config": children}
    with pytest.raises(ConfigError, match=f"MultiConnector with {other['kv_connector']}"):
        KVConnectorFactory.create_connector(make_config(model, kv_transfer_config=multi), role, make_kv_cache())


def test_the_pool_of_a_killed_engine_is_removed_and_no_other(model, tmp_path, monkeypatch):
    (shm := tmp_path / "shm").mkdir()
    monkeypatch.setattr("p2pkv.connectors.vllm.tier.pool_files.SHM", shm)
    hold = "import sys, pathlib, p2pkv.connectors.vllm.tier.pool_files as p; p.SHM = pathlib.Path(sys.argv[1]);"
    hold += "files = p.PoolFiles(sys.argv[2]); print(flush=True); sys.stdin.read()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with (
        subprocess.Popen([sys.executable, "-c", hold, shm, "killed"], **pipes) as killed,
        subprocess.Popen([sys.executable, "-c", hold, shm, "running"], **pipes) as running,
    ):
        assert killed.stdout.readline() and running.stdout.readline()
        for name in ("killed.mmap", "killed.mmap.1", "running.mmap", "without-p2pkv.mmap"):
            (shm / f"vllm_offload_{name}").write_bytes(b"KV")
        killed.kill()
        killed.wait()
        config = make_config(model, kv_transfer_config=one_line())
        KVConnectorFactory.create_connector(config, KVConnectorRole.WORKER, make_kv_cache()).shutdown()
    left = {path.name.removeprefix("vllm_offload_") for path in shm.iterdir()}
    assert left == {"running.mmap", "running.p2pkv", "without-p2pkv.mmap"}


def test_an_idle_engine_reconnects_to_a_restarted_agent_before_its_next_request(model, agent):
    with Engine(make_config(model, kv_transfer_config=one_line(socket=agent.socket))) as engine:
        agent.kill()
        agent.launch()
        agent.ready()
        eventually(lambda: f"{engine.tier._client.node:016x}" == agent.node, 30)
