"""The router's real request path, in front of simulated engines and in virtual time."""

import asyncio
import contextlib
import functools
import itertools
import json
import math
import time
from array import array

import pytest

from p2pkv.config import Router
from p2pkv.query.types import PromptQuery
from p2pkv.scheduler.engines.endpoint import Endpoint, ServedModel
from p2pkv.scheduler.engines.fleet import SCRAPE_INTERVAL_S
from p2pkv.scheduler.engines.load import EngineLoad
from p2pkv.scheduler.engines.read_rates import ReadRates, SourceSpeed
from p2pkv.scheduler.requests.routes import COMPLETIONS
from p2pkv.scheduler.server import metrics
from p2pkv.scheduler.server.request import RoutedRequest
from p2pkv.scheduler.server.traffic import Traffic
from p2pkv.types import Tier
from p2pkv_benchmarks.sim import virtual_time
from tests.unit.scheduler.routing.conversations import Cell

CAPACITY_TOKENS = 10_000
_first_tokens = itertools.count()


def in_virtual_time(test):
    """Run a test with the router's own clock replaced too."""

    @functools.wraps(test)
    def run(*args, **kwargs):
        async def main():
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(time, "monotonic", asyncio.get_running_loop().time)
                await test(*args, **kwargs)

        virtual_time.run(main())

    return run


def new_prompt(tokens):
    return [next(_first_tokens)] + [1] * (tokens - 1)


class Fleet:
    """A router whose engines report the memory of their requests, and of ``foreign_tokens`` for other clients."""

    def __init__(self, engines=2, *, mode="", **settings):
        self.cell = Cell()
        self.engines = self.cell.fleet.all
        self.engines[:] = [Endpoint(f"http://engine:{node}", node) for node in range(2, 2 + engines)]
        self.traffic = Traffic(self.cell.router, self.cell, self.cell.observer, Router(why_header=True, **settings))
        self.cell.observer.protect = self._protect
        self.cell.observer.age_s = lambda node: 0.0
        self.requests = []
        self.foreign_tokens = {}
        self._mode = mode
        for engine in self.engines:
            engine.asked = True
            engine.models = {"m": ServedModel("m")}
            engine.reads = ReadRates(SourceSpeed(50e9))
        self.scrape()
        self._scraping = asyncio.create_task(self._keep_scraping())

    async def _protect(self, slot, request):
        return 0

    async def _keep_scraping(self):
        while True:
            await asyncio.sleep(SCRAPE_INTERVAL_S)
            self.scrape()

    def scrape(self):
        for engine in self.engines:
            own = [size for request in self.requests if request.engine is engine for size in request.sizes]
            sizes = [*self.foreign_tokens.get(engine, []), *own]
            started = [total for total in itertools.accumulate(sizes) if total <= CAPACITY_TOKENS]
            load = EngineLoad(
                waiting=len(sizes) - len(started),
                running=len(started),
                mode=self._mode,
                kv_capacity_tokens=CAPACITY_TOKENS,
                kv_used_tokens=max(started, default=0),
            )
            engine.take(load, time.monotonic())

    def cache(self, prompt, engine, tier=Tier.DRAM):
        [keys] = self.cell.observer.resolve(PromptQuery(model="m"), array("I", prompt).tobytes())[0].keys
        self.cell.observer.index.apply(engine.node - 1, keys, tier)

    async def send(self, prompt, *, at=None, answer_s=math.inf, priority=0, samples=1, **arguments):
        request = Request(self, prompt, answer_s, priority, samples, {"only": at and [at.address]} | arguments)
        self.requests.append(request)
        await asyncio.sleep(0.01)
        return request

    async def fill(self, tokens=8_000):
        return [await self.send(new_prompt(tokens), at=engine) for engine in self.engines]

    def used_tokens(self):
        return [engine.memory.used_tokens for engine in self.engines]

    def assert_memory_waits(self, count):
        assert f"p2pkv_router_queue_memory_waits_total {count}.0" in metrics.render(self.traffic)


class Request:
    """A streamed request that has its first token as soon as it is placed."""

    def __init__(self, fleet, prompt, answer_s, priority, samples, arguments):
        self.priority = priority
        self.samples = samples
        self.answer_tokens = 0
        self.tokens = len(prompt)
        self.engine = None
        self.why = ""
        self.routed = RoutedRequest(fleet.traffic)
        self.task = asyncio.create_task(self._run(prompt, answer_s, arguments))

    @property
    def is_open(self):
        return not self.task.done()

    @property
    def sizes(self):
        """The memory that each of its sequences takes. The samples share the prompt."""
        return [self.tokens + self.answer_tokens] + [0] * (self.samples - 1) if self.is_open else []

    async def _run(self, prompt, answer_s, arguments):
        with self.routed as routed:
            body = {"model": "m", "prompt": prompt, "stream": True, "priority": self.priority, "n": self.samples}
            routed.add(json.dumps(body).encode())
            await routed.choose(COMPLETIONS, {}, **arguments)
            if routed.current is not None:
                self.engine = routed.current.endpoint
                self.why = dict(routed.on_response(200))["x-p2pkv-why"]
                routed.on_chunk(b'data: {"choices": [{"text": "a"}]}\n\n')
            await asyncio.sleep(min(answer_s, 3_600))

    async def end(self):
        self.task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self.task
        await asyncio.sleep(0.001)
