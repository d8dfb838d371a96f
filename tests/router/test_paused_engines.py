"""Tests of engines that pause for a weight update. Like real ones, the stand-ins queue their requests meanwhile."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from p2pkv.launch.metrics import scrape, total
from tests.cluster.agents import eventually
from tests.router.engines import Engine
from tests.router.envoy import EnvoyProcess
from tests.router.generation import requests_for
from tests.router.process import RouterProcess, always_hand_off, ask, by

ASLEEP = 'vllm:engine_sleep_state{sleep_state="awake"} 0'
SHORT = {"model": "m", "prompt": "x"}


@pytest.fixture
def engines():
    with Engine("a") as a, Engine("b") as b:
        yield a, b


def start(engines, *settings):
    return RouterProcess([engine.address for engine in engines], *settings)


def complete(front, **fields):
    return ask(f"{front.url}/v1/completions", SHORT | fields)


def after_resume(engine, request):
    """Check that a request waits at a paused engine. Resume that engine, and return the response."""
    engine.asked.clear()
    with ThreadPoolExecutor(1) as pool:
        answer = pool.submit(request)
        try:
            eventually(lambda: engine.asked)
        finally:
            engine.paused = False
        return answer.result()


@pytest.mark.parametrize(
    ("kind", "metrics", "queue_size"), [("vllm", "", 0), ("vllm", ASLEEP, 0), ("vllm", "", 100), ("sglang", None, 0)]
)
def test_requests_wait_and_probes_pass_while_all_engines_are_paused(engines, kind, metrics, queue_size):
    for engine in engines:
        vars(engine).update(kind=kind, metrics=metrics, paused=True)
    with ThreadPoolExecutor(20) as pool, start(engines, f"router.queue_size={queue_size}") as router:
        try:
            assert total(scrape(router.url), "p2pkv_router_engine_up") == 0
            answers = [pool.submit(ask, router.url + path, body) for path, body in requests_for(kind).values()]
            eventually(lambda: total(scrape(router.url), "p2pkv_router_open_requests") == len(answers))
            assert {ask(router.url + path)[0] for path in ("/health", "/healthz", "/readyz", "/v1/models")} == {200}
        finally:
            for engine in engines:
                engine.paused = False
        assert {answer.result()[0] for answer in answers} == {200}


def test_picker_prefers_a_paused_engine_to_a_dead_one(engines):
    a, b = engines
    b.paused = True
    with (
        start(engines, "router.ext_proc=127.0.0.1:0") as router,
        EnvoyProcess([router.ext_proc], [], original_dst=True) as envoy,
    ):
        assert by(complete(envoy)) == "a"
        a.dead = True
        eventually(lambda: b'"b"' in ask(f"{envoy.url}/version")[1])
        assert by(after_resume(b, lambda: complete(envoy))) == "b"


@pytest.mark.parametrize(("kind", "state"), [("vllm", "paused"), ("sglang", "paused"), ("sglang", "stopping")])
def test_engine_gets_no_request_while_another_one_responds(engines, kind, state):
    a, b = engines
    vars(a).update({"kind": kind, state: True})
    b.waiting = 50
    with start(engines) as router:
        for status in 200, 429, 500, 200:
            b.status = status
            assert complete(router)[0] == status
    assert not a.asked


@pytest.mark.parametrize("queue_size", [0, 100])
def test_paused_sglang_is_preferred_to_a_stopping_one(engines, queue_size):
    a, b = engines
    vars(a).update(kind="sglang", stopping=True)
    vars(b).update(kind="sglang", paused=True, waiting=50)
    with start(engines, f"router.queue_size={queue_size}") as router:
        assert by(after_resume(b, lambda: complete(router))) == "b"
        assert not a.asked
        a.stopping = False  # as at the end of a warm-up
        eventually(lambda: total(scrape(router.url), "p2pkv_router_engine_up") == 2)


def test_paused_sglang_prefiller_is_preferred_to_a_stopping_one(engines):
    a, b = engines
    a.stopping = True
    vars(b).update(paused=True, waiting=50)
    with Engine("decoder") as decoder:
        for role, engine in ("prefill", a), ("prefill", b), ("decode", decoder):
            vars(engine).update(kind="sglang", metrics=f'sglang:num_running_reqs{{engine_type="{role}"}} 0')
        with start([a, b, decoder]) as router:
            assert {by(complete(router)) for _ in range(6)} == {"decoder"}
    assert not a.asked


def test_paused_engine_is_preferred_to_a_sleeping_one(engines):
    a, b = engines
    vars(a).update(paused=True, metrics=ASLEEP)
    vars(b).update(paused=True, waiting=50)
    with start(engines) as router:
        assert by(after_resume(b, lambda: complete(router))) == "b"


@pytest.mark.parametrize("fields", [{"model": "adapter"}, {"previous_response_id": "resp_1"}, {"max_tokens": 5_000}])
def test_request_waits_for_the_only_engine_that_can_serve_it(engines, fields):
    a, b = engines
    vars(a).update(paused=True, models=["m", "adapter"], stored=["resp_1"])
    b.context_tokens = 1_000
    with start(engines) as router:
        assert by(after_resume(a, lambda: complete(router, **fields))) == "a"


def test_vllm_engine_serves_whole_requests_while_the_other_role_is_paused(engines, tmp_path):
    prefiller, decoder = engines
    prefiller.paused = False
    decoder.paused = True
    settings = f"router.prefill_endpoints={prefiller.address}", "router.handoff=nixl", always_hand_off(tmp_path)
    with ThreadPoolExecutor(1) as pool, start([decoder], *settings) as router:
        assert by(complete(router)) == prefiller.name
        decoder.paused = False
        eventually(lambda: "via=nixl" in complete(router)[2]["x-p2pkv-why"])
        prefiller.holds = True
        prefiller.asked.clear()
        answer = pool.submit(complete, router)
        eventually(lambda: prefiller.asked)
        prefiller.paused = True
        assert "because=failed" in answer.result()[2]["x-p2pkv-why"]
        decoder.paused = True
        eventually(lambda: total(scrape(router.url), "p2pkv_router_engine_up") == 0)
        assert by(after_resume(decoder, lambda: complete(router))) == decoder.name
        assert decoder.asked == [SHORT]


def test_decoder_that_paused_during_the_prefill_reads_no_blocks_of_the_old_weights(engines, tmp_path):
    prefiller, decoder = engines
    decoder.paused = False
    prefiller.needs_room_of = decoder  # delays the prefill until the test releases it
    settings = f"router.prefill_endpoints={prefiller.address}", "router.handoff=nixl", always_hand_off(tmp_path)
    with ThreadPoolExecutor(1) as pool, start([decoder], *settings) as router:
        answer = pool.submit(complete, router)
        eventually(lambda: prefiller.asked)
        decoder.paused = True
        eventually(lambda: total(scrape(router.url), "p2pkv_router_engine_up") == 1)
        decoder.paused = False
        decoder.asked += prefiller.asked
        assert by(answer.result()) == decoder.name
        assert decoder.asked[-1] == SHORT


@pytest.mark.parametrize("paused_role", ["prefill", "decode"])
def test_sglang_request_waits_for_a_paused_role(engines, paused_role):
    roles = dict(zip(("prefill", "decode"), engines, strict=True))
    for role, engine in roles.items():
        vars(engine).update(kind="sglang", metrics=f'sglang:num_running_reqs{{engine_type="{role}"}} 0')
    roles[paused_role].paused = True
    with start(engines) as router:
        assert by(after_resume(roles[paused_role], lambda: complete(router))) == roles["decode"].name


def test_sglang_request_waits_until_both_roles_have_the_new_weights(engines):
    prefiller, decoder = engines
    for role, engine in ("prefill", prefiller), ("decode", decoder):
        vars(engine).update(kind="sglang", metrics=f'sglang:num_running_reqs{{engine_type="{role}"}} 0')
    vars(decoder).update(paused=True, root="/checkpoints/1")
    prefiller.root = "/checkpoints/2"
    with ThreadPoolExecutor(1) as pool, start(engines) as router:
        answer = pool.submit(complete, router)
        eventually(lambda: total(scrape(router.url), "p2pkv_router_waiting") == 1)
        assert not prefiller.asked + decoder.asked
        decoder.root = prefiller.root
        eventually(lambda: decoder.asked)
        decoder.paused = False
        assert by(answer.result()) == decoder.name


def test_sglang_keeps_its_model_name_after_a_weight_update_but_not_after_a_restart(engines):
    a, _ = engines
    vars(a).update(kind="sglang", metrics=None)  # without metrics, every probe lists the models
    with start([a]) as router:

        def listed():
            return [model["id"] for model in json.loads(ask(f"{router.url}/v1/models")[1])["data"]]

        a.models = ["/checkpoints/2"]
        eventually(lambda: "/checkpoints/2" in listed())
        assert by(complete(router)) == "a"
        a.dead = True
        eventually(lambda: not router.ready)
        a.dead = False
        eventually(lambda: "m" not in listed())
        assert complete(router)[0] == 503
