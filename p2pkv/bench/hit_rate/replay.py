"""Plays a trace on a cell of real agents as engines do: look up a prompt, read its cached prefix, store the rest."""

from __future__ import annotations

import random
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import msgspec

from p2pkv.bench.harness.agents import fleet, layout_of, wait_until
from p2pkv.bench.harness.trace import Request, session_of
from p2pkv.bench.hit_rate import Routing
from p2pkv.client import Cache
from p2pkv.errors import P2PKVError
from p2pkv.launch.agent import LocalAgent
from p2pkv.launch.queries import query_agent
from p2pkv.wire.curve import CapacityCurve

BLOCK_BYTES: Final = 4096
EXTENT_BLOCKS: Final = 16
LAYOUT: Final = layout_of(BLOCK_BYTES)
SETTINGS: Final = {"store.extent": "64KiB", "peer.flush_ms": "5", "peer.hold_ms": "0"}
DEADLINE_MS: Final = 30_000
CURVE_DELAY_S: Final = 3.0
"""Time in which the last lookups reach the curve."""


class Outcome(NamedTuple):
    """The hits and the misses by cause, as shares of the second half of a replay, and the cell's curve at its end."""

    hit_rate: float
    misses: dict[str, float]
    curve: CapacityCurve
    seconds: float


def replay(
    trace: Sequence[Request], nodes: int, blocks: int, routing: Routing, seconds: float, tick: Callable[[int], None]
) -> Outcome:
    """Start ``nodes`` agents with room for ``blocks`` each, and play a trace in ``seconds``, or as fast as they can."""
    with fleet() as cell:
        agents = [
            cell.start(f"node{number}", capacity_bytes=blocks * BLOCK_BYTES, transport="tcp", settings=SETTINGS)
            for number in range(nodes)
        ]
        caches = [cell.open(agent, LAYOUT)[1] for agent in agents]
        for agent in agents:
            agent.wait_for_peers(nodes - 1)
        buffers = [bytearray(BLOCK_BYTES) for _ in range(max(len(request.chain) for request in trace))]
        pace, half = seconds / (trace[-1].at_s - trace[0].at_s or 1), len(trace) // 2
        rng, hits, before, began = random.Random(1), 0, Counter[str](), time.monotonic()
        for number, request in enumerate(trace):
            if number == half:
                hits, before = 0, _computed_tokens(agents)
            time.sleep(max(0.0, began + (request.at_s - trace[0].at_s) * pace - time.monotonic()))
            hits += _serve(caches[_route(request, routing, nodes, rng)], request, buffers)
            tick(number)
        took_s, asked = time.monotonic() - began, sum(len(request.chain) for request in trace[half:])
        curve, computed = _final_curve(agents[0]), _computed_tokens(agents) - before
    misses = {cause: tokens / LAYOUT.block_tokens / asked for cause, tokens in computed.most_common()}
    return Outcome(hits / asked, misses, curve, took_s)


def _route(request: Request, routing: Routing, nodes: int, rng: random.Random) -> int:
    if routing is Routing.STICKY:
        return random.Random(session_of(request)).randrange(nodes)
    return rng.randrange(max(1, nodes // 2) if routing is Routing.HALF else nodes)


def _serve(cache: Cache, request: Request, buffers: Sequence[bytearray]) -> int:
    """Serve a request, and return the number of its blocks that hit."""
    keys = [block.to_bytes(16, "little") for block in request.chain]
    if depth := cache.match(keys, deadline_ms=DEADLINE_MS).anywhere:
        depth = [*cache.get_into(keys[:depth], buffers[:depth], deadline_ms=DEADLINE_MS), False].index(False)
    if not all(map(bytearray.startswith, buffers, keys[:depth])):
        raise P2PKVError("a block was read with the wrong bytes")
    if rest := keys[depth:]:
        cache.put(rest, [key.ljust(BLOCK_BYTES, b"\0") for key in rest], deadline_ms=DEADLINE_MS)
    return depth


def _computed_tokens(agents: Sequence[LocalAgent]) -> Counter[str]:
    return sum((Counter(query_agent(agent.http, "/v1/misses")["computed"]) for agent in agents), Counter[str]())


def _final_curve(agent: LocalAgent) -> CapacityCurve:
    def read() -> object:
        return query_agent(agent.http, "/v1/status")["curve"]

    time.sleep(CURVE_DELAY_S)
    wait_until("the capacity curve", lambda: read() is not None)
    return msgspec.convert(read(), CapacityCurve)
