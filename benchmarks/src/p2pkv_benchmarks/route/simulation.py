"""Simulates a router, its engines and their agents on a request trace, in virtual time.

The router's prediction, policies, queue and prefill decision, and the agents' store, eviction policy and pool, are the
production code. Only the engines are a model. The index has no delay, all responses are streamed, and prefillers hand
their blocks over through the cell.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from p2pkv.agent.pool.link_share import IDLE_SHARE
from p2pkv.bench.sim.pool import block_hashes
from p2pkv.bench.trace import Request, session_of
from p2pkv.config import Config
from p2pkv.fetch.plan import SHARED_NODE
from p2pkv.index.hashing import index_keys, unpack_keys
from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.engines.read_rates import ReadRates
from p2pkv.scheduler.plugins import Candidate
from p2pkv.scheduler.plugins import Request as PluginRequest
from p2pkv.scheduler.policy.profiles import Threshold
from p2pkv.scheduler.routing.disaggregation import Transfer
from p2pkv.scheduler.routing.in_flight import InFlightPrompt, InFlightPrompts
from p2pkv.scheduler.routing.placement import Engines, Placement, place, place_with_capacity
from p2pkv.scheduler.routing.predict import PrefixMatch, uncached_tokens
from p2pkv.scheduler.routing.protection import Protections
from p2pkv.scheduler.routing.queue import HOLD_S, TIMEOUT_S, Attempt, Dropped, RequestQueue, Ticket
from p2pkv_benchmarks.route.engine_model import EngineModel, Job, SimulatedEngines
from p2pkv_benchmarks.route.policies import CHOOSERS, ROUTER, ROUTER_NO_PULLS
from p2pkv_benchmarks.sim import virtual_time
from p2pkv_benchmarks.sim.pools import TimedCell

FIRST_NODE: Final = SHARED_NODE + 1
SCRAPE_INTERVAL_S: Final = 0.5


class RouterOptions(NamedTuple):
    """The simulated router's settings apart from its policy.

    Attributes:
        queue_size: the value of ``router.queue_size``.
        priority: a function that returns a request's priority.
        threshold: a fixed rule for using a prefiller, or None to compare costs.
        holds: whether the default policy holds requests under overload, as it does unless a policy file names it.
    """

    queue_size: int = 0
    priority: Callable[[Request], int] = lambda request: 0
    threshold: Threshold | None = None
    holds: bool = True


DEFAULT_OPTIONS: Final = RouterOptions()


class SimulationResult(NamedTuple):
    """The result of one routing simulation.

    Attributes:
        ttfts: each request's TTFT in seconds, in the trace's order. For a rejected request, the time until then.
        latencies: likewise, the time until each request's last token.
        computed: the number of prompt tokens that were prefilled, of ``requested``.
        handoffs: the number of requests that went to a prefiller.
    """

    ttfts: list[float]
    latencies: list[float]
    computed: int
    requested: int
    rejected: int
    handoffs: int


class _Fleet:
    """A router with one policy, and its engines and agents. Construct it in a running event loop."""

    def __init__(self, name: str, engines: SimulatedEngines, options: RouterOptions, seed: int) -> None:
        self.parameters = engines
        self.options = options
        self.policy = CHOOSERS[name]()
        self.policy.threshold = options.threshold
        self.queue: RequestQueue | None = None
        if options.queue_size:
            self.queue = RequestQueue(options.queue_size, TIMEOUT_S)
        elif options.holds and name in (ROUTER, ROUTER_NO_PULLS):
            self.queue = RequestQueue(Config().router.requests_max, HOLD_S, rejects=False)
        self.in_flight = InFlightPrompts()
        self._pulls = name != ROUTER_NO_PULLS
        self.cell = TimedCell(
            engines.replicas,
            engines.cache_blocks,
            pooled=self._pulls,
            seed=seed,
            block_bytes=engines.block_tokens * engines.token_bytes,
            bytes_per_s=IDLE_SHARE * engines.link_gb_s * 1e9,
        )
        self.protections = Protections(self.cell, lambda: len(self.models))
        self.models: dict[Endpoint, EngineModel] = {}
        for node in self.cell.nodes:
            endpoint = Endpoint(f"http://engine-{node.number}", FIRST_NODE + node.number)
            self.models[endpoint] = EngineModel(node, engines, pulls=self._pulls)
            endpoint.pace.token_s = 1.0 / engines.tokens_per_s
            endpoint.reads = ReadRates(self.models[endpoint].link)
        endpoints = list(self.models)
        transfers = [Transfer.CELL] if engines.prefillers else []
        self.engines = Engines(endpoints[engines.prefillers :], endpoints[: engines.prefillers], transfers)
        self._scraped_at = -math.inf

    async def replay(self, requests: Sequence[Request], speed: float, tick: Callable[[int], None]) -> SimulationResult:
        """Route each request at its arrival time, and wait for all responses."""
        running, served = [asyncio.create_task(model.run()) for model in self.models.values()], []
        async with asyncio.TaskGroup() as serving:
            for number, request in enumerate(requests):
                await asyncio.sleep((request.at_s - requests[0].at_s) / speed - self.cell.clock())
                served.append(serving.create_task(_SimulatedRequest(self, request).serve()))
                if not number % 256:
                    tick(number)
        for task in running:
            task.cancel()
        for node in self.cell.nodes:
            await node.pool.stop()
        outcomes, block_tokens = [task.result() for task in served], self.parameters.block_tokens
        return SimulationResult(
            [each.ttft_s for each in outcomes],
            [each.latency_s for each in outcomes],
            block_tokens * sum(each.computed for each in outcomes),
            block_tokens * sum(len(each.chain) for each in requests),
            rejected=sum(not each.computed for each in outcomes),
            handoffs=sum(each.handed_off for each in outcomes),
        )

    def scrape(self) -> float:
        """Update the router's view of the engines' metrics if that is due, and return the time."""
        now = self.cell.clock()
        if now >= self._scraped_at + SCRAPE_INTERVAL_S:
            self._scraped_at = now
            for endpoint, model in self.models.items():
                endpoint.take(model.load, now)
        return now

    def longest_prefix(self, keys: bytes) -> PrefixMatch:
        """Return how much of a prompt the best engine could reuse, without saying where it is."""
        index, numbers = self.cell.index, unpack_keys(keys)
        reach = index.reach(keys) if self._pulls else index.match(keys).depth
        in_flight = self.in_flight.longest(numbers, reach, self.cell.clock())
        return PrefixMatch(reach, numbers, self.parameters.block_tokens, 0.0, {}, in_flight=in_flight)

    def match(self, keys: bytes) -> PrefixMatch:
        """Look a prompt up in the index."""
        index, numbers = self.cell.index, unpack_keys(keys)
        reach = index.reach(keys) if self._pulls else 0
        nodes = {FIRST_NODE + row.node: (row.depth, row.by_tier) for row in index.match(keys)}
        return PrefixMatch(
            reach,
            numbers,
            self.parameters.block_tokens,
            self.parameters.token_bytes,
            nodes,
            holder=next(iter(nodes), 0),
            in_flight=self.in_flight.longest(numbers, reach, self.cell.clock()),
        )


class _Outcome(NamedTuple):
    ttft_s: float
    latency_s: float
    computed: int = 0
    handed_off: bool = False


class _SimulatedRequest:
    """One request in the simulated router. It implements :class:`p2pkv.scheduler.routing.queue.Waiter`."""

    def __init__(self, fleet: _Fleet, request: Request) -> None:
        self._fleet = fleet
        self._request = request
        self._session = str(session_of(request))
        self._chain = block_hashes(request)
        self._keys = index_keys(fleet.cell.nodes[0].namespace, self._chain)
        self._placement = Placement([])
        self._queue_number = 0
        self._evicted_tokens = 0
        self._in_flight: InFlightPrompt | None = None
        self._protection = fleet.protections.start(lambda: [self._keys])

    def _query(self) -> PluginRequest:
        fleet, blocks = self._fleet, len(self._chain)
        return PluginRequest("m", blocks * fleet.parameters.block_tokens, blocks, self._session, fleet.scrape())

    def try_place(self, deferred_s: float) -> Attempt | Endpoint:
        fleet, query = self._fleet, self._query()
        free = fleet.engines.with_capacity(query.now)
        if not free.decoders:
            return Attempt.NO_CAPACITY
        match = fleet.match(self._keys)
        placement = place_with_capacity(fleet.policy, fleet.engines, free, query, match, deferred_s)
        if isinstance(placement, Endpoint):
            return placement
        self._assign(placement, match)
        return Attempt.PLACED

    def on_lack_of_memory(self) -> None:
        """Do nothing, because the simulated engines have no limit on GPU memory."""

    def prefill_s(self) -> float:
        fleet = self._fleet
        query = self._query()
        match = fleet.longest_prefix(self._keys)
        assert fleet.queue is not None
        self._evicted_tokens = fleet.queue.thrashing.on_wait(Ticket().pool, query, match, self._evicted_tokens)
        return uncached_tokens(query, match) / fleet.parameters.tokens_per_s

    def prefetch(self) -> None:
        """Do nothing, because the simulated nodes have no slow tiers."""

    def _assign(self, placement: Placement, match: PrefixMatch) -> None:
        self._placement, first = placement, placement.order[0]
        if placement.handoff is not None:
            first.endpoint.expected += 1
            first = placement.handoff.prefiller
        if len(self._chain) > match.reach:
            self._in_flight = self._fleet.in_flight.add(first.endpoint, match.keys, match.reach)
        self._begin(first)

    def _begin(self, at: Candidate) -> None:
        now = self._fleet.cell.clock()
        self._queue_number = at.endpoint.pace.begin(now, at.prefill_s, read_s=at.read_s)
        at.endpoint.begin(now)

    def _place_now(self, *, unless_overloaded: bool = False) -> bool:
        fleet, query = self._fleet, self._query()
        match = fleet.match(self._keys)
        placement = place(fleet.policy, fleet.engines, query, match)
        if unless_overloaded and placement.overloaded(query.now):
            return False
        self._assign(placement, match)
        return True

    async def _route(self) -> None:
        queue = self._fleet.queue
        ticket = Ticket(self._fleet.options.priority(self._request))
        if queue is not None:
            match = self._fleet.longest_prefix(self._keys)
            self._evicted_tokens = queue.thrashing.on_arrival(ticket.pool, self._query(), match)
        if queue is not None and queue.optional_for(ticket.pool) and self._place_now(unless_overloaded=True):
            return
        if queue is None or await queue.wait(self, ticket) is not None:
            self._place_now()

    async def serve(self) -> _Outcome:
        """Route the request, and wait for its last token."""
        clock = self._fleet.cell.clock
        arrived_at, computed = clock(), 0
        try:
            await self._route()
        except Dropped:
            self._protection.cancel()
            return _Outcome(clock() - arrived_at, clock() - arrived_at)
        decoder, handoff = self._placement.order[0].endpoint, self._placement.handoff
        if handoff is not None:
            computed += (await self._run_on(handoff.prefiller.endpoint, 1))[1]
            await asyncio.sleep(handoff.prefiller.endpoint.publish_s)
            decoder.expected -= 1
            self._begin(handoff.decoder)
        first_token_at, blocks = await self._run_on(decoder, self._request.output_tokens)
        return _Outcome(first_token_at - arrived_at, clock() - arrived_at, computed + blocks, handoff is not None)

    async def _run_on(self, endpoint: Endpoint, output_tokens: int) -> tuple[float, int]:
        """Run the request on an engine. Return the time of its first token, and the number of blocks computed."""
        fleet, job = self._fleet, Job(self._chain, output_tokens)
        fleet.models[endpoint].submit(job)
        await job.first_token.wait()
        first_token_at = fleet.cell.clock()
        endpoint.pace.end(self._queue_number, first_token_at, 0)
        if endpoint is self._placement.order[0].endpoint:  # not its prefiller
            self._protection.cancel()
        await job.saved.wait()
        if self._in_flight is not None:
            self._in_flight.until = fleet.cell.clock()
        self._wake_queue()
        await job.finished.wait()
        endpoint.end()
        self._wake_queue()
        return first_token_at, job.computed

    def _wake_queue(self) -> None:
        if self._fleet.queue is not None:
            self._fleet.queue.wake()


def simulate(
    requests: Sequence[Request],
    speed: float,
    name: str,
    engines: SimulatedEngines,
    options: RouterOptions = DEFAULT_OPTIONS,
    *,
    seed: int = 1,
    tick: Callable[[int], None] = lambda done: None,
) -> SimulationResult:
    """Simulate a trace with the policy ``name`` from :data:`CHOOSERS`. Equal arguments give equal results.

    ``tick`` is called now and then with the number of requests routed. The thread must have no running event loop.
    """

    async def replay() -> SimulationResult:
        return await _Fleet(name, engines, options, seed).replay(requests, speed, tick)

    state = random.getstate()
    random.seed(seed)  # routing plugins break ties with the global generator
    try:
        return virtual_time.run(replay())
    finally:
        random.setstate(state)
