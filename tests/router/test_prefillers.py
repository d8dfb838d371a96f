"""Faults of disaggregated prefill and decode, with stand-ins for the engines. ``tests/e2e`` has real ones."""

import contextlib
import json
import urllib.request

import pytest

from p2pkv.launch.metrics import scrape, total
from p2pkv.launch.ports import free_ports
from p2pkv.scheduler.server.stream_sample import STREAMS_MIN
from tests.cluster.agents import eventually
from tests.router.cells import Cell
from tests.router.engines import Engine
from tests.router.envoy import EnvoyProcess
from tests.router.prefill_engines import LONG, NIXL, as_sglang, as_vllm, complete
from tests.router.process import RouterProcess, always_hand_off, by
from tests.router.rank_metrics import HEADER, metrics


@pytest.fixture
def vllm():
    with Engine("prefiller") as prefiller, Engine("decoder") as decoder:
        prefiller.metrics = decoder.metrics = NIXL
        with RouterProcess([decoder.address], f"router.prefill_endpoints={prefiller.address}") as router:
            yield router, prefiller, decoder


@pytest.fixture
def sglang():
    with Engine("p1") as first, Engine("p2") as second, Engine("decoder") as decoder:
        as_sglang([first, second], [decoder])
        second.waiting = 5
        with RouterProcess([first.address, second.address, decoder.address]) as router:
            yield router, first, second, decoder


def results(router):
    eventually(lambda: total(scrape(router.url), "p2pkv_router_open_requests") == 0)
    samples = scrape(router.url)
    assert total(samples, "p2pkv_router_waiting") == 0
    names = ("completed", "failed", "rejected", "incomplete", "load_failed")
    return {name: count for name in names if (count := total(samples, "p2pkv_router_handoffs_total", result=name))}


@pytest.mark.parametrize(
    ("fault", "result"),
    [
        ({"status": 500}, "failed"),
        ({"drops": 9}, "failed"),
        ({"status": 400}, "rejected"),
        ({"offers": False}, "incomplete"),
    ],
)
def test_decoder_computes_what_the_prefiller_does_not_deliver(vllm, fault, result):
    router, prefiller, decoder = vllm
    vars(prefiller).update(fault)
    assert by(complete(router)) == "decoder"
    assert decoder.asked == [LONG] and results(router) == {result: 1}


def test_decoder_that_refuses_the_offer_gets_the_clients_request(capfd):
    with Engine("prefiller") as prefiller, Engine("decoder") as decoder:
        prefiller.metrics = decoder.metrics = NIXL
        decoder.refused_field = "kv_transfer_params"
        with RouterProcess([decoder.address], f"router.prefill_endpoints={prefiller.address}") as router:
            assert by(complete(router)) == "decoder"
    assert decoder.asked[1:] == [LONG]
    assert "refuses handoffs with status 400" in capfd.readouterr().err


def test_hung_prefiller_is_abandoned(vllm):
    router, prefiller, _ = vllm
    prefiller.holds = True
    prefiller.answers_probes.clear()
    try:
        assert "prefill=decoder because=failed" in complete(router)[2]["x-p2pkv-why"]
    finally:
        prefiller.answers_probes.set()
    eventually(lambda: prefiller.hung_up == 1)


def test_offer_is_used_once_and_a_failed_load_is_not_the_decoders_fault(vllm):
    router, _, decoder = vllm
    decoder.loads = False
    assert by(complete(router)) == "decoder"
    assert ["kv_transfer_params" in each for each in decoder.asked] == [True, False]
    assert results(router) == {"load_failed": 1}
    assert total(scrape(router.url), "p2pkv_router_engine_failures_total") == 0


def test_prefiller_serves_the_request_if_no_decoder_does(vllm):
    router, prefiller, decoder = vllm
    decoder.drops = 9
    assert by(complete(router)) == "prefiller"
    assert prefiller.asked[-1] == LONG


def test_prompt_that_fits_only_the_prefiller_is_served_there_once():
    with Engine("prefiller") as prefiller, Engine("decoder") as decoder:
        prefiller.metrics = decoder.metrics = NIXL
        decoder.context_tokens = 1_000
        with RouterProcess([decoder.address], f"router.prefill_endpoints={prefiller.address}") as router:
            assert by(complete(router)) == "prefiller"
        assert (prefiller.asked, decoder.asked) == ([LONG], [])


@contextlib.contextmanager
def envoy_retrying_on_second(set_kind, root, *, known=True):
    """The router lists only the first decoder, which answers 429. Envoy then tries both decoders in turn."""
    with Engine("prefiller") as prefiller, Engine("first") as first, Engine("second") as second:
        set_kind([prefiller], [first, second])
        first.status, second.waiting, second.root = 429, 50, root
        decoders = [first.address, second.address]
        settings = f"router.prefill_endpoints={prefiller.address}", "router.ext_proc=127.0.0.1:0"
        with (
            RouterProcess(decoders if known else decoders[:1], *settings) as router,
            EnvoyProcess([router.ext_proc], decoders, retries=2) as envoy,
        ):
            yield envoy, prefiller, second
        assert first.asked


@pytest.mark.parametrize("root", ["", "newer-weights"])
def test_decoder_that_envoy_chooses_gets_no_nixl_handoff_from_other_weights(root):
    with envoy_retrying_on_second(as_vllm, root) as (envoy, prefiller, second):
        assert by(complete(envoy)) == "second"
        assert second.headers["x-prefiller-host-port"] == (None if root else prefiller.address)


@pytest.mark.parametrize(
    ("set_kind", "root", "known", "status"),
    [(as_sglang, "", True, 200), (as_sglang, "newer-weights", True, 503), (as_vllm, "newer-weights", False, 503)],
    ids=["same weights", "other weights", "unknown decoder"],
)
def test_response_is_withheld_if_envoy_chooses_a_decoder_with_other_weights(set_kind, root, known, status):
    with envoy_retrying_on_second(set_kind, root, known=known) as (envoy, _, second):
        answer = complete(envoy)
        assert len(second.asked) == 1
        assert (answer[0], b"second" in answer[1]) == (status, status == 200)


def test_envoy_is_given_only_fallbacks_with_the_prefillers_weights():
    with Engine("p1") as p1, Engine("p2") as p2, Engine("first") as first, Engine("new") as new, Engine("old") as old:
        as_sglang([p1, p2], [first, new, old])
        first.status, new.waiting, old.waiting = 429, 20, 50
        p2.root = new.root = "newer-weights"
        decoders = [first.address, new.address, old.address]
        settings = "router.ext_proc=127.0.0.1:0", "router.ext_proc_fallbacks=2"
        with (
            RouterProcess([p1.address, p2.address, *decoders], *settings) as router,
            EnvoyProcess([router.ext_proc], decoders) as envoy,
        ):
            assert by(complete(envoy)) == "old"
        assert (len(first.asked), new.asked) == (1, [])


def test_sglang_decoder_without_a_prefiller_of_its_weights_is_not_chosen(capfd):
    with Engine("prefiller") as prefiller, Engine("new") as new, Engine("old") as old:
        as_sglang([prefiller], [new, old])
        new.root, old.waiting = "newer-weights", 50
        with (
            RouterProcess([prefiller.address, new.address, old.address], "router.ext_proc=127.0.0.1:0") as router,
            EnvoyProcess([router.ext_proc], [new.address, old.address]) as envoy,
        ):
            assert by(complete(router)) == by(complete(envoy)) == "old"
        assert old.headers["x-prefiller-host-port"] == prefiller.address
        assert f"{new.address} gets no requests" in capfd.readouterr().err


def test_missing_prefiller_is_visible():
    with Engine("decoder") as decoder:
        decoder.metrics = NIXL
        with RouterProcess([decoder.address], f"router.prefill_endpoints=127.0.0.1:{free_ports(1)[0]}") as router:
            assert "prefill=decoder because=unavailable" in complete(router)[2]["x-p2pkv-why"]


def test_clients_cannot_pair_engines(vllm):
    router, prefiller, decoder = vllm
    for body in LONG | {"kv_transfer_params": {"do_remote_prefill": True}}, '{"prompt": "x"}'.encode("utf-16"):
        assert complete(router, body)[0] == 400
    assert not prefiller.asked + decoder.asked
    assert by(complete(router, **{"x-prefiller-host-port": "192.0.2.1:80", "authorization": "Bearer k"}))
    for each in prefiller, decoder:
        assert (each.headers["x-prefiller-host-port"], each.headers["authorization"]) == (None, "Bearer k")


def test_flat_pool_passes_a_handshake_on(router):
    body = {"model": "m", "prompt": "x", "kv_transfer_params": {"do_remote_prefill": True}}
    _, _, headers = answer = complete(router, body)
    assert by(answer) and "prefill" not in headers["x-p2pkv-why"] and "held" not in headers["x-p2pkv-why"]
    assert [each for engine in router.engines for each in engine.asked] == [body]


def test_sglang_engines_get_the_same_room(sglang):
    router, first, _, decoder = sglang
    for _ in range(2):
        assert by(complete(router, {"model": "m", "prompt": "x"})) == "decoder"
    assert first.asked == decoder.asked and len({each["bootstrap_room"] for each in first.asked}) == 2
    assert first.asked[0]["bootstrap_host"] == "127.0.0.1"


def test_sglang_decoder_is_released_and_paired_again_if_its_prefiller_fails(sglang):
    router, first, second, decoder = sglang
    first.status, decoder.needs_room_of = 500, second
    assert by(complete(router, {"model": "m", "prompt": "x"})) == "decoder"
    assert decoder.asked[-1] == second.asked[0] != first.asked[0]
    assert results(router) == {"failed": 1, "completed": 1}


@pytest.mark.parametrize(("status", "seen"), [(500, 503), (422, 422)])
def test_sglang_request_ends_at_once_without_a_prefill(sglang, status, seen):
    router, first, second, decoder = sglang
    first.status = second.status = status
    decoder.holds = True
    assert complete(router, {"model": "m", "prompt": "x"})[0] == seen
    eventually(lambda: decoder.hung_up == len(decoder.asked))


def test_prefiller_gets_only_ranks_that_it_has(tmp_path, capfd):
    with Engine("prefiller") as prefiller, Engine("decoder") as decoder:
        prefiller.metrics, decoder.metrics = metrics(9, 0), metrics(9, 9, 0)
        settings = f"router.prefill_endpoints={prefiller.address}", "router.ext_proc=127.0.0.1:0"
        with RouterProcess([decoder.address], always_hand_off(tmp_path), "router.handoff=nixl", *settings) as router:
            assert by(complete(router)) and (prefiller.headers[HEADER], decoder.headers[HEADER]) == ("1", "2")
            prefiller.lacks_ranks = {"1"}
            assert ["via=nixl" in complete(router)[2]["x-p2pkv-why"] for _ in range(2)] == [False, True]
            with EnvoyProcess([router.ext_proc], [decoder.address]) as envoy:
                assert "rank=" not in complete(envoy, **{HEADER: "2"})[2]["x-p2pkv-why"]
        assert (decoder.headers["x-prefiller-host-port"], decoder.headers[HEADER]) == (prefiller.address, None)
        assert "answered 400 to a request for /v1/completions that its decoder served" in capfd.readouterr().err


@contextlib.contextmanager
def endless_streams(front, engine):
    events, engine.stream_events = engine.stream_events, None
    body = json.dumps({"model": "m", "prompt": "x", "stream": True, "max_tokens": 10_000}).encode()
    with contextlib.ExitStack() as streams:
        for _ in range(STREAMS_MIN):
            streams.enter_context(urllib.request.urlopen(f"{front.url}/v1/completions", body, timeout=30)).readline()
        engine.stream_events = events
        yield


@pytest.mark.cluster
def test_client_gets_the_prefillers_cached_tokens(cluster, tmp_path, capfd):
    def cached(tokens):
        return {"prompt_tokens_details": {"cached_tokens": tokens}}

    def told(front, **more):
        _, data, headers = complete(front, body | more)
        assert "via=cell" in headers["x-p2pkv-why"]
        return json.loads(data.removeprefix(b"data:"))["usage"]["prompt_tokens_details"]["cached_tokens"]

    with Engine("prefiller") as prefiller, Engine("decoder") as decoder:
        prefiller.usage, decoder.usage = cached(16), cached(320)
        decoder.stream_events = ["data: " + json.dumps({"text": "x" * 200_000, "usage": decoder.usage})]
        cell = Cell(cluster, decoder)
        body = cell.prompt(1)[0] | {"max_tokens": 1}
        settings = f"router.prefill_endpoints={prefiller.address}", "router.ext_proc=127.0.0.1:0"
        with cell.router(always_hand_off(tmp_path), *settings) as router:
            eventually(lambda: "via=cell" in complete(router, body)[2]["x-p2pkv-why"], 30.0)
            assert told(router) == told(router, stream=True) == 16
            for mode, tokens in ("FULL_DUPLEX_STREAMED", 16), ("STREAMED", 16), ("BUFFERED", 16), ("NONE", 320):
                request_mode = mode if "DUPLEX" in mode else "BUFFERED"
                with EnvoyProcess([router.ext_proc], [decoder.address], request_mode, response_mode=mode) as envoy:
                    assert told(envoy) == told(envoy, stream=True) == tokens
                    if mode == "STREAMED":  # also while the picker's sample of streams is full
                        with endless_streams(envoy, decoder):
                            assert told(envoy, stream=True) == tokens
                assert ("response_body_mode is NONE" in capfd.readouterr().err) == (mode == "NONE")


def test_router_remembers_the_kv_that_a_decoder_does_not_share(cluster, tmp_path):
    def why(body):
        return dict(each.split("=") for each in complete(router, body)[2]["x-p2pkv-why"].split())

    with Engine("prefiller") as prefiller, Engine("decoder") as decoder:
        as_vllm([prefiller], [decoder])
        cell = Cell(cluster, prefiller)
        [other] = cluster.start(1)
        prompt = cell.prompt(1)[0]
        settings = f"peer.seeds={cell.agent.address}", f"router.prefill_endpoints={prefiller.address}={cell.agent.node}"
        with RouterProcess([f"{decoder.address}={other.node}"], always_hand_off(tmp_path), *settings) as router:
            first = why(prompt)
            assert (first["via"], first["local"]) == ("nixl", "0")
            assert why(prompt)["local"] != "0"
