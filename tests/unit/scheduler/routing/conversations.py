"""Conversations, and a cell with the real index that routes them."""

import json
import math
import random
from array import array

from p2pkv.config import Router
from p2pkv.index.prefix import PrefixIndex
from p2pkv.query.types import PromptQuery
from p2pkv.scheduler.engines.endpoint import ServedModel
from p2pkv.scheduler.engines.fleet import Fleet
from p2pkv.scheduler.policy.pipeline import RoutingPolicy
from p2pkv.scheduler.requests.body import RequestBody
from p2pkv.scheduler.requests.routes import CHAT, COMPLETIONS, RESPONSES
from p2pkv.scheduler.requests.tokens import RequestTokenizer
from p2pkv.scheduler.routing.disaggregation import Transfer
from p2pkv.scheduler.routing.placement import Engines
from p2pkv.scheduler.routing.ranking import EngineRanker
from p2pkv.scheduler.server.traffic import Traffic
from p2pkv.types import Tier
from p2pkv_benchmarks.route.pick_cost import StubObserver


def message(role, seed, size=400):
    return {"role": role, "content": random.Random(f"{role}{seed}").randbytes(size // 2).hex()}


def chat(turns, seed=0, first=20_000):
    later = [message(role, (seed, turn)) for turn in range(turns) for role in ("assistant", "user")]
    return [message("system", "common", 8_000), message("user", seed, first), *later]


def render(messages):
    """Render a chat as Qwen3's template does: without the reasoning before the user's last message."""
    last = max(at for at, each in enumerate(messages) if each["role"] == "user")
    return "".join(
        f"<|start|>{each['role']}<|message|>{each.get('reasoning', '') * (at > last)}{each['content']}<|end|>"
        for at, each in enumerate(messages)
    )


def tokens_of(body):
    text = (body.get("prompt") or render(body.get("messages") or body["input"])).encode()
    return text[: len(text) // 4 * 4]


class Cell:
    """Four engines that store each prompt on their own node. It is also the routers' HTTP client."""

    def __init__(self):
        self.observer = StubObserver(16 * [1])
        self.observer.index = PrefixIndex()
        self.layouts = self.observer.network.peers()[0].card.layouts
        self.fleet = Fleet([f"engine:{node}={node}" for node in range(2, 6)], self)
        for each in self.fleet.all:
            each.models = {"m": ServedModel("m"), "lora": ServedModel("/v1", "m")}
        self.engines = Engines(self.fleet.all)
        self.router = self.new_router()
        self.tokenized = self.sent = self.hits = 0
        self.fails = False

    def new_router(self):
        return EngineRanker(self.observer, self.fleet, RoutingPolicy(), RequestTokenizer(self), retention_max_s=60)

    async def post(self, url, body, authorization, *, within_s):
        if self.fails:
            raise TimeoutError
        tokens = array("I", tokens_of(json.loads(body))).tolist()
        self.tokenized, self.tokenizer_url = self.tokenized + len(tokens), url
        return json.dumps({"tokens" if url.endswith("tokenize") else "token_ids": tokens}).encode()

    async def route(self, messages, path=CHAT, headers=None, **fields):
        prompt = {COMPLETIONS: {"prompt": render(messages)}, RESPONSES: {"input": messages}}
        self.body = {"model": "m"} | prompt.get(path, {"messages": messages}) | fields
        before = dict(self.router.prompts.tokenizations)
        body = RequestBody(path, "", json.dumps(self.body).encode())
        chosen = await self.router.choose(body, headers or {}, self.engines)
        self.waited = next((k for k, count in self.router.prompts.tokenizations.items() if count > before[k]), None)
        return chosen

    async def waits(self, *arguments, **fields):
        await self.route(*arguments, **fields)
        return self.waited

    async def serve(self, messages, path=CHAT, at=None, **fields):
        chosen = await self.route(messages, path, **fields)
        pick = next(each for each in chosen.order if at is None or each.endpoint is self.fleet.all[at])
        if in_flight := self.router.picked(chosen, pick):
            in_flight.until = -math.inf
        prompts = self.observer.resolve(PromptQuery(model="m"), tokens_of(self.body))
        self.hit = 16 * self.observer.match(prompts).local_to(pick.endpoint)[0]
        self.sent, self.hits = self.sent + prompts[0].tokens, self.hits + self.hit
        for layout, keys in prompts[0].stored():
            if not layout.window_tokens:
                self.observer.index.apply(pick.endpoint.node - 1, keys, Tier.DRAM)
        await chosen.prepared.prompt.exact()
        return chosen

    def traffic(self):
        return Traffic(self.router, self, self.observer, Router())

    def add_prefiller(self):
        self.engines = Engines(self.fleet.all[:3], self.fleet.all[3:], [Transfer.CELL])
