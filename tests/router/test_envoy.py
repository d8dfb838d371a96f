"""Tests of the router as the endpoint picker of a real Envoy."""

from __future__ import annotations

import json
import socket
from collections.abc import Iterator

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from p2pkv.scheduler.server.envoy_messages import SERVICE, BodySendMode, ProcessingRequest, ProcessingResponse
from tests.cluster.agents import eventually
from tests.router.conftest import Running
from tests.router.engines import Engine
from tests.router.envoy import BODY_MODES, EnvoyProcess
from tests.router.process import RouterProcess, ask, by, fallbacks

PROMPT = {"model": "m", "prompt": "y" * 200_000}


@pytest.fixture(scope="module", params=BODY_MODES)
def envoy(_router: Running, request: pytest.FixtureRequest) -> Iterator[str]:
    with EnvoyProcess([_router.ext_proc], [each.address for each in _router.engines], request.param) as process:
        yield process.url


def test_envoy_sends_requests_where_the_router_says(router: Running, envoy: str) -> None:
    a, b = router.engines

    def engines_reached() -> set[str]:
        answers = [ask(f"{envoy}/v1/completions", PROMPT) for _ in range(6)]
        assert all(status == 200 and json.loads(data)["got"] == len(PROMPT["prompt"]) for status, data, _ in answers)
        assert all("ttft_ms=" in headers["x-p2pkv-why"] for _, _, headers in answers)
        return {json.loads(data)["by"] for _, data, _ in answers}

    a.waiting = 50
    eventually(lambda: engines_reached() == {"b"})
    a.waiting, b.waiting = 0, 50
    eventually(lambda: engines_reached() == {"a"})


def test_envoy_connects_over_tls(router: Running) -> None:
    """Gateways with an InferencePool connect to the endpoint picker over TLS."""
    engines = [each.address for each in router.engines]
    with (
        RouterProcess(engines, "router.ext_proc=127.0.0.1:0", "router.ext_proc_tls=true") as encrypted,
        EnvoyProcess([encrypted.ext_proc], engines, tls=True) as envoy,
    ):
        status, _, headers = ask(f"{envoy.url}/v1/completions", PROMPT)
    assert status == 200 and "ttft_ms=" in headers["x-p2pkv-why"]


def test_the_engine_rejects_bad_requests_itself(router: Running, envoy: str) -> None:
    for body, expected in (b"{", 400), ({"model": "other", "prompt": "x"}, 404):
        status, answer, headers = ask(f"{envoy}/v1/completions", body)
        assert status == expected and json.loads(answer)["by"] and "x-p2pkv-why" not in headers


def test_a_model_whose_engine_is_starting_gets_a_503(router: Running) -> None:
    with Engine("loading") as loading:
        loading.dead = True
        engines = [router.engines[0].address, loading.address]
        with (
            RouterProcess(engines, "router.ext_proc=127.0.0.1:0") as picker,
            EnvoyProcess([picker.ext_proc], [], original_dst=True) as envoy,
        ):
            status, _, headers = ask(f"{envoy.url}/v1/completions", {"model": "second", "prompt": "x"})
    assert (status, headers["retry-after"]) == (503, "1")


def test_a_body_larger_than_a_usual_grpc_message_arrives(router: Running, envoy: str) -> None:
    assert ask(f"{envoy}/v1/embeddings", {"model": "m", "input": "y" * (5 << 20)})[0] == 200


@pytest.mark.parametrize("mode", BODY_MODES)
def test_a_websocket_passes_through_envoy(router: Running, mode: str) -> None:
    with (
        EnvoyProcess([router.ext_proc], [], mode, original_dst=True) as envoy,
        socket.create_connection(("127.0.0.1", int(envoy.url.rpartition(":")[2])), 30) as client,
        client.makefile("rb") as lines,
    ):
        client.sendall(b"GET /v1/realtime HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n")
        assert b" 101 " in b"".join(iter(lines.readline, b"\r\n"))
        for frame in b"one\n", b"two\n":
            client.sendall(frame)
            assert lines.readline() == frame


def test_an_original_dst_cluster_gets_one_address(router: Running) -> None:
    with EnvoyProcess([router.ext_proc], [], original_dst=True) as envoy:
        assert by(ask(f"{envoy.url}/v1/completions", PROMPT))


def test_router_counts_the_engine_that_envoy_falls_back_to(router: Running) -> None:
    a, b = router.engines
    a.status, b.waiting = 429, 50
    engines = [a.address, b.address]
    with (
        RouterProcess(engines, "router.ext_proc=127.0.0.1:0", "router.ext_proc_fallbacks=2") as picker,
        EnvoyProcess([picker.ext_proc], engines) as envoy,
    ):

        def fell_back() -> bool:
            status, _, headers = ask(f"{envoy.url}/v1/completions", {"model": "m", "prompt": "x"})
            assert (status, headers["x-p2pkv-endpoint"]) == (200, f"http://{b.address}")
            return bool(a.asked)

        eventually(fell_back)


def test_stored_responses_are_found_behind_envoy(router: Running, envoy: str) -> None:
    for _ in range(8):
        created = json.loads(ask(f"{envoy}/v1/responses", {"model": "m", "input": "hello"})[1])
        follow_up = {"model": "m", "input": "more", "previous_response_id": created["id"]}
        assert by(ask(f"{envoy}/v1/responses", follow_up)) == created["by"]


def test_a_client_cannot_name_its_engine(router: Running, envoy: str) -> None:
    a, b = router.engines
    b.models.append("only-b")
    named = {"x-gateway-destination-endpoint": a.address}
    assert json.loads(ask(f"{envoy}/v1/completions", {"model": "only-b", "prompt": "x"}, named)[1])["by"] == "b"


@pytest.mark.parametrize("mode", ["STREAMED", "NONE"])
def test_unbuffered_bodies_are_routed_by_load(router: Running, mode: str) -> None:
    before = fallbacks(router.url, "body_unread")
    with EnvoyProcess([router.ext_proc], [each.address for each in router.engines], mode) as envoy:
        status, data, headers = ask(f"{envoy.url}/v1/completions", PROMPT)
    assert (status, json.loads(data)["got"]) == (200, len(PROMPT["prompt"])) and "local=0" in headers["x-p2pkv-why"]
    assert fallbacks(router.url, "body_unread") == before + 1


def process(router: Running, *messages: ProcessingRequest) -> list[ProcessingResponse]:
    """Send messages to the picker as Envoy does, and return its responses."""
    with grpc.insecure_channel(f"127.0.0.1:{router.ext_proc}") as channel:
        call = channel.stream_stream(
            f"/{SERVICE}/Process", ProcessingRequest.SerializeToString, ProcessingResponse.FromString
        )
        return list(call(iter(messages), timeout=30))


def test_repeated_last_body_chunk_is_answered_once(router: Running) -> None:
    last = ProcessingRequest(request_body={"body": b'{"model": "m"}', "end_of_stream": True})
    answers = process(router, ProcessingRequest(request_headers={}), last, last)
    assert [each.WhichOneof("response") for each in answers] == ["request_headers", "request_body"]


@pytest.mark.parametrize(("mode", "status"), [("FULL_DUPLEX_STREAMED", 413), ("BUFFERED", 413), ("NONE", 0)])
def test_declared_body_over_the_limit_is_rejected_if_it_would_be_read(router: Running, mode: str, status: int) -> None:
    headers = {"headers": {"headers": [{"key": "content-length", "raw_value": b"99999999999"}]}}
    message = ProcessingRequest(request_headers=headers, protocol_config={"request_body_mode": BodySendMode[mode]})
    assert [each.immediate_response.status.code for each in process(router, message)] == [status]


def test_grpc_health_service_reports_status(router: Running) -> None:
    with grpc.insecure_channel(f"127.0.0.1:{router.ext_proc}") as channel:
        stub = health_pb2_grpc.HealthStub(channel)
        for service in "", "liveness", "readiness", "envoy.service.ext_proc.v3.ExternalProcessor":
            answer = stub.Check(health_pb2.HealthCheckRequest(service=service), timeout=10)
            assert answer.status == health_pb2.HealthCheckResponse.SERVING
        with pytest.raises(grpc.RpcError, match="unknown service"):
            stub.Check(health_pb2.HealthCheckRequest(service="other"), timeout=10)


def test_the_health_port_is_plaintext_beside_a_picker_with_tls(router: Running) -> None:
    a, request = router.engines[0], health_pb2.HealthCheckRequest()
    settings = "router.ext_proc=127.0.0.1:0", "router.ext_proc_tls=true", "router.health=127.0.0.1:0"
    with RouterProcess([a.address], *settings) as own, grpc.insecure_channel(f"127.0.0.1:{own.health}") as channel:
        stub = health_pb2_grpc.HealthStub(channel)
        assert stub.Check(request, timeout=30).status == health_pb2.HealthCheckResponse.SERVING
        a.dead = True
        eventually(lambda: stub.Check(request, timeout=30).status == health_pb2.HealthCheckResponse.NOT_SERVING)
