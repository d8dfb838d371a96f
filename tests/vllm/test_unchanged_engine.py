"""The connectors change nothing else about the engine. ``whole_config.INTENDED`` has the exceptions."""

import copy
import json
import os
import warnings
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml

from p2pkv.cli.manifests import engines
from p2pkv.cli.manifests.transfer_configs import MULTI_END, MULTI_START
from p2pkv.connectors import plugin
from tests.unit.docs.transfer_configs import transfer_configs
from tests.vllm.whole_config import unintended_differences

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    import torch
    from vllm.config import KVTransferConfig, VllmConfig
    from vllm.engine.arg_utils import EngineArgs
    from vllm.model_executor.models import ModelRegistry
    from vllm.platforms.cpu import CpuPlatform
    from vllm.renderers import online_renderer

    from p2pkv.connectors.vllm.common import client_inputs
    from tests.vllm import adapter_engine
    from tests.vllm.engine import _Model, make_config, make_model

pytestmark = pytest.mark.filterwarnings("ignore")


class Multimodal(_Model):
    supports_multimodal = True


class Hybrid(_Model):
    is_hybrid = True
    has_inner_state = True

    @classmethod
    def get_mamba_state_shape_from_config(cls, vllm_config):
        return (3, 64), (4, 16, 16)

    @classmethod
    def get_mamba_state_dtype_from_config(cls, vllm_config):
        return torch.float32, torch.float32


ModelRegistry.register_model("MultimodalForCausalLM", Multimodal)
ModelRegistry.register_model("HybridForCausalLM", Hybrid)

MULTIMODAL = {"architectures": ["MultimodalForCausalLM"]}
LAYERS = ["full_attention", "sliding_attention"]
ENGINES = {
    "dense": ({}, {}),
    "multimodal": (MULTIMODAL, {}),
    "multimodal with embeddings": (MULTIMODAL, {"enable_mm_embeds": True}),
    "multimodal for text": (MULTIMODAL, {"language_model_only": True}),
    "recurrent": ({"architectures": ["HybridForCausalLM"], "layer_types": ["full_attention", "linear_attention"]}, {}),
    "sliding window": (
        {"model_type": "qwen3", "use_sliding_window": True, "sliding_window": 64, "layer_types": LAYERS},
        {},
    ),
    "speculative": ({}, {"speculative_config": {"method": "ngram", "num_speculative_tokens": 3}}),
    "adapters": ({"architectures": [adapter_engine.ARCHITECTURE]}, {"enable_lora": True}),
    "parallel": ({}, {"tensor_parallel_size": 2, "distributed_executor_backend": "mp"}),
}
"""The changes to the model's config.json, and the engine's arguments."""

PAGED = json.loads(engines.CONNECTOR)
TIER = {"spec_name": "TieringOffloadingSpec", "secondary_tiers": [{"type": "P2PKVTier"}]}


def shipped_lines():
    """Return p2pkv's distinct connector options in the docs, the examples and ``p2pkv connect``."""
    texts = [text for _, text in transfer_configs()]
    texts += [dict(option for option in engine.options if len(option) == 2)[engines.TRANSFER_OPTION]
              for engine in (engines.VLLM, engines.DYNAMO_VLLM)]  # fmt: skip
    for example in (Path(__file__).parents[2] / "examples/kubernetes").glob("*.yaml"):
        scalars = (event.value for event in yaml.parse(example.read_text()) if isinstance(event, yaml.ScalarEvent))
        texts += [text for text in scalars if text.startswith("{") and '"kv_connector"' in text and "P2PKV" in text]
    return [json.loads(text) for text in sorted({json.dumps(json.loads(text), sort_keys=True) for text in texts})]


LINES = [
    *shipped_lines(),
    PAGED | {"kv_role": "kv_consumer"},
    PAGED | {"kv_role": "kv_producer"},
    {"kv_connector": "OffloadingConnector", "kv_role": "kv_both", "kv_connector_extra_config": TIER},
]


@pytest.fixture(autouse=True)
def with_plugin():
    plugin.register()


def resolve(model, line, **arguments):
    transfer = line and KVTransferConfig(**copy.deepcopy(line))
    return make_config(model, kv_transfer_config=transfer, **copy.deepcopy(arguments))


def reuses_token_ids(config):
    """Return whether vLLM's front end would take a client's token IDs in place of the rendered messages."""
    return online_renderer._has_prompt_token_id_reuse_connector(SimpleNamespace(config=config))


@pytest.mark.parametrize("kind", ENGINES)
def test_the_whole_configuration_stays_the_same(tmp_path, kind, monkeypatch):
    # That runner refuses a drafter.
    monkeypatch.setattr(CpuPlatform, "uses_standalone_cpu_model_runner", lambda *_: False, raising=False)
    settings, arguments = ENGINES[kind]
    model = make_model(tmp_path, **settings)
    plain = resolve(model, None, **arguments)
    environment = dict(os.environ)
    for line in LINES:
        connected = resolve(model, line, **arguments)
        assert unintended_differences(plain, connected) == {}, line
        assert dict(os.environ) == environment


@pytest.mark.parametrize("role", ["kv_producer", "kv_consumer", "kv_both"])
def test_a_disaggregated_engine_stays_as_it_is_with_nixl_alone(tmp_path, role):
    model = make_model(tmp_path, **MULTIMODAL)
    nixl = {"kv_connector": "NixlConnector", "kv_role": role}
    both = json.loads(MULTI_START + json.dumps(nixl) + MULTI_END)
    connected = resolve(model, both)
    assert unintended_differences(resolve(model, nixl), connected) == {}
    assert connected.model_config.multimodal_config.enable_mm_embeds == (role != "kv_producer")
    if hasattr(online_renderer, "_OFFLOAD_ONLY_CONNECTORS"):
        assert reuses_token_ids(connected)


def test_a_copy_of_the_configuration_does_not_enable_embeddings(tmp_path):
    """vLLM copies it for a model's parts, and the copies share the multimodal settings."""
    config = resolve(make_model(tmp_path, **MULTIMODAL), PAGED)
    assert config.kv_transfer_config.is_kv_consumer, "loads need vLLM to defer the reuse of freed pages"
    copied = config.with_hf_config(config.model_config.hf_config)
    assert not copied.model_config.multimodal_config.enable_mm_embeds


@pytest.mark.skipif(not hasattr(online_renderer, "_OFFLOAD_ONLY_CONNECTORS"), reason="this vLLM always takes them")
def test_clients_cannot_bypass_the_chat_template(tmp_path):
    for line in LINES:
        assert not reuses_token_ids(resolve(make_model(tmp_path), line)), line


@pytest.fixture
def without_plugin(monkeypatch):
    monkeypatch.setattr(VllmConfig, "_resolve_mm_embedding_inputs", VllmConfig._resolve_mm_embedding_inputs.__wrapped__)
    monkeypatch.setattr(EngineArgs, "create_engine_config", EngineArgs.create_engine_config.__wrapped__)


@pytest.mark.parametrize("enabled", [False, True])
def test_embeddings_follow_their_flag_without_the_plugin(tmp_path, without_plugin, enabled):
    model = make_model(tmp_path, **MULTIMODAL)
    plain = resolve(model, None, enable_mm_embeds=enabled)
    line = PAGED | {"kv_connector_module_path": "p2pkv.connectors.vllm"}
    assert unintended_differences(plain, resolve(model, line, enable_mm_embeds=enabled)) == {}


def test_an_engine_that_trusts_its_clients_all_the_same_says_so(tmp_path, without_plugin, monkeypatch):
    logged = []
    monkeypatch.setattr(client_inputs.logger, "warning", logged.append)
    config = resolve(make_model(tmp_path, **MULTIMODAL), LINES[-1])  # vLLM imports a tier only in the engine core
    client_inputs.warn_if_clients_are_trusted(config)
    assert config.model_config.multimodal_config.enable_mm_embeds
    assert "VLLM_PLUGINS" in logged[0]
