"""The CLI's HTTP client: agent selection, tokens, TLS, and responses from servers that are not agents."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from p2pkv.agent.http.auth import EVICT
from p2pkv.cli import endpoint, main
from p2pkv.cli.endpoint import Endpoint
from p2pkv.config import Http
from p2pkv.errors import AgentUnavailable, Busy
from tests.unit.gossip.certificates import Authority

MINE = "mine-mine-mine-mine-mine"


class Scripted(ThreadingHTTPServer):
    """An HTTP server that returns one fixed response and records what requests sent."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.answer = b"HTTP/1.1 200 OK\r\np2pkv-note: one is left out\r\n\r\n{}"
        self.shown: list[str | None] = []


class Handler(BaseHTTPRequestHandler):
    server: Scripted

    def do_GET(self) -> None:
        self.server.shown.append(self.headers.get("Authorization"))
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.wfile.write(self.server.answer)

    do_POST = do_GET

    def log_message(self, format: str, *args: object) -> None:
        pass


@pytest.fixture
def agent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Scripted]:
    """Start a scripted server and configure it as the local agent."""
    (tmp_path / "tokens").write_text(f"operator alice {MINE}\n")
    with Scripted() as server:
        (tmp_path / "p2pkv.yaml").write_text(f"http: {{port: {server.server_port}, tokens: {tmp_path}/tokens}}\n")
        monkeypatch.setattr(endpoint, "SYSTEM_FILE", tmp_path / "p2pkv.yaml")
        monkeypatch.delenv("P2PKV_CONFIG", raising=False)
        monkeypatch.delenv(endpoint.TOKEN, raising=False)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


def test_token_file_is_used_only_for_local_agent(agent: Scripted, monkeypatch: pytest.MonkeyPatch) -> None:
    Endpoint("").post("/v1/evict", {}, EVICT)
    other = Endpoint(f"127.0.0.1:{agent.server_port}")
    other.post("/v1/evict", {}, EVICT)
    monkeypatch.setenv(endpoint.TOKEN, "theirs")
    other.post("/v1/evict", {}, EVICT)
    assert agent.shown == [f"Bearer {MINE}", None, "Bearer theirs"]


@pytest.mark.parametrize("answer", [b"HTTP/1.1 200 OK\r\n\r\n<html>", b"SSH-2.0-OpenSSH\r\n", b""])
def test_non_agent_server_is_reported_as_unreachable(agent: Scripted, answer: bytes) -> None:
    agent.answer = answer
    with pytest.raises(AgentUnavailable, match="the agent is unreachable"):
        Endpoint("").get("/v1/cell")


def test_response_with_missing_field_is_rejected(agent: Scripted, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["status"])
    assert "unexpected response from the agent" in capsys.readouterr().err


def test_http_503_raises_busy(agent: Scripted) -> None:
    agent.answer = b'HTTP/1.1 503 Busy\r\n\r\n{"error": "more is asked than is worked on", "hint": "later"}'
    with pytest.raises(Busy, match="more is asked"):
        Endpoint("").get("/v1/cell")


@pytest.mark.parametrize("command", ["lookup", "explain"])
def test_queries_use_local_agent_and_print_notes(
    agent: Scripted, command: str, capsys: pytest.CaptureFixture[str]
) -> None:
    body = "[]" if command == "explain" else "{}"
    agent.answer = agent.answer.replace(b"{}", body.encode())
    with pytest.raises(SystemExit) as ended:
        main([command, "--model", "m", "--hashes", "0" * 16, "--json"])
    assert (ended.value.code, *capsys.readouterr()) == (0, f"{body}\n", "note: one is left out\n")


def test_local_agent_tls_needs_no_hostname_or_client_certificate(tmp_path: Path) -> None:
    certificate, key = Authority(tmp_path, "authority").issue("node1.example")
    Path(key).unlink()
    http = Http(host="10.0.0.5", tls_certificate=certificate, tls_key=key)
    assert not endpoint._context(http, own=True).check_hostname
    assert endpoint._context(http, own=False).check_hostname


@pytest.mark.parametrize("path", ["/v1/plan", "/query"])
@pytest.mark.parametrize("body", [b"null", b'"text"', b"[1]"])
def test_json_of_another_type_is_rejected(agent: Scripted, path: str, body: bytes) -> None:
    agent.answer = b"HTTP/1.1 200 OK\r\n\r\n" + body
    with pytest.raises(AgentUnavailable, match="wrong JSON type"):
        Endpoint("").ask(path, {}, "lookup")


def test_frozen_agent_is_reported_after_the_short_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(endpoint, "LOCAL_TIMEOUT_S", 0.01)
    with socket.create_server(("127.0.0.1", 0)) as frozen, pytest.raises(AgentUnavailable, match=r"0\.01 s") as error:
        Endpoint(f"127.0.0.1:{frozen.getsockname()[1]}").get("/v1/status")
    assert "restart" in error.value.hint and "doctor" not in error.value.hint
