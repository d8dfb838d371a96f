"""A real agent that caches a fake engine's prompts."""

import random

from p2pkv.index.hashing import VllmHasher
from tests.cluster.agents import make_layout
from tests.cluster.pools import SIZE, serve
from tests.router.process import RouterProcess

LAYOUT = make_layout(SIZE, engine="vllm", hash_algo="sha256", hash_seed="00" * 32, model="m")


class Cell:
    def __init__(self, cluster, engine):
        [self.agent], self.engine = cluster.start(1), engine
        self.cache = self.agent.open(LAYOUT)

    def router(self, *settings):
        return RouterProcess([self.engine.address], f"peer.seeds={self.agent.address}", *settings)

    def prompt(self, seed, blocks=20):
        """Return a request that asks for retention, and the keys of its blocks, which are now cached."""
        tokens = random.Random(seed).choices(range(10_000, 30_000), k=blocks * LAYOUT.block_tokens + 1)
        serve(self.cache, keys := VllmHasher("sha256", none_hash=bytes(32)).block_hashes(tokens, LAYOUT.block_tokens))
        return {"model": "m", "prompt": tokens, "prompt_cache_retention": "24h"}, keys
