"""A minimal engine for interpreters outside the checkout: engine.py put|get SOCKET SEED

It stores the block that SEED determines, or reads and compares it. Then it prints where it imported p2pkv from.
"""

import hashlib
import sys
import time

import p2pkv
from p2pkv.client import AgentClient, Layout
from p2pkv.connectors.pages.generations import Generations
from p2pkv.index.vllm_hashes import VllmHasher

LAYOUT = Layout(model="package", revision="r", kv_dtype="float16", block_tokens=16, block_bytes=1 << 20)
DEADLINE_MS = 60_000


def main(action: str, socket: str, seed: str) -> None:
    Generations.create(4)
    keys = VllmHasher("xxhash", seed=seed).block_hashes(list(range(16)), 16)
    block = hashlib.shake_128(seed.encode()).digest(LAYOUT.block_bytes)
    with AgentClient(socket) as client:
        cache = client.open(LAYOUT, deadline_ms=DEADLINE_MS)
        if action == "put":
            assert cache.put(keys, [block], deadline_ms=DEADLINE_MS) == [True]
        else:
            while not cache.match(keys).anywhere:  # the caller has a timeout
                time.sleep(0.01)
            received = bytearray(len(block))
            assert cache.get_into(keys, [received], deadline_ms=DEADLINE_MS) == [True]
            assert received == block
    print(p2pkv.__file__)


if __name__ == "__main__":
    main(*sys.argv[1:])
