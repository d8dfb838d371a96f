"""The router's own errors have OpenAI's format, in the HTTP layer and at shutdown too."""

import asyncio
import contextlib
import http.client
import json
import socket
from types import SimpleNamespace

import pytest

from p2pkv.config import Router
from p2pkv.scheduler.server.proxy import application
from p2pkv.scheduler.server.traffic import Traffic
from tests.router.envoy import BODY_MODES
from tests.router.overload import Overloaded


def message_of(response, status):
    error = json.load(response)["error"]
    assert (response.status, error["code"], response.headers["content-type"]) == (status, status, "application/json")
    assert error["type"] == ("server_error" if status >= 500 else "invalid_request_error")
    return error["message"]


@pytest.mark.parametrize(
    ("sent", "status", "named"),
    [
        (b"hello", 400, "HTTP/1"),
        (b"POST /metrics HTTP/1.1", 405, "/metrics"),
        (b"GET /" + b"x" * 70_000 + b" HTTP/1.1", 414, "65535"),
        (b"GET / HTTP/1.1\r\nx: " + b"x" * 140_000, 431, "131072"),
    ],
    ids=["not HTTP", "method", "URL", "headers"],
)
def test_error_of_the_http_layer(router, sent, status, named):
    with socket.create_connection(("127.0.0.1", int(router.url.rpartition(":")[2]))) as client:
        client.sendall(sent + b"\r\n\r\n")
        with http.client.HTTPResponse(client) as response:
            response.begin()
            assert named in message_of(response, status)


def test_unexpected_exception():
    traffic = Traffic(SimpleNamespace(fleet=None), None, SimpleNamespace(epoch_of=None), Router())
    app = application(traffic, lambda: 1 / 0)
    sent = asyncio.Queue()
    with pytest.raises(ZeroDivisionError):
        asyncio.run(app({"type": "http", "method": "GET", "path": "/readyz", "headers": []}, None, sent.put))
    assert sent.get_nowait()["status"] == json.loads(sent.get_nowait()["body"])["error"]["code"] == 500


@pytest.mark.parametrize("mode", [None, BODY_MODES[0]])
def test_requests_that_outlast_the_shutdown_get_503(capfd, mode):
    with contextlib.ExitStack() as exits:
        fleet = Overloaded(exits, "router.queue_size=5", "router.leave_s=0", "router.finish_s=0.1", mode=mode)
        waiting = fleet.hold()
        fleet.router.process.terminate()
        for each in fleet.running, waiting:
            response = each.getresponse()
            assert "router.finish_s" in message_of(response, 503) and response.headers["retry-after"]
        assert fleet.router.process.wait(60) == 0
    assert "Traceback" not in capfd.readouterr().err
