"""The smallest connector that passes the conformance kit."""

import contextlib

from p2pkv.client import AgentClient, Layout
from p2pkv.errors import P2PKVError
from p2pkv.testing import BLOCK_BYTES, BLOCK_TOKENS
from tests.conformance.replicas.common import hashes


class Client:
    survives = (P2PKVError,)
    keys = staticmethod(hashes)

    def __init__(self, setup):
        self.client, self.within = AgentClient(setup.socket), {"deadline_ms": setup.deadline_ms}
        self.close = self.client.close
        self.layout = Layout(
            engine="example",
            model=setup.model,
            revision=setup.revision,
            kv_dtype=setup.dtype,
            block_tokens=BLOCK_TOKENS,
            block_bytes=BLOCK_BYTES,
        )

    def prefill(self, prompt):
        keys, loaded = self.keys(prompt), []
        with contextlib.suppress(*self.survives):
            cache = self.client.open(self.layout, **self.within)
            loaded = self.load(cache, keys)
            self.store(cache, keys, prompt.blocks, len(loaded))
        return loaded

    def store(self, cache, keys, blocks, first):
        cache.put(keys[first:], blocks[first:], before=keys[:first], **self.within)

    def load(self, cache, keys):
        with cache.hold(keys, **self.within) as held:
            return [bytes(block) for block in held.blocks[: [*held.blocks, None].index(None)]]
