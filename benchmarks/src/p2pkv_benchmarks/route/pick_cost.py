"""Measures the CPU time of one routing decision, for a prompt of 512 blocks and 100 engines with partial hits.

This covers all of the router's own work, from the tokenizer's response to the ranked list of engines. It excludes HTTP.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from types import SimpleNamespace
from typing import Final, cast

import msgspec

from p2pkv.bench import report
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.index.hashing import KEY_BYTES
from p2pkv.index.prefix import PrefixIndex
from p2pkv.index.vllm_hashes import pack_tokens
from p2pkv.query.prompts import KnownLayouts, resolve_tokens
from p2pkv.query.types import PromptQuery
from p2pkv.scheduler.engines.client import EngineClient
from p2pkv.scheduler.engines.endpoint import Endpoint, ServedModel
from p2pkv.scheduler.engines.fleet import Fleet
from p2pkv.scheduler.policy.pipeline import RoutingPolicy
from p2pkv.scheduler.requests.body import RequestBody
from p2pkv.scheduler.requests.routes import COMPLETIONS
from p2pkv.scheduler.requests.tokens import RequestTokenizer
from p2pkv.scheduler.routing.observer import Observer
from p2pkv.scheduler.routing.placement import by_role
from p2pkv.scheduler.routing.ranking import EngineRanker
from p2pkv.types import Layout, NodeId, Tier
from p2pkv_benchmarks.harness.rows import Figure

BLOCKS: Final = 512
BLOCK_TOKENS: Final = 16
ENGINES: Final = 100
VOCABULARY: Final = 128_000
ROUNDS: Final = 20
PICKS: Final = 50
"""Number of routing decisions timed in each benchmark round."""
_LAYOUT: Final = Layout(
    model="m", revision="r", kv_dtype="bfloat16", block_tokens=BLOCK_TOKENS, block_bytes=BLOCK_TOKENS << 17,
    hash_algo="sha256_cbor", hash_seed="00" * 32,
)  # fmt: skip


class StubObserver(Observer):
    """A stub for the router's view of the cluster. Its block index reports that each agent holds a random-length prefix
    of the prompt.
    """

    caught_up = True

    def __init__(self, tokens: list[int]) -> None:
        self.node = 1
        self.index = PrefixIndex()
        peers = [SimpleNamespace(alive=True, card=SimpleNamespace(layouts=[_LAYOUT]))]
        network = SimpleNamespace(
            slot_node=lambda slot: NodeId(slot + 1),
            peers=lambda: peers,
            peer=lambda node: None,
            changes=1,
            load_of=lambda node: 0,
        )
        self.network = cast(PeerNetwork, network)
        self._layouts = KnownLayouts(self.store, self.network)
        [self.prompt] = resolve_tokens([(_LAYOUT,)], pack_tokens(tokens), PromptQuery(model="m")).prompts
        rng = random.Random(1)
        for slot in range(1, ENGINES + 1):
            self.index.apply(slot, self.prompt.keys[0][: KEY_BYTES * rng.randrange(1, BLOCKS + 1)], Tier.DRAM)


class _Tokenizer(EngineClient):
    """A stub engine client that returns a fixed tokenization immediately."""

    def __init__(self, tokens: list[int]) -> None:
        self._answer = msgspec.json.encode({"count": len(tokens), "tokens": tokens})

    async def post(self, url: str, body: bytes, authorization: str, *, within_s: float) -> bytes:
        """Return the fixed tokenization, regardless of the request."""
        return self._answer


def measure() -> Figure:
    """Measure the CPU time per routing decision in the fastest round, which had the least CPU contention."""
    rng = random.Random(2)
    tokens = [rng.randrange(VOCABULARY) for _ in range(BLOCKS * BLOCK_TOKENS)]
    client = _Tokenizer(tokens)
    fleet = Fleet([f"http://engine-{i}:8000={i + 2:x}" for i in range(ENGINES)], client)
    for each in fleet.all:
        _serve(each)
    chooser = EngineRanker(StubObserver(tokens), fleet, RoutingPolicy(), RequestTokenizer(client))
    # Each prompt is new to the router.
    texts = (b'{"model":"m","prompt":"%d%b"}' % (number, 4 * len(tokens) * b"x") for number in itertools.count())

    async def picks() -> float:
        began = time.process_time()
        for text in itertools.islice(texts, PICKS):
            chosen = await chooser.choose(RequestBody(COMPLETIONS, "", text), {}, by_role(fleet.usable("m"), ()))
        assert chosen.request.blocks == BLOCKS and chosen.order[0].local
        return (time.process_time() - began) / PICKS

    best = min(asyncio.run(picks()) for _ in range(ROUNDS))
    what = f"CPU time of one routing decision for {BLOCKS} blocks and {ENGINES} engines"
    return Figure(case=what, value=report.rounded(best * 1e6), unit="us")


def _serve(endpoint: Endpoint) -> None:
    endpoint.models, endpoint.asked = {"m": ServedModel("m", "")}, True
    endpoint.seen_at = float("inf")
