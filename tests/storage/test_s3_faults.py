"""An S3 server behind a fault-injecting proxy: every fault becomes a miss after a bounded number of retries."""

from __future__ import annotations

import http.client
import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from p2pkv.store.shared import cloud
from p2pkv.store.shared.blocks import object_name
from tests.storage.servers import BUCKET
from tests.storage.stores import SPACE, get, key, open_store, put
from tests.unit.gossip.certificates import Authority


@pytest.fixture
def faults(s3: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> Iterator[list[int | str]]:
    """Yield the queue of faults for upcoming requests: an HTTP status, "silent" (no reply) or "cut" (truncated)."""
    coming: list[int | str] = []

    class Front(BaseHTTPRequestHandler):
        def answer(self) -> None:
            fault = coming.pop(0) if coming else None
            body = self.rfile.read(int(self.headers["content-length"] or 0))
            if fault == "silent":
                self.rfile.read(1)
            elif isinstance(fault, int):
                self.send_error(fault)
            else:
                self.pass_on(body, cut=fault == "cut")

        def pass_on(self, body: bytes, *, cut: bool) -> None:
            with closing(http.client.HTTPConnection(s3["AWS_ENDPOINT_URL"].removeprefix("http://"))) as server:
                server.request(self.command, self.path, body[: len(body) // (1 + cut)], dict(self.headers))
                if cut and body:
                    return
                answer = server.getresponse()
                data = answer.read()
            self.send_response_only(answer.status)
            for header in answer.getheaders():
                self.send_header(*header)
            self.end_headers()
            self.wfile.write(data[: len(data) // (1 + cut)])

        do_GET = do_PUT = do_HEAD = do_POST = do_DELETE = answer

        def log_message(self, *_: object) -> None: ...

    with ThreadingHTTPServer(("127.0.0.1", 0), Front) as front:
        for name, value in (s3 | {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{front.server_port}"}).items():
            monkeypatch.setenv(name, value)
        threading.Thread(target=front.serve_forever, args=(0.01,)).start()
        yield coming
        front.shutdown()


def test_brief_throttling_is_retried(faults: list[int | str], tmp_path: Path) -> None:
    store = open_store(f"s3://{BUCKET}/{tmp_path.name}")
    faults += [503, 500]
    assert put(store, 1)
    faults += [503, 429]
    assert get(store, 1) and not faults and not store.backoff.errors


@pytest.mark.parametrize("fault", [500, 503, "silent", "cut"])
def test_persistent_fault_is_a_miss_after_bounded_retries(
    faults: list[int | str], fault: int | str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    patient = open_store(f"s3://{BUCKET}/{tmp_path.name}")
    assert put(patient, 1)
    monkeypatch.setattr(cloud, "TIMEOUT_S", 0.3)
    store = open_store(f"s3://{BUCKET}/{tmp_path.name}")
    faults += [fault] * 100
    assert get(store, 1) is None and not put(store, 2) and store.backoff.errors == 2
    assert 100 - len(faults) <= 3 * (1 + cloud.RETRIES)
    faults.clear()
    assert get(patient, 1) and get(patient, 2) is None


@pytest.mark.parametrize("variable", ["AWS_ENDPOINT_URL", "AWS_ENDPOINT", "AWS_ENDPOINT_URL_S3"])
@pytest.mark.parametrize("scheme", ["http", "https"])
def test_uploads_are_unsigned_only_over_tls(
    s3: dict[str, str], variable: str, scheme: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in s3.items():
        monkeypatch.setenv(name, value)
    monkeypatch.delenv("AWS_ENDPOINT_URL")
    monkeypatch.setenv(variable, s3["AWS_ENDPOINT_URL"].replace("http", scheme))
    objects = cloud.ObjectStoreBackend(f"s3://{BUCKET}/kv")
    assert ("unsigned_payload" in objects._uploads.config) == (scheme == "https")


@pytest.mark.parametrize("status", [400, 403, 501])
def test_uploads_are_signed_once_an_unsigned_one_is_refused(
    faults: list[int | str], status: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cloud, "_may_skip_signing", lambda store, is_plain_http: True)  # the proxy lacks TLS
    objects = open_store(f"s3://{BUCKET}/{tmp_path.name}").objects
    assert objects._uploads.config["unsigned_payload"] == "true"
    faults += [status] * (1 + cloud.RETRIES if status >= 500 else 1)
    assert objects.write("block", b"", memoryview(b"content"), lambda: True) and objects.exists("block")
    assert "unsigned_payload" not in objects._uploads.config


def test_a_server_without_bulk_deletion_is_asked_for_each_object(faults: list[int | str], tmp_path: Path) -> None:
    store = open_store(f"s3://{BUCKET}/{tmp_path.name}")
    assert put(store, 1) and put(store, 2) and put(store, 3)
    faults.append(405)
    store.objects.delete([object_name(SPACE, key(1)), object_name(SPACE, key(2))])
    assert not faults and store.keys(SPACE) == [key(3)]


def test_errors_say_why_no_connection_was_made(
    s3: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*Authority(tmp_path, "company").issue("storage"))
    monkeypatch.setattr(cloud, "RETRIES", 0)

    def greet() -> None:
        with suppress(OSError):
            context.wrap_socket(server.accept()[0], server_side=True).close()

    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        for name, value in (s3 | {"AWS_ENDPOINT_URL": f"https://127.0.0.1:{server.getsockname()[1]}"}).items():
            monkeypatch.setenv(name, value)
        objects = open_store(f"s3://{BUCKET}/kv").objects
        with pytest.raises(OSError, match="Connection refused"):
            objects.exists("block")
        server.listen()
        threading.Thread(target=greet, daemon=True).start()
        with pytest.raises(OSError, match=r"unknown authority.*SSL_CERT_FILE"):
            objects.exists("block")
