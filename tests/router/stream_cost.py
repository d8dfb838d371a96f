"""Measures the router's CPU time per streamed event and per request: ``python -m tests.router.stream_cost``."""

from __future__ import annotations

import asyncio
import json
import os
from pathlib import Path

import aiohttp
from aiohttp import web

from tests.router.envoy import EnvoyProcess
from tests.router.process import RouterProcess

STREAMS, EVENTS, EVENTS_PER_S = 100, 300, 50
SHORT_ROUNDS = 5
EVENT = b"data: %b\n\n" % json.dumps({"id": "0" * 180, "choices": [{"delta": {"content": " word"}}]}).encode()


async def complete(request: web.Request) -> web.StreamResponse:
    events = (await request.json())["max_tokens"]
    response = web.StreamResponse(headers={"content-type": "text/event-stream"})
    await response.prepare(request)
    for _ in range(events):
        await asyncio.sleep(1 / EVENTS_PER_S)
        await response.write(EVENT)
    return response


async def models(_: web.Request) -> web.Response:
    return web.json_response({"data": [{"id": "m"}]})


def cpu_s(pid: int) -> float:
    user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


async def report(name: str, url: str, pid: int) -> None:
    async def stream(events: int) -> None:
        body = {"model": "m", "prompt": "hello", "stream": True, "max_tokens": events}
        async with session.post(f"{url}/v1/completions", json=body) as response:
            assert await response.read() == EVENT * events

    async def cpu_s_per_stream(events: int, rounds: int) -> float:
        before = cpu_s(pid)
        for _ in range(rounds):
            await asyncio.gather(*(stream(events) for _ in range(STREAMS)))
        return (cpu_s(pid) - before) / STREAMS / rounds

    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session:
        request_s = await cpu_s_per_stream(1, SHORT_ROUNDS)
        event_s = (await cpu_s_per_stream(1 + EVENTS, 1) - request_s) / EVENTS
    print(f"{name:<16}{event_s * 1e6:6.1f} us per event{request_s * 1e3:7.2f} ms per request")


def measure(engine: str) -> None:
    with RouterProcess([engine], "router.ext_proc=127.0.0.1:0") as router:
        assert router.process is not None
        asyncio.run(report("proxy", router.url, router.process.pid))
        with EnvoyProcess([router.ext_proc], [engine]) as envoy:
            asyncio.run(report("picker", envoy.url, router.process.pid))
        with EnvoyProcess([router.ext_proc], [engine], "FULL_DUPLEX_STREAMED") as envoy:
            asyncio.run(report("picker, duplex", envoy.url, router.process.pid))
            asyncio.run(report("Envoy alone", envoy.plain, envoy._process.pid))


async def main() -> None:
    app = web.Application()
    app.add_routes([web.post("/v1/completions", complete), web.get("/v1/models", models)])
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    await asyncio.to_thread(measure, f"127.0.0.1:{runner.addresses[0][1]}")
    await runner.cleanup()


if __name__ == "__main__":
    asyncio.run(main())
