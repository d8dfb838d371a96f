"""What the router's choice costs its processor: a prompt of 512 blocks, a hundred engines that have parts of it.

All of the router's own work is in it, from an engine's answer with the prompt's tokens to the engines in order; HTTP is
not.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from types import SimpleNamespace
from typing import Any, Final, cast

import msgspec

from p2pkv.agent.http_types import Asked
from p2pkv.agent.prompts import KnownLayouts, of_tokens
from p2pkv.bench import report
from p2pkv.bench.report import Claim, at_most
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.index.hashing import KEY_BYTES
from p2pkv.index.prefix import PrefixIndex
from p2pkv.index.vllm_hashes import pack_tokens
from p2pkv.scheduler.choice import Chooser
from p2pkv.scheduler.endpoint import Endpoint, Served
from p2pkv.scheduler.engine_client import EngineClient
from p2pkv.scheduler.fleet import Fleet
from p2pkv.scheduler.observer import Observer
from p2pkv.scheduler.policy import Policy
from p2pkv.scheduler.tokens import COMPLETIONS, Tokenizing
from p2pkv.types import Layout, NodeId, Tier

BLOCKS: Final = 512
BLOCK_TOKENS: Final = 16
ENGINES: Final = 100
VOCABULARY: Final = 128_000
LIMIT_US: Final = 300.0
ROUNDS: Final = 20
PICKS: Final = 50
"""In a round."""
_LAYOUT: Final = Layout(
    model="m", revision="r", kv_dtype="bfloat16", block_tokens=BLOCK_TOKENS, block_bytes=BLOCK_TOKENS << 17,
    hash_algo="sha256_cbor", hash_seed="00" * 32,
)  # fmt: skip


class Cell(Observer):
    """Agents of which each has the prompt's beginning, some more, some less; none is there."""

    caught_up = True

    def __init__(self, tokens: list[int]) -> None:
        self.node = 1
        self.index = PrefixIndex()
        peers = [SimpleNamespace(alive=True, card=SimpleNamespace(layouts=[_LAYOUT]))]
        network = SimpleNamespace(
            slot_node=lambda slot: NodeId(slot + 1), peers=lambda: peers, changes=1, load_of=lambda node: 0
        )
        self.network = cast(PeerNetwork, network)
        self._layouts = KnownLayouts(self.store, self.network)
        [self.prompt] = of_tokens([(_LAYOUT,)], pack_tokens(tokens), Asked(model="m")).prompts
        rng = random.Random(1)
        for slot in range(1, ENGINES + 1):
            self.index.apply(slot, self.prompt.keys[0][: KEY_BYTES * rng.randrange(1, BLOCKS + 1)], Tier.DRAM)


class _Tokenizer(EngineClient):
    """An engine that answers at once."""

    def __init__(self, tokens: list[int]) -> None:
        self._answer = msgspec.json.encode({"count": len(tokens), "tokens": tokens})

    async def ask(self, url: str, question: object, authorization: str, *, within_s: float) -> bytes:
        """Whatever is asked."""
        return self._answer


def measure() -> Claim:
    """The claim, of the best round: in the others somebody else wanted the processor, too."""
    rng = random.Random(2)
    tokens = [rng.randrange(VOCABULARY) for _ in range(BLOCKS * BLOCK_TOKENS)]
    client = _Tokenizer(tokens)
    fleet = Fleet([f"http://engine-{i}:8000={i + 2:x}" for i in range(ENGINES)], client)
    for each in fleet.all:
        _serve(each)
    chooser = Chooser(Cell(tokens), fleet, Policy(), Tokenizing(client))
    body: dict[str, Any] = {"model": "m", "prompt": 4 * len(tokens) * "x"}

    async def picks() -> float:
        began = time.process_time()
        for _ in itertools.repeat(None, PICKS):
            chosen = await chooser.choose(COMPLETIONS, body, {}, fleet.usable("m"))
        assert chosen.request.blocks == BLOCKS and chosen.order[0].local
        return (time.process_time() - began) / PICKS

    best = min(asyncio.run(picks()) for _ in range(ROUNDS))
    what = f"CPU time of a pick for {BLOCKS} blocks among {ENGINES} engines"
    return at_most("route.pick", report.rounded(best * 1e6) or 0.0, LIMIT_US, "us", what)


def _serve(endpoint: Endpoint) -> None:
    endpoint.models, endpoint.asked = {"m": Served("m", "")}, True
    endpoint.seen_at = float("inf")
