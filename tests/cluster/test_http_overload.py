"""Tests for HTTP overload: probes still succeed, memory stays bounded, and abandoned requests are dropped."""

from __future__ import annotations

import http.client
import json
import socket
import threading
from collections import Counter
from collections.abc import Iterator

import pytest

from tests.cluster.agents import AgentProcess, Cluster, eventually, make_layout

pytestmark = [pytest.mark.cluster]

PROBE = b"GET /healthz HTTP/1.1\r\nhost: a\r\n\r\n"


@pytest.fixture(scope="module")
def agent() -> Iterator[AgentProcess]:
    with Cluster() as cluster:
        [made] = cluster.start(1)
        made.open(make_layout(4096, model="llm", hash_algo="sha256", hash_seed="00" * 32))
        yield made


def private_bytes(agent: AgentProcess) -> int:
    with open(f"/proc/{agent.pid}/status") as status:
        return next(int(line.split()[1]) for line in status if line.startswith("RssAnon")) * 1024


@pytest.mark.parametrize("asked_before", [True, False], ids=["kept alive", "never used"])
def test_idle_connections_give_way_to_probes(agent: AgentProcess, asked_before: bool) -> None:
    idle = []
    try:
        for _ in range(300):
            sock = socket.create_connection(("127.0.0.1", agent.http_port), timeout=10)
            idle.append(sock)
            if asked_before:
                sock.sendall(PROBE)
                with sock.makefile("rb") as answer:
                    assert answer.readline().startswith(b"HTTP/1.1 200")
                    while answer.readline().strip():
                        pass
                    assert answer.read(2) == b"ok"
        assert agent.http("/healthz") == (200, b"ok")
        assert agent.http("/readyz")[0] == 200
        assert agent.http("/v1/nodes")[0] == 200
        idle[0].settimeout(10)
        assert idle[0].recv(1) == b"", "the longest-idle connection was closed"
    finally:
        for sock in idle:
            sock.close()


def test_concurrent_large_bodies_use_bounded_memory(agent: AgentProcess) -> None:
    """Each of 20 concurrent 8 MB requests gets a 200 or a 503 with Retry-After, and memory stays bounded."""
    body = b'{"model": "llm", "token_ids": [' + b"123456, " * 1_000_000 + b"7]}"
    before, most, results = private_bytes(agent), 0, Counter[int]()

    def post() -> None:
        connection = http.client.HTTPConnection("127.0.0.1", agent.http_port, timeout=60)
        connection.request("POST", "/v1/score", body)
        answer = connection.getresponse()
        assert answer.status != 503 or answer.getheader("retry-after")
        results[answer.status] += 1
        connection.close()

    threads = [threading.Thread(target=post) for _ in range(20)]
    for thread in threads:
        thread.start()
    while any(thread.is_alive() for thread in threads):
        most = max(most, private_bytes(agent))
        threads[-1].join(0.01)
    assert sum(results.values()) == 20 and set(results) <= {200, 503} and results[200]
    assert most - before < 400 << 20


def test_abandoned_requests_are_not_hashed(agent: AgentProcess) -> None:
    """Each request occupies a hashing thread, so a live request must not queue behind abandoned ones."""
    body = b'{"model": "llm", "token_ids": [' + b"123456, " * 1_000_000 + b"7]}"
    head = b"POST /v1/score HTTP/1.1\r\nhost: a\r\ncontent-length: %d\r\n\r\n" % len(body)
    for _ in range(12):
        with socket.create_connection(("127.0.0.1", agent.http_port), timeout=30) as sock:
            sock.sendall(head + body)
    assert agent.http("/v1/score", body=b'{"model": "llm", "token_ids": [1, 2, 3]}')[0] == 200
    eventually(lambda: agent.http("/v1/score", body=body)[0] == 200, why="abandoned requests free their capacity")
    assert "Traceback" not in agent.log()


def test_stalled_body_does_not_block_other_requests(agent: AgentProcess) -> None:
    with socket.create_connection(("127.0.0.1", agent.http_port), timeout=10) as sock:
        sock.sendall(b"POST /query HTTP/1.1\r\nhost: a\r\ncontent-length: 1000000\r\n\r\n{")
        assert agent.http("/query", body=json.dumps({"model": "llm", "token_ids": [1] * 40_000}).encode())[0] == 200


@pytest.mark.parametrize("piece", [1, 100_000], ids=["byte by byte", "at once"])
def test_h2c_upgrade_requests_keep_their_bodies(agent: AgentProcess, piece: int) -> None:
    body = b'{"model": "llm", "token_ids": [1, 2, 3]}'
    head = b"POST /query HTTP/1.1\r\nhost: a\r\ncontent-type: application/json\r\ncontent-length: %d\r\n" % len(body)
    data = b"".join(
        head + b"upgrade: h2c\r\nconnection: %s\r\n\r\n" % options + body for options in (b"upgrade", b"upgrade, close")
    )
    with socket.create_connection(("127.0.0.1", agent.http_port), timeout=10) as sock, sock.makefile("rb") as answers:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for at in range(0, len(data), piece):
            sock.sendall(data[at : at + piece])
        assert answers.read().count(b"HTTP/1.1 200") == 2
