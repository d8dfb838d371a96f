"""Runs the cost model of a node whose engines share one link, under virtual time.

As in vLLM, an engine looks a prompt up when it could start computing it, and runs a few loads beside its prefills. A
load that times out keeps the blocks that have arrived. The sizes and speeds are those of the fleet benchmark's GPU.
"""

from __future__ import annotations

import math
import random
from array import array
from collections import deque
from dataclasses import dataclass, field
from statistics import fmean
from typing import NamedTuple

from p2pkv.fetch.cost_model import CostModel
from p2pkv.fetch.estimates import RateSample
from p2pkv.fetch.health import PeerHealth
from p2pkv.fetch.plan import Estimate, Prefill, Source
from p2pkv.fetch.window import BATCH_S
from p2pkv.index.chain import Chain
from p2pkv.ranges import Ranges
from p2pkv.types import Tier

BLOCK_TOKENS = 256
BLOCK_BYTES = BLOCK_TOKENS * (256 << 10)
PREFILL = Prefill(BLOCK_TOKENS * 9.92e-5, BLOCK_TOKENS**2 * 3.6e-9, overhead_s=0.005)
SHORT_BLOCKS = range(8, 40)
LONG_BLOCKS = range(125, 500)
NEW_BLOCKS = 40
HOLDERS = [Source(node, Tier.DRAM) for node in range(2, 6)]
LOADS_PER_ENGINE = 4
LOAD_S_MIN = 3.0
LOAD_S_MAX = 30.0


class Traffic(NamedTuple):
    """What a node is asked to do.

    Attributes:
        link_load: the bytes of the hits on peers, over what the link can carry.
        gpu_load: the prefill of new prompts, over what the GPUs can compute.
        weight: 2 if the engines are always decoding, and otherwise 1.
        burst: the number of hits that arrive together.
    """

    gbit_s: float
    engines: int
    link_load: float
    gpu_load: float
    weight: int = 2
    burst: int = 1
    hits: int = 200


@dataclass(eq=False)
class Request:
    arrives_at: float
    engine: int
    cached_blocks: int
    new_blocks: int
    holder: Source
    chain: Chain | None = None
    wanted_blocks: int | None = None
    loaded_blocks: int = 0
    load_deadline: float = math.inf
    ttft_s: float = math.inf


@dataclass
class _Batch:
    blocks: int
    left_bytes: float
    began_at: float
    was_queued: bool


@dataclass
class _Engine:
    waiting: deque[Request] = field(default_factory=deque)
    loading: list[Request] = field(default_factory=list)
    loaded: deque[Request] = field(default_factory=deque)
    idle_at: float = math.inf  # while it computes a prompt


class Outcome(NamedTuple):
    """The TTFTs of each class of requests in ascending order, and the percentage of cached blocks that were loaded."""

    short_s: list[float]
    long_s: list[float]
    new_s: list[float]
    hit_percent: float


def run(traffic: Traffic, seeds: range, *, shares_link: bool) -> Outcome:
    """Simulate a node once for each seed. Without ``shares_link``, each load is planned as if it were alone."""
    requests = []
    for seed in seeds:
        drawn = _draw(traffic, random.Random(seed))
        _Node(traffic, shares_link).serve(drawn)
        requests += drawn
    return Outcome(
        short_s=sorted(each.ttft_s for each in requests if each.cached_blocks in SHORT_BLOCKS),
        long_s=sorted(each.ttft_s for each in requests if each.cached_blocks in LONG_BLOCKS),
        new_s=sorted(each.ttft_s for each in requests if not each.cached_blocks),
        hit_percent=100 * sum(each.loaded_blocks for each in requests) / sum(each.cached_blocks for each in requests),
    )


def _draw(traffic: Traffic, rng: random.Random) -> list[Request]:
    mean_hit_bytes = BLOCK_BYTES * (fmean(SHORT_BLOCKS) + fmean(LONG_BLOCKS)) / 2
    hits_per_s = traffic.link_load * traffic.gbit_s * 1e9 / 8 / mean_hit_bytes
    requests = []
    now = 0.0
    for number in range(traffic.hits):
        if number % traffic.burst == 0:
            now += rng.expovariate(hits_per_s / traffic.burst)
        blocks = rng.choice(rng.choice([SHORT_BLOCKS, LONG_BLOCKS]))
        requests.append(Request(now, rng.randrange(traffic.engines), blocks, 1, rng.choice(HOLDERS)))
    new_prompts = round(now * traffic.gpu_load * traffic.engines / PREFILL.of(0, NEW_BLOCKS))
    for _ in range(max(1, new_prompts)):
        requests.append(Request(rng.uniform(0, now), rng.randrange(traffic.engines), 0, NEW_BLOCKS, HOLDERS[0]))
    return sorted(requests, key=lambda request: request.arrives_at)


class _Node:
    def __init__(self, traffic: Traffic, shares_link: bool) -> None:
        self._now = 0.0
        self._shares_link = shares_link
        self._bytes_per_s = traffic.gbit_s * 1e9 / 8
        self._prefill = PREFILL._replace(weight=traffic.weight)
        self._engines = [_Engine() for _ in range(traffic.engines)]
        self._batches: dict[Request, _Batch] = {}
        self._lookups = 0
        self._holder = HOLDERS[0]  # of the current lookup
        self._peers = PeerHealth(
            lambda source: Estimate(0.001, self._bytes_per_s, spread=0.1),
            heard_at=lambda node: 0.0,
            clock=lambda: self._now,
        )
        self._model = CostModel(
            self._peers, link_bytes_per_s=self._bytes_per_s, salt=1, probe=self._probe, clock=lambda: self._now
        )

    def serve(self, requests: list[Request]) -> None:
        arrivals = deque(requests)
        while self._advance(arrivals[0].arrives_at if arrivals else math.inf):
            while arrivals and arrivals[0].arrives_at <= self._now:
                request = arrivals.popleft()
                self._engines[request.engine].waiting.append(request)
            for request in [request for request, batch in self._batches.items() if batch.left_bytes < 1]:
                self._end_batch(request)
            for engine in self._engines:
                self._schedule(engine)

    def _advance(self, next_arrival_at: float) -> bool:
        """Move to the next event, and return whether there is one."""
        share_bytes_per_s = self._bytes_per_s / max(1, len(self._batches))
        batch_ends = [self._now + batch.left_bytes / share_bytes_per_s for batch in self._batches.values()]
        event_at = min([next_arrival_at, *batch_ends, *(engine.idle_at for engine in self._engines)])
        if event_at == math.inf:
            return False
        received_bytes = (event_at - self._now) * share_bytes_per_s
        self._now = event_at
        for request, batch in self._batches.items():
            batch.left_bytes -= received_bytes
            self._peers.on_bytes_received(request.holder, round(received_bytes))
        return True

    def _schedule(self, engine: _Engine) -> None:
        if engine.idle_at <= self._now:
            engine.idle_at = math.inf
        while engine.idle_at == math.inf and (engine.loaded or engine.waiting):
            request = (engine.loaded or engine.waiting).popleft()
            if request.wanted_blocks is None and self._look_up(request):
                engine.loading.append(request)
                worthwhile_s = self._prefill.weight * sum(PREFILL.of(0, each.cached_blocks) for each in engine.loading)
                request.load_deadline = self._now + min(LOAD_S_MAX, max(LOAD_S_MIN, worthwhile_s))
                continue
            engine.idle_at = self._now + PREFILL.of(request.loaded_blocks, request.cached_blocks + request.new_blocks)
            request.ttft_s = engine.idle_at - request.arrives_at
        for request in engine.loading[:LOADS_PER_ENGINE]:
            if request not in self._batches:
                self._start_batch(request)

    def _look_up(self, request: Request) -> int:
        self._lookups += 1
        self._holder = request.holder
        blocks = 0
        if request.cached_blocks:
            first_key = self._lookups << 32
            keys = array("Q", range(first_key, first_key + request.cached_blocks))
            chain = request.chain = Chain(1, [b""] * request.cached_blocks, keys.tobytes())
            sources = [(range(request.cached_blocks), [request.holder])]
            # The cost model ignores an engine's own loads.
            engine = request.engine if self._shares_link else 0
            blocks = self._model.blocks_to_load(
                engine, chain, sources, block_bytes=BLOCK_BYTES, prefill=self._prefill, counted=True
            )
        self._model.record_prefill(request.engine, PREFILL.of(blocks, request.cached_blocks + request.new_blocks))
        request.wanted_blocks = blocks
        return blocks

    def _probe(self, chain: Chain) -> None:
        """Measure the holder of the current lookup at once, without taking the link from loads."""
        size = len(chain) * BLOCK_BYTES
        seconds = size * (1 + len(self._batches)) / self._bytes_per_s
        self._peers.on_pull_started(self._holder, size)
        self._peers.on_pull_ended(self._holder, size, RateSample(0.0, seconds, size))

    def _start_batch(self, request: Request) -> None:
        assert request.wanted_blocks
        assert request.chain is not None
        window_blocks = max(1, int(BATCH_S * self._peers.estimate(request.holder).bytes_per_s / BLOCK_BYTES))
        blocks = min(window_blocks, request.wanted_blocks - request.loaded_blocks)
        self._model.record_read(request.chain, Ranges.span(0, blocks).shift(request.loaded_blocks))
        was_queued = any(other.holder == request.holder for other in self._batches)
        self._batches[request] = _Batch(blocks, blocks * BLOCK_BYTES, self._now, was_queued)
        self._peers.on_pull_started(request.holder, blocks * BLOCK_BYTES)

    def _end_batch(self, request: Request) -> None:
        batch = self._batches.pop(request)
        size = batch.blocks * BLOCK_BYTES
        sample = RateSample(0.0, self._now - batch.began_at, size, size, batch.was_queued)
        self._peers.on_pull_ended(request.holder, 0, sample)
        request.loaded_blocks += batch.blocks
        if request.loaded_blocks == request.wanted_blocks or self._now >= request.load_deadline:
            engine = self._engines[request.engine]
            engine.loading.remove(request)
            engine.loaded.append(request)
