"""The model of an engine in the routing simulation: continuous batching with chunked prefill, as in vLLM.

A step generates one token for each running request, and computes one chunk of one prompt. As with ``P2PKVConnector``,
each chunk is saved once it is computed. There is no prefix cache in GPU memory.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import itertools
from collections import deque
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from p2pkv.bench.sim.pool import Node, leading
from p2pkv.fetch.plan import Prefill, ranges_to_fetch
from p2pkv.scheduler.engines.load import EngineLoad
from p2pkv.scheduler.engines.read_rates import SourceSpeed

LOADS_MAX: Final = 4
"""Number of requests for which an engine fetches at once. It stands for the GPU memory that their blocks occupy."""
CHUNK_TOKENS: Final = 8_192
BATCH_MAX: Final = 256
STEP_ROUNDING: Final = 1e-6


class SimulatedEngines(NamedTuple):
    """Parameters of the simulated engines. Capacities and rates are per engine, and a GB is 10^9 bytes.

    Attributes:
        prefillers: how many of the ``replicas`` only compute prompts for the others.
        step_s: the time of a decode step, apart from reading the batch's KV at ``hbm_gb_s``.
    """

    replicas: int = 8
    tokens_per_s: float = 10_000.0
    token_bytes: int = 128 << 10
    cache_blocks: int = 2_000
    link_gb_s: float = 12.5
    block_tokens: int = 512
    prefillers: int = 0
    step_s: float = 0.01
    hbm_gb_s: float = 12_000.0


@dataclass
class Job:
    """A request at an engine. ``computed`` is the number of blocks that the engine has prefilled for it."""

    chain: list[bytes]
    output_tokens: int
    computed: int = 0
    cached: int = 0
    first_token: asyncio.Event = field(default_factory=asyncio.Event)
    saved: asyncio.Event = field(default_factory=asyncio.Event)
    finished: asyncio.Event = field(default_factory=asyncio.Event)


class EngineModel:
    """An engine beside the agent ``node``. Construct it in a running event loop.

    As vLLM does, it looks a prompt up when it has nothing else to prefill, and goes on to the next request while the
    blocks are fetched. Its fetches share its link.
    """

    def __init__(self, node: Node, engines: SimulatedEngines, *, pulls: bool) -> None:
        self.link = SourceSpeed(engines.link_gb_s * 1e9)
        self._node = node
        self._parameters = engines
        self._pulls = pulls
        self._prefill = Prefill(engines.block_tokens / engines.tokens_per_s)
        self._block_bytes = engines.block_tokens * engines.token_bytes
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[Job] = deque()
        self._loading = 0
        self._loaded: deque[Job] = deque()
        self._prefilling = False
        self._link_free_at = 0.0
        self._steps = 0.0
        self._decoding: list[tuple[float, int, Job]] = []  # a heap, by last step
        self._numbers = itertools.count()
        self._batch_blocks = 0
        self._changed = asyncio.Event()

    @property
    def load(self) -> EngineLoad:
        """The load that the engine's metrics would show."""
        waiting = len(self._waiting) + self._loading + len(self._loaded)
        return EngineLoad(waiting=waiting, running=len(self._decoding) + self._prefilling)

    def submit(self, job: Job) -> None:
        """Queue a request."""
        self._waiting.append(job)
        self._changed.set()

    async def run(self) -> None:
        """Serve requests until cancelled."""
        while True:
            if self._loaded:
                await self._compute(self._loaded.popleft())
            elif self._waiting and self._loading < min(LOADS_MAX, BATCH_MAX - len(self._decoding)):
                await self._load(self._waiting.popleft())
            else:
                self._changed.clear()
                await (self._decode() if self._decoding else self._changed.wait())

    async def _load(self, job: Job) -> None:
        node = self._node
        found = await node.look_up(job.chain)
        present = node.store.present(node.namespace, job.chain[:found])
        local, fetch_s = leading(present), self.link.seconds(present.count(0) * self._block_bytes)
        fetches = self._pulls and local < found and ranges_to_fetch([(found, fetch_s)], local, self._prefill)
        job.cached = found if fetches else local
        node.read(job.chain[: job.cached])
        if fetches:
            self._loading += 1
            self._link_free_at = max(self._link_free_at, self._loop.time()) + fetch_s
            self._loop.call_at(self._link_free_at, self._on_fetched, job)
        else:
            self._loaded.append(job)

    def _on_fetched(self, job: Job) -> None:
        self._loading -= 1
        self._loaded.append(job)
        self._changed.set()

    async def _compute(self, job: Job) -> None:
        job.computed = max(1, len(job.chain) - job.cached)  # a full hit still computes the prompt's end
        block_tokens, saved = self._parameters.block_tokens, job.cached
        tokens, self._prefilling = job.computed * block_tokens, True
        for done in range(0, tokens, CHUNK_TOKENS):
            if (written := job.cached + done // block_tokens) > saved:
                self._node.put(job.chain[saved:written])
                saved = written
            await asyncio.sleep(self._step_s + min(CHUNK_TOKENS, tokens - done) / self._parameters.tokens_per_s)
            self._advance(1)
        self._prefilling = False
        job.first_token.set()
        await self._node.save(job.chain[saved:])
        job.saved.set()
        self._batch_blocks += len(job.chain)
        heapq.heappush(self._decoding, (self._steps + job.output_tokens - 1, next(self._numbers), job))
        self._advance(0)

    @property
    def _step_s(self) -> float:
        """The time that the running requests add to a step."""
        if not self._decoding:
            return 0.0
        return self._parameters.step_s + self._batch_blocks * self._block_bytes / (self._parameters.hbm_gb_s * 1e9)

    async def _decode(self) -> None:
        """Run decode steps until a request finishes or there is new work."""
        step_s, began = self._step_s, self._loop.time()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout((self._decoding[0][0] - self._steps) * step_s):
                await self._changed.wait()
        self._advance((self._loop.time() - began) / step_s)

    def _advance(self, steps: float) -> None:
        self._steps += steps
        while self._decoding and self._decoding[0][0] <= self._steps + STEP_ROUNDING:
            job = heapq.heappop(self._decoding)[2]
            self._batch_blocks -= len(job.chain)
            job.finished.set()
