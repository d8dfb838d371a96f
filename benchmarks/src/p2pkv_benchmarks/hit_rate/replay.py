"""Plays a trace on a cell of real agents as engines do: look up a prompt, read its cached prefix, store the rest."""

from __future__ import annotations

import random
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import msgspec

from p2pkv.bench.trace import Request, session_of
from p2pkv.client import AgentClient, Cache
from p2pkv.errors import P2PKVError
from p2pkv.launch.agent import LocalAgent
from p2pkv.launch.queries import query_agent
from p2pkv.wire.curve import CapacityCurve
from p2pkv.wire.engine import Matched, MatchKeys
from p2pkv_benchmarks.harness.agents import fleet, layout_of, wait_until
from p2pkv_benchmarks.hit_rate import Model, Routing
from p2pkv_benchmarks.sim.hybrid import MODELS, HybridRequest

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
    trace: Sequence[Request],
    nodes: int,
    blocks: int,
    routing: Routing,
    seconds: float,
    tick: Callable[[int], None],
    model: Model = Model.DENSE,
) -> Outcome:
    """Start ``nodes`` agents with room for ``blocks`` each, and play a trace in ``seconds``, or as fast as they can."""
    with fleet() as cell:
        agents = [
            cell.start(f"node{number}", capacity_bytes=blocks * BLOCK_BYTES, transport="tcp", settings=SETTINGS)
            for number in range(nodes)
        ]
        clients = [cell.open(agent, LAYOUT)[0] for agent in agents]
        layouts = MODELS[model](LAYOUT) if model in MODELS else [LAYOUT]
        groups = [[client.open(layout) for layout in layouts] for client in clients]
        for agent in agents:
            agent.wait_for_peers(nodes - 1)
        buffers = [bytearray(BLOCK_BYTES) for _ in range(max(len(request.chain) for request in trace))]
        pace, half = seconds / (trace[-1].at_s - trace[0].at_s or 1), len(trace) // 2
        rng, hits, before, began = random.Random(1), 0, Counter[str](), time.monotonic()
        for number, request in enumerate(trace):
            if number == half:
                hits, before = 0, _computed_tokens(agents)
            time.sleep(max(0.0, began + (request.at_s - trace[0].at_s) * pace - time.monotonic()))
            at, keys = _route(request, routing, nodes, rng), [block.to_bytes(16, "little") for block in request.chain]
            if model is Model.DENSE:
                hits += _serve(groups[at][0], keys, buffers)
            else:
                hits += _serve_hybrid(clients[at], groups[at], HybridRequest(layouts, keys), buffers)
            tick(number)
        took_s, asked = time.monotonic() - began, sum(len(request.chain) for request in trace[half:])
        curve, computed = _final_curve(agents[0]), _computed_tokens(agents) - before
    misses = {cause: tokens / LAYOUT.block_tokens / asked for cause, tokens in computed.most_common()}
    return Outcome(hits / asked, misses, curve, took_s)


def _route(request: Request, routing: Routing, nodes: int, rng: random.Random) -> int:
    if routing is Routing.STICKY:
        return random.Random(session_of(request)).randrange(nodes)
    return rng.randrange(max(1, nodes // 2) if routing is Routing.HALF else nodes)


def _serve(cache: Cache, keys: list[bytes], buffers: Sequence[bytearray]) -> int:
    """Serve a request, and return the number of its blocks that hit."""
    depth = _load(cache, keys[: cache.match(keys, deadline_ms=DEADLINE_MS).anywhere], buffers)
    _save(cache, keys[depth:])
    return depth


def _serve_hybrid(
    client: AgentClient, groups: Sequence[Cache], request: HybridRequest, buffers: Sequence[bytearray]
) -> int:
    """Serve a request, and return the length of its hit in blocks. If any block fails to load, there is no hit."""
    for query in request.queries():
        deadline = time.monotonic() + DEADLINE_MS / 1000
        lookup = MatchKeys(groups[query.group].namespace, query.hashes, False, first=query.runs[0].start)
        request.record(query, client.connection(deadline).request(lookup, Matched, deadline=deadline).present)
    loaded = all(_load(cache, keys, buffers) == len(keys) for cache, keys in zip(groups, request.loads(), strict=True))
    for cache, keys in zip(groups, request.saves(depth := request.found * loaded), strict=True):
        _save(cache, keys)
    return depth


def _load(cache: Cache, keys: list[bytes], buffers: Sequence[bytearray]) -> int:
    """Read blocks, and return the number of leading ones that arrived."""
    depth = [*cache.get_into(keys, buffers[: len(keys)], deadline_ms=DEADLINE_MS), False].index(False) if keys else 0
    if not all(map(bytearray.startswith, buffers, keys[:depth])):
        raise P2PKVError("a block was read with the wrong bytes")
    return depth


def _save(cache: Cache, keys: list[bytes]) -> None:
    if keys:
        cache.put(keys, [key.ljust(BLOCK_BYTES, b"\0") for key in keys], deadline_ms=DEADLINE_MS)


def _computed_tokens(agents: Sequence[LocalAgent]) -> Counter[str]:
    return sum((Counter(query_agent(agent.http, "/v1/misses")["computed"]) for agent in agents), Counter[str]())


def _final_curve(agent: LocalAgent) -> CapacityCurve:
    def read() -> object:
        return query_agent(agent.http, "/v1/status")["curve"]

    time.sleep(CURVE_DELAY_S)
    wait_until("the capacity curve", lambda: read() is not None)
    return msgspec.convert(read(), CapacityCurve)
