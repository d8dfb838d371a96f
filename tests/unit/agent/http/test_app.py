"""Tests of the HTTP server's readiness check, limits and timeouts."""

from __future__ import annotations

import asyncio
import socket
import threading
import time
from types import SimpleNamespace
from typing import Any

import httpx
import pytest
from fastapi import FastAPI

from p2pkv.agent.http import app as http
from p2pkv.agent.http import limits, views
from p2pkv.agent.http.app import build_app
from p2pkv.agent.http.throttle import PAUSE_S_MAX, PAUSE_S_MIN, Throttle
from p2pkv.agent.state import NodeState
from p2pkv.config import Http
from p2pkv.types import Layout
from p2pkv.web.thread_pool import ClientDisconnected, ThreadPool


def agent_whose_peers(peers: Any) -> Any:
    state = NodeState()
    state.finish_startup()
    return SimpleNamespace(
        state=state,
        network=SimpleNamespace(peers=peers),
        config=SimpleNamespace(http=Http(port=0)),
        index=None,
        store=None,
    )


def app_of(plane: Any) -> FastAPI:
    unused: Any = None
    return build_app(plane, unused, unused, unused, unused)


async def ask(agent: Any, path: str) -> httpx.Response:
    transport = httpx.ASGITransport(app=app_of(agent), raise_app_exceptions=False)
    async with httpx.AsyncClient(transport=transport, base_url="http://agent") as client:
        return await client.get(path)


async def test_agent_is_not_ready_if_listing_peers_fails() -> None:
    def fail() -> None:
        raise RuntimeError("std::bad_cast")

    answer = await ask(agent_whose_peers(fail), "/readyz")
    assert (answer.status_code, answer.json()) == (503, {"state": "failing"})
    assert (await ask(agent_whose_peers(tuple), "/readyz")).json() == {"state": "ready"}
    failed = await ask(agent_whose_peers(fail), "/v1/nodes")
    assert failed.status_code == 500 and failed.json()["error"] and failed.json()["hint"]


async def test_work_is_skipped_after_client_disconnects() -> None:
    workers, first_may_end, done = ThreadPool(1), threading.Event(), list[str]()

    async def gone() -> bool:
        return True

    first = asyncio.create_task(workers.run(first_may_end.wait))
    await asyncio.sleep(0)
    second = asyncio.create_task(workers.run(lambda: done.append("second"), gone))
    third = asyncio.create_task(workers.run(lambda: done.append("third")))
    await asyncio.sleep(0)
    first_may_end.set()
    with pytest.raises(ClientDisconnected):
        await second
    await asyncio.gather(first, third)
    assert done == ["third"]


async def test_large_bodies_hold_a_slot_until_the_request_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "Throttle", lambda: Throttle(waited_s=lambda: 0.0))  # a busy host would delay them
    body = b" " * (limits.SHORT_BYTES + 1)
    in_flight, may_end = 0, asyncio.Event()

    async def app(scope: Any, receive: Any, send: Any) -> None:
        nonlocal in_flight
        await receive()
        in_flight += 1
        await may_end.wait()

    async def receive() -> Any:
        return {"type": "http.request", "body": body, "more_body": False}

    bounds = limits.RequestLimits(app)
    untold = {"type": "http", "method": "POST", "path": "/query", "headers": []}
    told = {**untold, "headers": [(b"content-length", str(len(body)).encode())]}
    scopes = [told, untold] * limits.LONG_MAX
    requests = [asyncio.create_task(bounds(scope, receive, None)) for scope in scopes]
    for _ in range(10):
        await asyncio.sleep(0)
    assert in_flight == limits.LONG_MAX
    may_end.set()
    await asyncio.gather(*requests)
    assert in_flight == len(scopes)


async def test_stalled_request_times_out_and_frees_its_slot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "REQUEST_S", 0.01)
    monkeypatch.setattr(limits, "REQUESTS_MAX", 1)
    scope = {"type": "http", "method": "GET", "path": "/v1/blocks", "headers": []}

    async def stuck(*_: Any) -> None:
        await asyncio.Event().wait()

    bounds = limits.RequestLimits(stuck)
    for _ in range(2):
        await bounds(scope, None, None)


async def test_connection_is_closed_if_client_stops_reading(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "REQUEST_S", 0.2)
    monkeypatch.setattr(http, "REQUEST_S", 0.2)
    server = http.HttpServer(Http(port=0), app_of(agent_whose_peers(tuple)))
    await server.start()
    connections = server._server.server_state.connections
    loop = asyncio.get_running_loop()
    with socket.socket() as peer_socket:
        peer_socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
        peer_socket.setblocking(False)
        await loop.sock_connect(peer_socket, ("127.0.0.1", server.port))
        await loop.sock_sendall(peer_socket, 1_000 * b"GET /openapi.json HTTP/1.1\r\nhost: a\r\n\r\n")
        async with asyncio.timeout(60):
            while not connections:
                await asyncio.sleep(0.01)
            while connections:
                await asyncio.sleep(0.01)
    await server.stop()


def test_throttle_delay_follows_cpu_contention() -> None:
    waited = 0.0
    throttle = Throttle(lambda: waited)
    now = time.monotonic()
    for _ in range(8):
        now, waited = now + 0.1, waited + 0.05
        throttle.update(now)
    assert throttle.pause_s == PAUSE_S_MAX
    for _ in range(8):
        now += 0.1
        throttle.update(now)
    assert throttle.pause_s < PAUSE_S_MIN, "no delay without contention"


def test_all_namespaces_share_the_limit_of_hashes() -> None:
    layouts = [Layout(model=name, revision="", kv_dtype="", block_tokens=1, block_bytes=1) for name in "abc"]
    store: Any = SimpleNamespace(
        layouts=lambda: layouts, count=lambda _: 4, keys=lambda _, limit: [b"key"] * min(4, limit)
    )
    node: Any = SimpleNamespace(identity=SimpleNamespace(node=1), store=store)
    found = views.blocks(node, None, limit=6).namespaces
    assert [(each.count, len(each.hashes)) for each in found] == [(4, 4), (4, 2), (4, 0)]
