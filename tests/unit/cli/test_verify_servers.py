"""How ``p2pkv verify`` reads Dynamo and SGLang. tests/dynamo and tests/conformance run it on the real servers."""

import json
from types import SimpleNamespace

import pytest

from p2pkv.cli.verification import run
from p2pkv.cli.verification.causes import CellView
from p2pkv.cli.verification.dynamo import INVALID_REQUEST, workers_of
from p2pkv.cli.verification.server import Server
from p2pkv.cli.verification.sglang import ANY_METRIC, SglangEngine
from p2pkv.connectors.link.verify_reports import SALT_PREFIX, report_failed_check
from p2pkv.errors import InvalidArgument

MISS = {"local_tokens": 0, "loaded_tokens": 0, "block_tokens": 512, "layout": {}, "node": "a"}


class CannedServer(Server):
    """Responds from a table of values or functions, without a socket."""

    def __init__(self, routes):
        self._routes = {"/v1/models": {"data": [{"id": "m", "max_model_len": 1024}]}} | routes
        super().__init__("server", timeout_s=1)

    def send(self, path, body=None):
        response = self._routes[path](json.loads(body)) if body else self._routes[path]
        return (response if isinstance(response, str) else json.dumps(response)).encode()


@pytest.fixture
def cause_of(monkeypatch):
    monkeypatch.setattr(run, "WAITS_S", (0,))
    return lambda source, reader: run.verify_pair(source, reader, None, lambda: CellView({}, [])).cause.name


def frontend(report, *, obeys=True):
    """Return a frontend whose workers 1 and 2 serve the model. Worker 3 serves another one."""

    def complete(body):
        worker_id = body["nvext"]["backend_instance_id"]
        if worker_id == 3:
            raise InvalidArgument(INVALID_REQUEST)
        route = {"decode_worker_id": worker_id if obeys or len(body["prompt"][0]) == 1 else 1}
        extension = {"worker_id": route, "engine_data": {"kv_transfer_params": {"p2pkv": report}}}
        usage = {"prompt_tokens_details": {"cached_tokens": 512}}  # any cache may have supplied these
        return {"choices": [{"logprobs": {"top_logprobs": [{}]}}], "usage": usage, "nvext": extension}

    common = {"namespace": "n", "component": "backend", "endpoint": "generate"}
    health = {"instances": [common | {"instance_id": worker_id} for worker_id in (1, 2, 3)]}
    readiness = {"namespaces": {"n": {"ready": True, "worker_types": {"aggregated": {"workers": 2}}}}}
    return CannedServer({"/health": health, "/v1/models/m/ready": readiness, "/v1/completions": complete})


@pytest.mark.parametrize(
    ("report", "name"),
    [
        (None, "no-connector"),
        (report_failed_check(SimpleNamespace(cache_salt=SALT_PREFIX), "imports")["p2pkv"], "sharing-disabled"),
        (MISS | {"node": ""}, "no-agent"),
        (MISS | {"miss_causes": ["slow_fetch"]}, "recompute-faster"),
        (MISS | {"miss_causes": ["fetch_failed"]}, "load-failed"),
        (MISS | {"miss_causes": ["lookup_failed"]}, "lookup-failed"),
        (MISS | {"foreign_tokens": 512}, "inconclusive"),
        (MISS, "not-found"),
    ],
)
def test_cause_of_a_dynamo_workers_miss(cause_of, report, name):
    assert cause_of(*workers_of(frontend(report), "")) == name


def test_answer_of_another_worker_is_rejected(cause_of):
    assert cause_of(*workers_of(frontend(MISS, obeys=False), "")) == "request-failed"


def sglang(metrics="", cached=None, **settings):
    generation = {"meta_info": {"output_top_logprobs": [[]], "cached_tokens_details": cached}}
    routes = {"/server_info": {"page_size": 64} | settings, "/metrics": metrics, "/generate": lambda _: [generation]}
    return SglangEngine(CannedServer(routes))


def connected(layout_id):
    return f'sglang:p2pkv_layout_id {layout_id}\nsglang:p2pkv_agent_node{{node="a"}} 1\n'


@pytest.mark.parametrize(
    ("reader", "name"),
    [
        ({"cached": {"storage": 960, "storage_backend": "HiCacheFile"}}, "no-connector"),
        ({"metrics": "sglang:p2pkv_layout_id 1\n"}, "no-agent"),
        ({"metrics": connected(0)}, "sharing-disabled"),
        ({"metrics": connected(2)}, "layouts-differ"),
        ({"metrics": connected(1), "cached": {"host": 960}}, "same-engine"),
        ({"metrics": connected(1), "hicache_write_policy": "write_back"}, "inconclusive"),
        ({"hicache_storage_backend_extra_config": "P2PKVStorage"}, "not-found"),
    ],
)
def test_cause_of_an_sglang_servers_miss(cause_of, reader, name):
    assert cause_of(sglang(connected(1)), sglang(**reader)) == name


@pytest.mark.parametrize(
    ("backend", "metrics", "loaded_tokens"),
    [("dynamic", connected(1), 960), ("dynamic", "", 960), ("dynamic", f"{ANY_METRIC} 1\n", 0), ("mooncake", "", 0)],
)
def test_a_linker_is_recognized_although_sglang_hides_its_configuration(backend, metrics, loaded_tokens):
    linker = {"unified_cache_external_linker_backend": backend, "unified_cache_external_linker_config": "<redacted>"}
    engine = sglang(metrics, {"storage": 960}, enable_unified_cache_external_linker=True, **linker)
    assert engine.complete([1], "salt").cached_tokens == (0, loaded_tokens)
