"""Real engines pause and stop behind the router. ``tests/router`` has the quick forms, with their recorded bytes."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from p2pkv.launch.metrics import scrape, total
from p2pkv.launch.queries import responds_ok
from p2pkv_benchmarks.replicas.cluster import Cluster
from tests.cluster.agents import eventually
from tests.conformance.replicas.sglang_server import SGLangServer, is_installed, write_model
from tests.router.engines import Engine
from tests.router.generation import requests_for
from tests.router.process import RouterProcess, ask

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(600)]
ADMIN = {"authorization": "Bearer admin"}


def requests_of(kind):
    """Return the requests for each route, except Cohere's, for which vLLM needs another package."""
    return {name: request for name, request in requests_for(kind, model="demo").items() if "cohere" not in name}


def metric(router, name):
    return total(scrape(router.url), f"p2pkv_router_{name}")


def send_all(pool, router, requests):
    return {name: pool.submit(ask, router.url + path, body) for name, (path, body) in requests.items()}


def check_requests_outlast_a_pause(pool, url, requests, pause, *resume_calls):
    with RouterProcess([url]) as router:
        assert ask(url + pause, {}, ADMIN)[0] == 200
        eventually(lambda: metric(router, "engine_up") == 0, 30.0)
        answers = send_all(pool, router, requests)
        eventually(lambda: metric(router, "open_requests") == len(requests), 30.0)
        assert router.ready
        for path, body in resume_calls:
            assert ask(url + path, body, ADMIN)[0] == 200
        assert {answer.result()[0] for answer in answers.values()} == {200}
        eventually(lambda: metric(router, "engine_up") == 1, 30.0)
        for path, body in requests.values():  # after an update, SGLang rejects its former name on some routes
            assert ask(router.url + path, body)[0] == ask(url + path, body)[0]
        assert metric(router, "retries_total") == 0


def test_vllm_pauses_sleeps_and_stops(vllm_python, model):
    requests = requests_of("vllm")
    with (
        ThreadPoolExecutor(20) as pool,
        Cluster(python=vllm_python, model=model, transport="tcp", threads=1, gpu=False) as cluster,
        Engine("other") as other,
    ):
        flags = ["--max-num-seqs=1"]
        replica = cluster.start_replica(None, name="vLLM", flags=flags, variables={"VLLM_SERVER_DEV_MODE": "1"})
        cluster.wait_for(replica)
        check_requests_outlast_a_pause(pool, replica.url, requests, "/pause?mode=keep", ("/resume", {}))
        check_requests_outlast_a_pause(pool, replica.url, requests, "/sleep?level=0", ("/wake_up", {}))
        del requests["/v1/responses stream"]  # it begins before the prefill
        vars(other).update(models=["demo", "m"], waiting=500, stream_events=['data: "other"'])
        with RouterProcess([replica.url, other.address]) as router:
            blocker = {"prompt": "x", "max_tokens": 4_000, "ignore_eos": True}
            pool.submit(ask, f"{replica.url}/v1/completions", blocker)
            eventually(lambda: total(scrape(replica.url), "vllm:num_requests_running") == 1, 30.0)
            answers = send_all(pool, router, requests)
            eventually(lambda: metric(router, "engine_waiting") >= other.waiting + len(requests), 30.0)
            replica.child.terminate()
            eventually(lambda: not responds_ok(f"{replica.url}/version"), 60.0)
            replica.child.kill()  # as after a pod's grace period: vLLM sometimes leaves its requests unanswered
            assert [name for name, answer in answers.items() if b'"other"' not in answer.result()[1]] == []


@pytest.mark.skipif(not is_installed(), reason="needs SGLang (make test-conformance)")
def test_sglang_pauses_for_a_weight_update(tmp_path):
    model = write_model(tmp_path / "model")
    flags = "--served-model-name=demo", "--admin-api-key=admin"
    with ThreadPoolExecutor(20) as pool, SGLangServer(model, tmp_path / "log", *flags) as server:
        update = "/update_weights_from_disk", {"model_path": str(model)}
        resume = "/continue_generation", {}
        requests = requests_of("sglang")
        check_requests_outlast_a_pause(pool, server.ready().url, requests, "/pause_generation", update, resume)
