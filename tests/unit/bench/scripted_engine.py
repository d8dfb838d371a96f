"""An engine for the fleet benchmark's client to measure."""

import asyncio
import contextlib
import itertools
import json

from aiohttp import web
from aiohttp.test_utils import RawTestServer

from p2pkv.bench.fleet import kv


def common_length(first, second):
    return sum(itertools.takewhile(bool, map(int.__eq__, first, second)))


class Engine:
    """An engine with an unlimited cache, until the test gives it a ``fault``."""

    def __init__(self):
        self.prompts = [b""]
        self.fault = ""
        self.delay_s = 0

    async def handle(self, request):
        if request.method == "GET":
            return web.json_response({"data": [{"id": "m"}]})
        body = await request.json()
        if self.fault == "hangs":
            await asyncio.Event().wait()
        if self.fault == "refuses":
            return web.Response(status=429)
        prompt = bytes(token - kv.FIRST_ID for token in body["prompt"])
        details = {"cached_tokens": max(common_length(prompt, earlier) for earlier in self.prompts)}
        answer = kv.right_output(prompt, body["max_tokens"])
        self.prompts.append(prompt + bytes(map(kv.WORDS.index, answer[:-1])))
        await asyncio.sleep(self.delay_s)
        usage = {
            "prompt_tokens": len(prompt),
            "completion_tokens": body["max_tokens"],
            "prompt_tokens_details": details,
        }
        text = self.fault or answer
        event = json.dumps({"choices": [{"text": text}], "usage": usage})
        return web.Response(text=f"data: {event}\n\n" if body.get("stream") else event)


@contextlib.asynccontextmanager
async def serve():
    """Yield an engine that listens at its ``url``."""
    scripted = Engine()
    async with RawTestServer(scripted.handle) as server:
        scripted.url = str(server.make_url(""))
        yield scripted
