"""A real S3 server behind a front that fails: every fault is a miss, and soon over."""

from __future__ import annotations

import http.client
import threading
from collections.abc import Iterator
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from p2pkv.store.shared import cloud
from tests.storage.servers import BUCKET
from tests.storage.test_shared_store import get, made, put


@pytest.fixture
def faults(s3: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> Iterator[list[int | str]]:
    """What the next requests meet: a status, "silent", or "cut" in the middle of their bytes."""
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

        do_GET = do_PUT = do_HEAD = answer

        def log_message(self, *_: object) -> None: ...

    with ThreadingHTTPServer(("127.0.0.1", 0), Front) as front:
        for name, value in (s3 | {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{front.server_port}"}).items():
            monkeypatch.setenv(name, value)
        threading.Thread(target=front.serve_forever, args=(0.01,)).start()
        yield coming
        front.shutdown()


def test_a_short_throttling_is_waited_out(faults: list[int | str], tmp_path: Path) -> None:
    store = made(f"s3://{BUCKET}/{tmp_path.name}")
    faults += [503, 500]
    assert put(store, 1)
    faults += [503, 429]
    assert get(store, 1) and not faults and not store.rest.errors


@pytest.mark.parametrize("fault", [500, 503, "silent", "cut"])
def test_a_lasting_fault_is_a_miss_after_few_tries_and_spoils_nothing(
    faults: list[int | str], fault: int | str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    patient = made(f"s3://{BUCKET}/{tmp_path.name}")
    assert put(patient, 1)
    monkeypatch.setattr(cloud, "TIMEOUT_S", 0.3)
    store = made(f"s3://{BUCKET}/{tmp_path.name}")
    faults += [fault] * 100
    assert get(store, 1) is None and not put(store, 2) and store.rest.errors == 2
    assert 100 - len(faults) <= 3 * (1 + cloud.RETRIES)
    faults.clear()
    assert get(patient, 1) and get(patient, 2) is None
