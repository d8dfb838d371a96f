"""Simulates a router, its engines and their agents on a request trace, in virtual time.

The router's prediction and policies, and the agents' store, eviction policy and pool, are the production code. Only the
engines are a model. The index has no delay, and neither decoding nor a prefix cache in GPU memory is simulated.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from p2pkv.bench.harness.trace import Request
from p2pkv.bench.route.policies import CHOOSERS, OURS_NO_PULLS
from p2pkv.bench.sim import virtual_time
from p2pkv.bench.sim.pool import Node, TimedCell, block_hashes, leading
from p2pkv.config import Config, parse_size
from p2pkv.fetch.plan import SHARED_NODE, Prefill, ranges_to_fetch
from p2pkv.index.hashing import index_keys, unpack_keys
from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.engines.read_rates import ReadRates, SourceSpeed
from p2pkv.scheduler.plugins import Request as PluginRequest
from p2pkv.scheduler.routing.in_flight import InFlightPrompt, InFlightPrompts
from p2pkv.scheduler.routing.predict import PrefixMatch, predict

FIRST_NODE: Final = SHARED_NODE + 1
LOADS_MAX: Final = 4
"""Number of requests for which an engine fetches at once. It stands for the GPU memory that their blocks occupy."""


class SimulatedEngines(NamedTuple):
    """Parameters of the simulated engines. ``cache_blocks`` and ``link_gb_s`` (10^9 bytes/s) are per engine."""

    replicas: int = 8
    tokens_per_s: float = 10_000.0
    token_bytes: int = 128 << 10
    cache_blocks: int = 2_000
    link_gb_s: float = 12.5
    block_tokens: int = 512


class SimulationResult(NamedTuple):
    """The result of one routing simulation: each request's TTFT in seconds, and the tokens computed and requested."""

    ttfts: list[float]
    computed: int
    requested: int


@dataclass
class _RoutedRequest:
    """A request that the router has sent to an engine, with the router's records of it."""

    chain: list[bytes]
    blocks: int
    sent_at: float
    queue_number: int
    in_flight: InFlightPrompt | None
    cached: int = 0
    ttft_s: float = 0.0

    @property
    def computed(self) -> int:
        """The number of blocks to prefill. A full hit still computes the prompt's end."""
        return max(1, self.blocks - self.cached)


class _Engine:
    """An engine that prefills one prompt at a time at a fixed rate.

    As vLLM does, it looks a prompt up when it has nothing else to prefill, and goes on to the next request while the
    blocks are fetched. Its fetches share its link.
    """

    def __init__(self, node: Node, engines: SimulatedEngines, *, pulls: bool) -> None:
        self.endpoint = Endpoint(f"http://engine-{node.number}", FIRST_NODE + node.number)
        self.endpoint.pace.token_s = 1.0 / engines.tokens_per_s
        self.endpoint.reads = ReadRates(SourceSpeed(engines.link_gb_s * 1e9))
        self._node = node
        self._pulls = pulls
        self._prefill = Prefill(engines.block_tokens / engines.tokens_per_s)
        self._block_bytes = engines.block_tokens * engines.token_bytes
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[_RoutedRequest] = deque()
        self._loading = 0
        self._loaded: deque[_RoutedRequest] = deque()
        self._link_free_at = 0.0
        self._changed = asyncio.Event()
        self._closed = False

    def submit(self, request: _RoutedRequest) -> None:
        """Queue a request."""
        self._waiting.append(request)
        self._changed.set()

    def close(self) -> None:
        """Let :meth:`run` return once the queued requests are served."""
        self._closed = True
        self._changed.set()

    async def run(self) -> None:
        """Serve requests until the engine is closed."""
        while not self._closed or self._waiting or self._loading or self._loaded:
            if self._loaded:
                await self._compute(self._loaded.popleft())
            elif self._waiting and self._loading < LOADS_MAX:
                await self._load(self._waiting.popleft())
            else:
                self._changed.clear()
                await self._changed.wait()

    async def _load(self, request: _RoutedRequest) -> None:
        node = self._node
        found = await node.look_up(request.chain)
        present = node.store.present(node.namespace, request.chain[:found])
        local, fetch_s = leading(present), self.endpoint.reads.peers.seconds(present.count(0) * self._block_bytes)
        fetches = self._pulls and local < found and ranges_to_fetch([(found, fetch_s)], local, self._prefill)
        request.cached = found if fetches else local
        node.read(request.chain[: request.cached])
        if fetches:
            self._loading += 1
            self._link_free_at = max(self._link_free_at, self._loop.time()) + fetch_s
            self._loop.call_at(self._link_free_at, self._on_fetched, request)
        else:
            self._loaded.append(request)

    def _on_fetched(self, request: _RoutedRequest) -> None:
        self._loading -= 1
        self._loaded.append(request)
        self._changed.set()

    async def _compute(self, request: _RoutedRequest) -> None:
        await asyncio.sleep(self._prefill.of(0, request.computed))
        request.ttft_s = self._loop.time() - request.sent_at
        self.endpoint.pace.end(request.queue_number, self._loop.time(), 0)
        await self._node.save(request.chain[request.cached :])
        if request.in_flight is not None:
            request.in_flight.until = self._loop.time()
        request.chain = []  # the hashes of a whole trace would take hundreds of megabytes


class _Fleet:
    """A router with one policy, and its engines and agents. Construct it in a running event loop."""

    def __init__(self, name: str, engines: SimulatedEngines, seed: int) -> None:
        self._parameters = engines
        self._choose = CHOOSERS[name]()
        self._pulls = name != OURS_NO_PULLS
        self._in_flight = InFlightPrompts()
        self._cell = TimedCell(
            engines.replicas,
            engines.cache_blocks,
            pooled=self._pulls,
            seed=seed,
            block_bytes=engines.block_tokens * engines.token_bytes,
            bytes_per_s=max(
                1, parse_size(Config().pool.bandwidth, key="pool.bandwidth", percent_of=int(engines.link_gb_s * 1e9))
            ),
        )
        self._engines = [_Engine(node, engines, pulls=self._pulls) for node in self._cell.nodes]

    async def replay(self, requests: Sequence[Request], speed: float, tick: Callable[[int], None]) -> SimulationResult:
        """Route each request at its arrival time, and wait for all first tokens."""
        routed = []
        async with asyncio.TaskGroup() as running:
            for engine in self._engines:
                running.create_task(engine.run())
            for number, request in enumerate(requests):
                await asyncio.sleep((request.at_s - requests[0].at_s) / speed - self._cell.clock())
                routed.append(self._route(request))
                if not number % 256:
                    tick(number)
            for engine in self._engines:
                engine.close()
        for node in self._cell.nodes:
            await node.pool.stop()
        block_tokens = self._parameters.block_tokens
        return SimulationResult(
            [each.ttft_s for each in routed],
            block_tokens * sum(each.computed for each in routed),
            block_tokens * sum(each.blocks for each in routed),
        )

    def _route(self, request: Request) -> _RoutedRequest:
        chain, now = block_hashes(request), self._cell.clock()
        match = self._match(chain, now)
        query = PluginRequest("m", len(chain) * match.block_tokens, len(chain), now=now)
        chosen = self._choose(request, query, predict([each.endpoint for each in self._engines], query, match))
        endpoint = chosen.endpoint
        in_flight = self._in_flight.add(endpoint, match.keys, match.reach) if len(chain) > match.reach else None
        routed = _RoutedRequest(chain, len(chain), now, endpoint.pace.begin(now, chosen.prefill_s), in_flight)
        self._engines[endpoint.node - FIRST_NODE].submit(routed)
        return routed

    def _match(self, chain: Sequence[bytes], now: float) -> PrefixMatch:
        index, packed = self._cell.index, index_keys(self._cell.nodes[0].namespace, chain)
        keys, reach = unpack_keys(packed), index.reach(packed) if self._pulls else 0
        nodes = {FIRST_NODE + row.node: (row.depth, row.by_tier) for row in index.match(packed)}
        return PrefixMatch(
            reach,
            keys,
            self._parameters.block_tokens,
            self._parameters.token_bytes,
            nodes,
            holder=next(iter(nodes), 0),
            in_flight=self._in_flight.longest(keys, reach, now),
        )


def simulate(
    requests: Sequence[Request],
    speed: float,
    name: str,
    engines: SimulatedEngines,
    *,
    seed: int = 1,
    tick: Callable[[int], None] = lambda done: None,
) -> SimulationResult:
    """Simulate a trace with the policy ``name`` from :data:`CHOOSERS`. Equal arguments give equal results.

    ``tick`` is called now and then with the number of requests routed. The thread must have no running event loop.
    """

    async def replay() -> SimulationResult:
        return await _Fleet(name, engines, seed).replay(requests, speed, tick)

    state = random.getstate()
    random.seed(seed)  # routing plugins break ties with the global generator
    try:
        return virtual_time.run(replay())
    finally:
        random.setstate(state)
