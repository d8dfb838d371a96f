"""Streamed responses through the proxy and behind a real Envoy, from an engine whose events the test writes."""

import asyncio
import contextlib
import json

import aiohttp
import pytest
from aiohttp import web

from p2pkv.launch.metrics import scrape, total
from p2pkv.scheduler.server.stream_sample import STREAMS_MIN
from tests.cluster.agents import eventually
from tests.router.envoy import EnvoyProcess
from tests.router.process import RouterProcess, ask

EVENT = b"data: 1\n\n"
ERROR = b'data: {"error": {"code": 500}}\n\n'
BLOCK = bytes(range(256)) * 4_096


class Stream:
    """Both ends of one streamed response."""

    def __init__(self, request):
        self.transport = request.transport
        self.engine = web.StreamResponse(headers={"content-type": "text/event-stream"})
        self.ended = asyncio.Event()
        self.client = None

    async def passes(self, event=EVENT):
        await self.engine.write(event)
        assert await self.client.content.readexactly(len(event)) == event

    async def ends(self):
        self.ended.set()
        assert await self.client.content.read() == b""


class Fleet:
    """An engine, a router and a client."""

    def __init__(self, exits):
        self.exits, self.streams = exits, []

    async def start(self):
        app = web.Application()
        app.add_routes([web.post("/v1/{api}", self._generate), web.get("/v1/models", self._models)])
        runner = web.AppRunner(app, handler_cancellation=True)
        await runner.setup()
        self.exits.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        self.address = f"127.0.0.1:{runner.addresses[0][1]}"
        self.router = await self._run(RouterProcess([self.address], "router.ext_proc=127.0.0.1:0", "router.finish_s=0"))
        self.session = await self.exits.enter_async_context(aiohttp.ClientSession())

    async def _run(self, process):
        return await asyncio.to_thread(self.exits.enter_context, process)

    async def envoy(self, *mode, **options):
        return await self._run(EnvoyProcess([self.router.ext_proc], [self.address], *mode, **options))

    async def _models(self, _):
        return web.json_response({"data": [{"id": "m"}]})

    async def _generate(self, request):
        first = (await request.json())["first"]
        self.streams.append(stream := Stream(request))
        await stream.engine.prepare(request)
        if first:
            await stream.engine.write(EVENT)
        await stream.ended.wait()
        return stream.engine

    async def open(self, front, api="completions", first=True, **more):
        body = {"model": "m", "prompt": "x", "stream": True, "first": first} | more
        client = await self.session.post(f"{front.url}/v1/{api}", data=json.dumps(body))
        self.exits.callback(client.close)
        self.streams[-1].client = client
        assert not first or await client.content.readexactly(len(EVENT)) == EVENT
        return self.streams[-1]

    async def shows(self, name, value, **labels):
        def shown():
            if name == "waiting":  # a routing decision drops the requests whose predicted first token is due
                ask(f"{self.router.url}/other")
            return total(scrape(self.router.url), f"p2pkv_router_{name}", **labels) == value

        await asyncio.to_thread(eventually, shown, 30.0)


@pytest.fixture
async def fleet():
    async with contextlib.AsyncExitStack() as exits:
        await (started := Fleet(exits)).start()
        yield started


async def test_proxy_reports_how_each_stream_ends(fleet):
    complete = await fleet.open(fleet.router)
    for event in EVENT, BLOCK, EVENT:
        await complete.passes(event)
    await complete.ends()

    left, broken, failed = streams = [await fleet.open(fleet.router) for _ in range(3)]
    for each in streams * 2:
        await each.passes()
    left.client.close()
    await asyncio.to_thread(eventually, left.transport.is_closing, 30.0)
    broken.transport.close()
    with pytest.raises(aiohttp.ClientPayloadError):
        await broken.client.content.read()
    await failed.passes(ERROR)
    await failed.ends()
    await fleet.shows("open_requests", 0)
    await fleet.shows("engine_failures_total", 2, cause="mid_response")


async def test_streams_beyond_the_sample_bypass_the_picker(fleet):
    envoy = await fleet.envoy()
    sample = [await fleet.open(envoy) for _ in range(STREAMS_MIN)]
    complete, left, broken = [await fleet.open(envoy, first=False) for _ in range(3)]
    await fleet.shows("waiting", 0)
    for each in complete, left, broken:
        await each.passes()
    await fleet.shows("open_requests", STREAMS_MIN + 3)
    await complete.ends()
    left.client.close()
    broken.transport.close()
    with pytest.raises(aiohttp.ClientPayloadError):
        await broken.client.content.read()
    await fleet.shows("open_requests", STREAMS_MIN)
    await fleet.shows("picker_streams_total", 3, body="bypassed")

    await (await fleet.open(envoy, "responses", store=False)).ends()
    await fleet.shows("picker_streams_total", 4, body="bypassed")
    await (await fleet.open(envoy, "responses")).ends()
    await fleet.shows("picker_streams_total", 1, body="read")

    await sample[0].passes(ERROR)
    await fleet.shows("engine_failures_total", 1)
    await (await fleet.open(envoy)).ends()  # the engine's trial
    await fleet.shows("picker_streams_total", 2, body="read")


async def test_picker_sees_first_tokens_if_envoy_allows_no_override(fleet):
    for envoy in await fleet.envoy("FULL_DUPLEX_STREAMED"), await fleet.envoy(overrides=False):
        streams = [await fleet.open(envoy) for _ in range(STREAMS_MIN + 1)]
        streams.append(await fleet.open(envoy, first=False))
        for _ in range(5):  # these outlast its predicted prefill
            await (await fleet.open(envoy)).ends()
        await fleet.shows("waiting", 1)
        for each in streams:
            await each.passes()
            await each.ends()
    await fleet.shows("open_requests", 0)
    await fleet.shows("picker_streams_total", 0, body="bypassed")
