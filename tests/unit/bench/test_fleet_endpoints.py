"""The fleet benchmark's client, against a server that the test scripts."""

import asyncio
import json

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from p2pkv.bench.fleet import endpoints
from p2pkv.bench.fleet.client import Frontend
from p2pkv.bench.fleet.endpoints import parse_engines
from p2pkv.bench.fleet.replay import Replay, WrongOutput
from p2pkv.bench.fleet.scenarios import Scenario, Script
from p2pkv.bench.fleet.workloads import Shape, Turn
from p2pkv.errors import ConfigError, InvalidArgument, Unavailable

SHAPE = Shape(10_000, 1_000, output_tokens=4, concurrency=2, runs=1, scenario_s=4.0)
HURRIED = Scenario("hurried", pause_s=1e-6)
TEXT, USAGE = {"choices": [{"text": " a b c d"}]}, {"usage": {"prompt_tokens": 1, "completion_tokens": 4}}


def stream(*events):
    return web.Response(text="".join(f"data: {json.dumps(each)}\n\n" for each in events))


async def replayed(handler, *, paced=False, timeout_s=60.0):
    async with RawTestServer(handler) as server:
        replay = Replay(Frontend([str(server.make_url(""))], "m", timeout_s=timeout_s), SHAPE, paced=paced)
        return await replay.play(Script(HURRIED, [], [[Turn("s", 0.0, b"\1", 1)] * 3], 0.0))


async def test_a_router_that_takes_only_text_is_measured_but_not_twice():
    seen = [""]

    async def router(request):
        body = await request.json()
        if not isinstance(prompt := body["prompt"], str):
            return web.Response(status=422)
        details = {"cached_tokens": max(len(each) for each in seen if prompt.startswith(each)) // 2}
        seen.append(prompt)
        usage = {"prompt_tokens": len(prompt) // 2, "completion_tokens": 4, "prompt_tokens_details": details}
        return stream(TEXT, {"usage": usage}) if body.get("stream") else web.json_response({"usage": usage})

    async with RawTestServer(router) as server:
        arguments = "smg", Frontend([str(server.make_url(""))], "m"), [HURRIED], SHAPE
        [sample] = await asyncio.to_thread(list, endpoints.measure(*arguments))
        assert sample.records and all(each.ttft_s for each in sample.records) and sample.records[0].cached_tokens
        with pytest.raises(ConfigError, match="earlier run"):
            await asyncio.to_thread(list, endpoints.measure(*arguments))


@pytest.mark.parametrize(
    ("events", "served"),
    [([TEXT, USAGE], True), ([TEXT], False), ([USAGE], False), ([TEXT, {"error": "died"}, USAGE], False), ([1], False)],
)
async def test_only_a_whole_stream_is_served(events, served):
    async def engine(_):
        return stream(*events)

    assert [each.ttft_s is not None for each in await replayed(engine)] == [served] * 3


async def test_a_wrong_output_of_a_paced_engine_ends_the_benchmark():
    async def engine(_):
        return stream(TEXT, USAGE)

    with pytest.raises(WrongOutput):
        await replayed(engine, paced=True)


async def test_an_overloaded_router_is_not_taken_for_a_text_only_one(capsys):
    async def router(_):
        return web.Response(status=503)

    async with RawTestServer(router) as server:
        samples = endpoints.measure("a", Frontend([str(server.make_url(""))], "m"), [HURRIED], SHAPE)
        with pytest.raises(Unavailable, match="503"):
            await asyncio.to_thread(list, samples)
    assert "text" not in capsys.readouterr().err


async def test_a_user_gives_up_after_a_timeout():
    async def hung(_):
        await asyncio.Event().wait()

    records = await replayed(hung, timeout_s=0.05)
    assert [each.ttft_s for each in records] == [None] * 3 and len({each.sent_at for each in records}) == 1


@pytest.mark.parametrize(
    "text", ["a=http://h:1,http://i:2", " a = h:1/v1, i:2/ ", "a=http://h:1/v1/completions http://i:2/v1/,"]
)
def test_engines_are_accepted_as_people_type_them(text):
    assert parse_engines([text]) == {"a": ["http://h:1", "http://i:2"]}


@pytest.mark.parametrize(
    "text", ["http://h:1", "a=", "../a=h:1", "a=ftp://h", "a=h:port", "a=h:1,b=h:2", "a=http://me:secret@h"]
)
def test_invalid_engines_are_rejected_without_repeating_them(text):
    with pytest.raises(InvalidArgument, match="--engines") as raised:
        parse_engines([text])
    assert "secret" not in str(raised.value)
