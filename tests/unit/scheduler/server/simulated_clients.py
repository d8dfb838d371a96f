"""Clients that reach simulated engines through the router's real request path, or directly. Time is virtual."""

import asyncio
import itertools
import json
import math
import time
from array import array
from collections import defaultdict
from dataclasses import dataclass
from types import SimpleNamespace
from typing import NamedTuple

from p2pkv.config import Router
from p2pkv.query.types import PromptQuery
from p2pkv.scheduler.engines.endpoint import ServedModel
from p2pkv.scheduler.engines.fleet import SCRAPE_INTERVAL_S, Fleet
from p2pkv.scheduler.engines.read_rates import ReadRates, SourceSpeed
from p2pkv.scheduler.policy.pipeline import RoutingPolicy
from p2pkv.scheduler.requests.routes import COMPLETIONS
from p2pkv.scheduler.requests.tokens import RequestTokenizer
from p2pkv.scheduler.routing.ranking import EngineRanker
from p2pkv.scheduler.server.request import RoutedRequest
from p2pkv.scheduler.server.traffic import Refused, Traffic
from p2pkv_benchmarks.route.pick_cost import StubObserver
from tests.unit.scheduler.server.simulated_engines import BLOCK_TOKENS, CellCache, Sequence, SimulatedEngine

FIRST_NODE = 2
FIRST_EVENT = b'data: {"choices": [{"text": "a"}]}\n\n'


class Deployment(NamedTuple):
    """The replicas of one model."""

    model: str = "m"
    replicas: int = 3
    gpu_tokens: int = 64_000
    step_tokens: int = 2_048
    sequences_max: int = 256


class Prompt(NamedTuple):
    """A prompt that repeats one token. It starts with any shorter prompt of the same ``token``."""

    token: int
    length: int


@dataclass(frozen=True)
class Call:
    """A client's request. Without the router, the calls of one ``user`` all go to the same replica."""

    user: int
    prompts: tuple[Prompt, ...]
    answer_tokens: int
    model: str = "m"
    samples: int = 1
    streams: bool = True
    timeout_s: float | None = None


@dataclass
class Outcome:
    """What became of a call. The times are infinite until they occur, and ``status`` is 0 until the end."""

    began_at: float
    first_token_at: float = math.inf
    ended_at: float = math.inf
    status: int = 0
    why: str = ""
    cached_tokens: int = 0

    @property
    def wait_s(self):
        """The time until all of the call's sequences had a token, or until now."""
        return min(self.first_token_at, time.monotonic()) - self.began_at


class SimulatedCell:
    """Deployments that share one cache, behind ``routers`` routers. With none, clients call the replicas directly."""

    def __init__(self, deployments, cache_tokens, routers=1, **settings):
        self.cache = CellCache(cache_tokens)
        self.engines = {}  # by node
        self._nodes = defaultdict(list)  # by model
        self._tasks = set()
        self._turns = itertools.count()
        for deployment in deployments:
            for _ in range(deployment.replicas):
                node = FIRST_NODE + len(self.engines)
                self._nodes[deployment.model].append(node)
                sizes = deployment.gpu_tokens, deployment.step_tokens, deployment.sequences_max
                self.engines[node] = SimulatedEngine(self.cache, node, *sizes)
                self.start(self.engines[node].run())
        self._observer = self._new_observer()
        self.routers = [self._new_router(Router(why_header=True, **settings)) for _ in range(routers)]

    def start(self, coroutine):
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._on_done)
        return task

    def _on_done(self, task):
        if task.cancelled() or task.exception() is None:
            self._tasks.remove(task)

    def check(self):
        """Raise the error of any client or engine that has failed."""
        for task in self._tasks:
            if task.done() and not task.cancelled():
                task.result()

    def _new_observer(self):
        observer = StubObserver(16 * [1])
        card = observer.network.peers()[0].card
        usual = card.layouts[0]
        block_bytes = usual.block_bytes // usual.block_tokens * BLOCK_TOKENS
        card.layouts = [
            usual.replace(model=model, block_tokens=BLOCK_TOKENS, block_bytes=block_bytes) for model in self._nodes
        ]
        observer.network = SimpleNamespace(**vars(observer.network) | {"changes": 2})
        observer._layouts = type(observer._layouts)(observer.store, observer.network)
        observer.index = self.cache.index
        observer.protect = self.cache.protect
        observer.age_s = lambda node: 0.0
        return observer

    def _new_router(self, settings):
        fleet = Fleet([f"engine-{node:03}:8000={node:x}" for node in self.engines], None)
        models = {node: model for model, nodes in self._nodes.items() for node in nodes}
        for endpoint in fleet.all:
            endpoint.asked = True
            endpoint.models = {models[endpoint.node]: ServedModel(models[endpoint.node])}
            endpoint.reads = ReadRates(SourceSpeed(25e9))
            self.start(self._keep_scraping(endpoint))
        ranker = EngineRanker(self._observer, fleet, RoutingPolicy(), RequestTokenizer(None))
        return Traffic(ranker, None, self._observer, settings)

    async def _keep_scraping(self, endpoint):
        while True:
            endpoint.take(self.engines[endpoint.node].load(), time.monotonic())
            await asyncio.sleep(SCRAPE_INTERVAL_S)

    def keys_of(self, model, prompt):
        tokens = array("I", [prompt.token]) * prompt.length
        [keys] = self._observer.resolve(PromptQuery(model=model), tokens.tobytes())[0].keys
        return array("Q", bytes(keys)).tolist()

    def warm(self, call):
        """Cache a call's prompt, as if it had been served before."""
        self.cache.store(self.keys_of(call.model, call.prompts[0]), self._usual_node(call))

    def _usual_node(self, call):
        nodes = self._nodes[call.model]
        return nodes[call.user % len(nodes)]

    async def send(self, call, on_sent):
        """Send a call until it is answered or rejected. After its ``timeout_s`` without a token, send it again.

        ``on_sent`` gets the outcome at once, because the call may never end.
        """
        outcome = Outcome(time.monotonic())
        on_sent(outcome)
        while not outcome.status:
            try:
                async with asyncio.timeout(call.timeout_s) as timeout:
                    await self._attempt(call, outcome, timeout)
            except TimeoutError:
                continue
            except Refused as refused:
                outcome.status = refused.status
                outcome.first_token_at = time.monotonic()
        outcome.ended_at = time.monotonic()
        return outcome

    async def _attempt(self, call, outcome, timeout):
        if not self.routers:
            await self._generate(call, self._usual_node(call), outcome, lambda: timeout.reschedule(None))
            return
        router = self.routers[next(self._turns) % len(self.routers)]
        with RoutedRequest(router) as routed:

            def on_first_token():
                timeout.reschedule(None)
                if call.streams:
                    outcome.why = dict(routed.on_response(200))["x-p2pkv-why"]
                    routed.on_chunk(FIRST_EVENT)

            routed.add(_body(call))
            await routed.choose(COMPLETIONS, {})
            routed.drop_body()
            await self._generate(call, routed.current.endpoint.node, outcome, on_first_token)
            if not call.streams:
                outcome.why = dict(routed.on_response(200))["x-p2pkv-why"]
            routed.on_end()

    async def _generate(self, call, node, outcome, on_first_token):
        engine = self.engines[node]
        sequences = []
        for prompt in call.prompts:
            keys = self.keys_of(call.model, prompt)
            sequences += [Sequence(keys, prompt.length, call.answer_tokens) for _ in range(call.samples)]
        try:
            for sequence in sequences:
                engine.submit(sequence)
            await sequences[0].first_token.wait()
            on_first_token()
            for sequence in sequences:
                await sequence.first_token.wait()
            outcome.first_token_at = time.monotonic()
            outcome.cached_tokens = sequences[0].cached_tokens
            for sequence in sequences:
                await sequence.ended.wait()
            outcome.status = 200
        finally:
            for sequence in sequences:
                engine.abort(sequence)


def _body(call):
    prompts = ["[" + (f"{prompt.token}," * prompt.length)[:-1] + "]" for prompt in call.prompts]
    prompt_text = prompts[0] if len(prompts) == 1 else "[" + ",".join(prompts) + "]"
    fields = json.dumps({"model": call.model, "stream": call.streams, "n": call.samples})
    return f'{fields[:-1]}, "prompt": {prompt_text}}}'.encode()
