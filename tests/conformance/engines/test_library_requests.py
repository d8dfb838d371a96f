"""LMCache's own scheduler-side connectors keep apart the requests that vLLM keeps apart."""

import json
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from lmcache.inprocess.integration.vllm import vllm_v1_adapter
from lmcache.inprocess.v1.config import LMCacheEngineConfig
from lmcache.integration.vllm.lmcache_mp_metadata import LMCacheMPRequestTracker
from vllm import PoolingParams, SamplingParams
from vllm.config import set_current_vllm_config
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.lora.request import LoRARequest
from vllm.multimodal.inputs import MultiModalFeatureSpec, PlaceholderRange
from vllm.v1.core.sched.output import NewRequestData, SchedulerOutput
from vllm.v1.request import Request

from p2pkv.connectors import plugin
from p2pkv.connectors.libraries import requests as library_requests
from p2pkv.connectors.libraries.identity import identity_from_engine
from p2pkv.connectors.link.options import StoreOptions
from p2pkv.connectors.vllm.common import media_hashes
from p2pkv.errors import ConfigError
from p2pkv.index.key_recipe import lmcache_salt_tags
from tests.conformance.replicas.lmcache import PLUGIN
from tests.vllm.engine import make_config, make_model

TOKENS = 512
IMAGE = PlaceholderRange(offset=300, length=8)
IN_PROCESS = {
    "kv_connector": "LMCacheConnectorV1Dynamic",
    "kv_connector_module_path": "lmcache.integration.vllm.lmcache_connector_v1",
    "kv_role": "kv_both",
}


def request_of(name="a", *, image=None, pooling=False, transfer=None, **fields):
    sampling = None if pooling else SamplingParams(extra_args={"kv_transfer_params": transfer} if transfer else None)
    media = None if image is None else [MultiModalFeatureSpec(None, "image", image, IMAGE)]
    pooling_params = PoolingParams() if pooling else None
    return Request(name, list(range(TOKENS)), sampling, pooling_params, mm_features=media, **fields)


@pytest.fixture
def in_process(tmp_path, monkeypatch):
    """Return a function that creates the connector as vLLM does, and returns one that schedules a request with it."""

    def create(extra_config, transfer=IN_PROCESS):
        settings = LMCacheEngineConfig.from_defaults(extra_config=extra_config)
        monkeypatch.setattr(vllm_v1_adapter, "lmcache_get_or_create_config", lambda: settings)
        workers = Mock(**{"lookup_client.lookup_cache.return_value": -1, "lookup_client.lookup.return_value": 0})
        monkeypatch.setattr(vllm_v1_adapter, "LMCacheManager", lambda *_, **__: workers)
        monkeypatch.setattr(vllm_v1_adapter.LMCacheConnectorV1Impl, "_setup_metrics", lambda self: None)
        plugin.register()
        config = make_config(make_model(tmp_path), kv_transfer_config=json.loads(json.dumps(transfer)))
        connector = KVConnectorFactory.create_connector(config, KVConnectorRole.SCHEDULER, SimpleNamespace())

        def schedule(request):
            """Return the settings with which LMCache looks the request up, which must be those that it stores with."""
            connector.get_num_new_matched_tokens(request, 0)
            connector.update_state_after_alloc(request, Mock(), 0)
            step = SchedulerOutput.make_empty()
            step.scheduled_new_reqs = [NewRequestData.from_request(request, (list(range(TOKENS)),))]
            step.num_scheduled_tokens = {request.request_id: TOKENS}
            built = connector.build_connector_meta(step)
            [stored] = getattr(built, "metadata", [built])[0].requests
            assert workers.lookup_client.lookup.call_args.kwargs["request_configs"] == stored.request_configs
            return stored.request_configs

        return schedule

    return create


@pytest.mark.parametrize("is_child", [False, True])
def test_salt_becomes_a_tag_of_lmcache(in_process, is_child):
    multi = {
        "kv_connector": "MultiConnector",
        "kv_role": "kv_both",
        "kv_connector_extra_config": {"connectors": [IN_PROCESS]},
    }
    schedule = in_process(PLUGIN, multi if is_child else IN_PROCESS)
    tag = {"lmcache.tag.p2pkv_salt": lmcache_salt_tags("alice")["p2pkv_salt"]}
    own = {"lmcache.tag.user": "u"}
    salted = request_of("a", cache_salt="alice", transfer=dict(own))
    assert list(schedule(salted).items()) == [*own.items(), *tag.items()]
    assert salted.sampling_params.extra_args == {"kv_transfer_params": own}, "vLLM's request is unchanged"
    assert schedule(request_of("b", cache_salt="alice", pooling=True)) == tag
    assert schedule(request_of("c", cache_salt="bob")) not in (tag, None)
    assert schedule(request_of("d")) is None


def test_lmcache_without_p2pkv_is_left_alone(in_process):
    assert in_process({})(request_of(cache_salt="alice")) is None


def test_backend_is_refused_without_the_plugin(tmp_path, monkeypatch):
    config = make_config(make_model(tmp_path))
    monkeypatch.setenv("VLLM_PLUGINS", "other")
    with set_current_vllm_config(config), pytest.raises(ConfigError, match="cache_salt"):
        identity_from_engine(StoreOptions(), "LMCache")


class LMCacheMPConnector:
    """Derives a request's keys as LMCache's connector of this name does, which would wait for a server."""

    build_connector_meta = print

    def on_new_request(self, request):
        tracker = LMCacheMPRequestTracker(request)
        return tracker.cache_salt, list(tracker.get_token_ids())


@pytest.fixture
def keys_on_two_engines(tmp_path, monkeypatch):
    monkeypatch.setattr(media_hashes, "has_media", lambda config: True)
    monkeypatch.setattr(media_hashes, "_names", {})
    connector = LMCacheMPConnector()
    library_requests.adapt(connector, make_config(make_model(tmp_path), kv_transfer_config=dict(IN_PROCESS)))

    def keys(request):
        found = []
        for engine in "ab":
            monkeypatch.setattr(library_requests, "_ENGINE", engine)
            found.append(connector.on_new_request(request))
        return found

    return keys


def test_adapters_and_embeddings_get_their_own_keys_in_lmcaches_server(keys_on_two_engines):
    plain = keys_on_two_engines(request_of())
    assert plain == 2 * [("", list(range(TOKENS)))]
    adapter, embeddings = LoRARequest("x", 1, "/x"), torch.zeros(TOKENS, 4)
    requests = [
        request_of(lora_request=adapter),
        request_of(lora_request=adapter, cache_salt="alice"),
        request_of(lora_request=LoRARequest("y", 2, "/y")),
        request_of("a", prompt_embeds=embeddings),
        request_of("b", prompt_embeds=embeddings),
    ]
    salts = [salt for request in requests for salt, _ in keys_on_two_engines(request)]
    assert len({"", *salts}) == 1 + 2 * len(requests)
    assert keys_on_two_engines(request_of("b", lora_request=adapter))[0][0] == salts[0], "its own engine still hits"


@pytest.mark.parametrize(("identifier", "is_shared"), [("ab" * 32, True), ("ab" * 32 + "-uuid", False), ("cat", False)])
def test_lmcache_shares_media_only_under_a_verified_digest(keys_on_two_engines, identifier, is_shared):
    (_, one), (_, other) = keys_on_two_engines(request_of(image=identifier))
    assert one[: IMAGE.offset] == other[: IMAGE.offset]
    assert (one == other) == is_shared
