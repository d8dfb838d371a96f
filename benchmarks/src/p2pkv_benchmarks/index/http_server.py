"""Benchmark child process that serves the agent's HTTP API over a synthetic block index. The process is pinned to one
CPU.

The HTTP server and the index are production code, and only the nodes and their blocks are synthetic. The command-line
arguments are the number of nodes and the number of prompts. The process prints one line of JSON (:class:`ServerInfo`),
and then serves until standard input closes.
"""

from __future__ import annotations

import asyncio
import os
import random
import sys
from types import SimpleNamespace
from typing import Any, Final

import msgspec
import uvloop

from p2pkv.agent.http.app import HttpServer, build_app
from p2pkv.config import Http
from p2pkv.index.hashing import parse_hashes, salted
from p2pkv.index.prefix import PrefixIndex
from p2pkv.query import scoring
from p2pkv.query.prompts import PromptKeys
from p2pkv.types import Layout, NodeId, Tier
from p2pkv_benchmarks.harness.child import answer, requests
from p2pkv_benchmarks.index.reference import ReferenceIndex
from p2pkv_benchmarks.index.workloads import CHAIN

LAYOUT: Final = Layout(model="bench", revision="1", kv_dtype="bf16", block_tokens=16, block_bytes=1 << 20)


class ServerInfo(msgspec.Struct, frozen=True):
    """Startup message of the benchmark's HTTP server: its port, the request bodies to send, and the expected responses
    according to the reference index.
    """

    port: int
    bodies: list[str]
    expected: list[dict[str, Any]]


def agent_with(index: Any, owners: int) -> Any:
    """Build a stub agent with ``owners`` peers that provides just what the HTTP server needs."""
    names = {slot: NodeId(0xABCDEF << 32 | slot) for slot in range(owners + 1)}
    return SimpleNamespace(
        index=index,
        node=int(names[0]),
        store=SimpleNamespace(layouts=lambda: [LAYOUT]),
        network=SimpleNamespace(slot_node=names.get, peers=tuple, changes=0),
        config=SimpleNamespace(http=Http(port=0)),
    )


def filled(owners: int, chains: list[list[str]]) -> tuple[PrefixIndex, ReferenceIndex]:
    """Build a prefix index and a reference index with identical contents. Each node holds a random-length prefix of
    every chain of block hashes.
    """
    rng = random.Random(3)
    both = PrefixIndex(), ReferenceIndex()
    for chain in chains:
        for owner in range(1, owners + 1):
            keys = salted(parse_hashes(chain), LAYOUT.namespace)[: 8 * rng.randint(CHAIN // 2, CHAIN)]
            tier = rng.choice((Tier.HBM, Tier.DRAM))
            for index in both:
                index.apply(owner, keys, tier)
    return both


async def serve(owners: int, count: int) -> None:
    """Print the port and the expected responses, then serve until standard input closes."""
    rng = random.Random(1)
    chains = [[rng.randbytes(32).hex() for _ in range(CHAIN)] for _ in range(count)]
    index, reference = filled(owners, chains)
    oracle = agent_with(reference, owners)
    agent = agent_with(index, owners)
    unused: Any = None  # /query_by_hash needs only the data plane
    server = HttpServer(agent.config.http, build_app(agent, unused, unused, unused, unused))
    await server.start()
    bodies = [msgspec.json.encode({"model": LAYOUT.model, "seq_hashes": chain}).decode() for chain in chains]
    prompts = [PromptKeys((LAYOUT,), (salted(parse_hashes(chain), LAYOUT.namespace),)) for chain in chains]
    expected = [scoring.query_prompts(oracle, [prompt]) for prompt in prompts]
    answer(msgspec.json.encode(ServerInfo(server.port, bodies, expected)).decode())
    await asyncio.to_thread(lambda: list(requests()))
    await server.stop()


if __name__ == "__main__":
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    uvloop.run(serve(int(sys.argv[1]), int(sys.argv[2])))
