"""``p2pkv plan`` takes a Hub name without ``huggingface_hub``. Local servers play the Hub and its CDN."""

from __future__ import annotations

import contextlib
import json
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from p2pkv.plan import model_config
from tests.unit.plan.models import MODELS, answer, write_config

Capture = pytest.CaptureFixture[str]
FLEET = "--tp 4 --nodes 8 --memory 2TiB --sessions 400 --tokens 50k"
LLAMA = MODELS["Llama 3.3 70B"]["config"]
TOKEN_BYTES = 320 << 10
CONFIG = "/meta/Llama/resolve/main/config.json"
QUANTIZATION = "/meta/Llama/resolve/main/hf_quant_config.json"


class Server(ThreadingHTTPServer):
    """Answers each path with a JSON object, a redirect to a URL, an error status, or the start of a longer body."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.responses: dict[str, dict[str, Any] | str | int | bytes] = {}
        self.authorizations: dict[str, str | None] = {}


class Handler(BaseHTTPRequestHandler):
    server: Server

    def do_GET(self) -> None:
        self.server.authorizations[self.path] = self.headers["Authorization"]
        response = self.server.responses.get(self.path, 404)
        if isinstance(response, int):
            self.send_error(response)
        elif isinstance(response, bytes):
            self.send_response(200)
            self.send_header("Content-Length", str(len(response) + 1))
            self.end_headers()
            self.wfile.write(response)
        elif isinstance(response, str):
            self.send_response(307)
            self.send_header("Location", response)
            self.end_headers()
        else:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps(response).encode())

    def log_message(self, *_: object) -> None:
        """Keep standard error for the command's JSON."""


@contextlib.contextmanager
def serving() -> Iterator[Server]:
    with Server() as server:
        threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01}, daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, "huggingface_hub", None)
    for name in ("HF_TOKEN", "HF_TOKEN_PATH", "HF_HUB_CACHE", "HF_HUB_OFFLINE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HF_HOME", str(tmp_path))
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with serving() as server:
        monkeypatch.setenv("HF_ENDPOINT", f"{server.url}/")
        server.responses[CONFIG] = LLAMA
        yield server


def write_cache(config: dict[str, Any]) -> None:
    repository = Path("hub/models--meta--Llama")
    commit = "a" * 40
    write_config(repository / "snapshots" / commit, config)
    (repository / "refs").mkdir()
    (repository / "refs" / "main").write_text(commit)


@pytest.mark.parametrize("name", ["meta/Llama", "hf://meta/Llama", "https://huggingface.co/meta/Llama/"])
def test_a_name_needs_no_client(hub: Server, capsys: Capture, name: str) -> None:
    assert answer(capsys, f"{name} {FLEET}")["bytes_per_token"] == TOKEN_BYTES
    assert hub.authorizations == {CONFIG: None, QUANTIZATION: None}


def test_only_a_missing_quantization_file_is_ignored(hub: Server, capsys: Capture) -> None:
    hub.responses[QUANTIZATION] = {"quantization": {"kv_cache_quant_algo": "FP8"}}
    assert "data type" in answer(capsys, f"meta/Llama {FLEET}", code=2)["message"]
    hub.responses[QUANTIZATION] = 503
    assert "Try again" in answer(capsys, f"meta/Llama {FLEET}", code=2)["hint"]


def test_only_the_hub_gets_the_token(hub: Server, capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_TOKEN", "secret")
    with serving() as cdn:
        hub.responses = {CONFIG: "/moved", "/moved": f"{cdn.url}/blob"}
        cdn.responses = {"/blob": LLAMA}
        assert answer(capsys, f"meta/Llama {FLEET}")["bytes_per_token"] == TOKEN_BYTES
    assert hub.authorizations["/moved"] == "Bearer secret"
    assert cdn.authorizations == {"/blob": None}


def test_a_saved_token_is_used_but_never_printed(hub: Server, capsys: Capture) -> None:
    Path("token").write_text("secret\n")
    answer(capsys, f"meta/Llama {FLEET}")
    assert hub.authorizations[CONFIG] == "Bearer secret"
    Path("token").write_text("secret\nsecret\n")
    assert "secret" not in str(answer(capsys, f"meta/Llama {FLEET}", code=2))


def test_the_cache_is_the_fallback(hub: Server, capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    write_cache(LLAMA | {"num_hidden_layers": 40})
    assert answer(capsys, f"meta/Llama {FLEET}")["bytes_per_token"] == TOKEN_BYTES
    for refused_or_truncated in 401, b'{"model_type":':
        hub.responses[CONFIG] = refused_or_truncated
        assert answer(capsys, f"meta/Llama {FLEET}")["bytes_per_token"] == TOKEN_BYTES // 2

    hub.authorizations.clear()
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    assert answer(capsys, f"meta/Llama {FLEET}")["bytes_per_token"] == TOKEN_BYTES // 2
    assert "HF_HUB_OFFLINE" in answer(capsys, f"meta/Other {FLEET}", code=2)["hint"]
    assert hub.authorizations == {}


@pytest.mark.parametrize(("response", "hint"), [(401, "HF_TOKEN"), (404, "the name"), (CONFIG, "Try again")])
def test_a_refusal_is_explained(hub: Server, capsys: Capture, response: int | str, hint: str) -> None:
    hub.responses[CONFIG] = response
    assert hint in answer(capsys, f"meta/Llama {FLEET}", code=2)["hint"]


def test_a_bad_endpoint_is_explained(hub: Server, capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    hub.shutdown()
    hub.server_close()
    assert "HF_ENDPOINT" in answer(capsys, f"meta/Llama {FLEET}", code=2)["hint"]
    monkeypatch.setenv("HF_ENDPOINT", hub.url.removeprefix("http://"))
    assert "not an HTTP URL" in answer(capsys, f"meta/Llama {FLEET}", code=2)["message"]


@pytest.mark.usefixtures("hub")
def test_a_large_file_is_refused(capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(model_config, "FILE_BYTES_MAX", 100)
    assert "too large" in answer(capsys, f"meta/Llama {FLEET}", code=2)["message"]
