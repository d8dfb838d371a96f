"""Engines that schedule as vLLM does, and the cell's cache behind them. They run in virtual time."""

import asyncio
import time
from array import array
from collections import Counter, OrderedDict, deque

from p2pkv.bench.fleet import pace
from p2pkv.index.prefix import PrefixIndex
from p2pkv.scheduler.engines.load import EngineLoad, Prefills
from p2pkv.types import Tier

BLOCK_TOKENS = 256
LOAD_TOKEN_S = pace.TOKEN_BYTES / pace.HOST_COPY_BYTES_PER_S


class CellCache:
    """All of a cell's memory as one LRU cache. It evicts a prompt from its end, and protected blocks last."""

    def __init__(self, capacity_tokens):
        self.index = PrefixIndex()
        self._capacity_blocks = capacity_tokens // BLOCK_TOKENS
        self._nodes = OrderedDict()  # the holder of each block, oldest first
        self._protected_until = {}
        self._pinned = Counter()

    def hit_blocks(self, keys):
        return next((position for position, key in enumerate(keys) if key not in self._nodes), len(keys))

    def store(self, keys, node):
        for key in reversed(keys):
            holder = self._nodes.pop(key, None)
            self._nodes[key] = node
            if holder != node:
                self._announce(key, node, Tier.DRAM)
            if holder not in (None, node):
                self._announce(key, holder, Tier.GONE)
        self._evict()

    def pin(self, keys):
        self._pinned.update(keys)

    def unpin(self, keys):
        self._pinned.subtract(keys)

    async def protect(self, slot, request):
        keys = array("Q", bytes(request.keys))
        self._protected_until.update(dict.fromkeys(keys, time.monotonic() + request.ttl_ms / 1e3))
        return len(keys)

    def _evict(self):
        excess_blocks = len(self._nodes) - self._capacity_blocks
        if excess_blocks <= 0:
            return
        now = time.monotonic()
        unpinned = [key for key in self._nodes if not self._pinned[key]]
        unpinned.sort(key=lambda key: self._protected_until.get(key, 0.0) > now)
        for key in unpinned[:excess_blocks]:
            self._announce(key, self._nodes.pop(key), Tier.GONE)

    def _announce(self, key, node, tier):
        self.index.apply(node - 1, array("Q", [key]).tobytes(), tier)


class Sequence:
    """One sample of one prompt."""

    def __init__(self, keys, prompt_tokens, answer_tokens):
        self.keys = keys
        self.prompt_tokens = prompt_tokens
        self.answer_tokens = answer_tokens
        self.cached_tokens = 0
        self.known_tokens = 0
        self.generated_tokens = 0
        self.started_at = 0.0
        self.loaded_at = 0.0
        self.prefill_s = 0.0
        self.first_token = asyncio.Event()
        self.ended = asyncio.Event()

    @property
    def own_tokens(self):
        """The tokens that it cannot share with other sequences."""
        return self.prompt_tokens % BLOCK_TOKENS + self.generated_tokens


class SimulatedEngine:
    """An engine that starts sequences in order of arrival, each when its whole prompt fits. When the answers outgrow
    its memory, it preempts the newest sequence.
    """

    def __init__(self, cache, node, gpu_tokens, step_tokens, sequences_max):
        self._cache = cache
        self._node = node
        self._gpu_tokens = gpu_tokens
        self._step_tokens = step_tokens
        self._sequences_max = sequences_max
        self._waiting = deque()
        self._running = []
        self._pages = Counter()
        self._prefills = Prefills()
        self._submitted = asyncio.Event()
        self.generated_tokens = 0

    def load(self):
        """Return the engine's metrics. A sequence counts as waiting while its blocks are loaded."""
        loading = sum(sequence.loaded_at > time.monotonic() for sequence in self._running)
        return EngineLoad(
            waiting=len(self._waiting) + loading,
            running=len(self._running) - loading,
            prefills=self._prefills,
            kv_capacity_tokens=self._gpu_tokens,
            kv_used_tokens=self._used_tokens(),
        )

    def submit(self, sequence):
        self._waiting.append(sequence)
        self._submitted.set()

    def abort(self, sequence):
        if sequence in self._running:
            self._free(sequence)
        elif sequence in self._waiting:
            self._waiting.remove(sequence)

    async def run(self):
        while True:
            if not self._waiting and not self._running:
                self._submitted.clear()
                await self._submitted.wait()
            batch = self._schedule()
            await asyncio.sleep(pace.step_s((sequence.known_tokens, tokens) for sequence, tokens in batch.items()))
            for sequence, tokens in batch.items():
                if sequence in self._running:
                    self._advance(sequence, tokens)

    def _used_tokens(self):
        return len(self._pages) * BLOCK_TOKENS + sum(sequence.own_tokens for sequence in self._running)

    def _schedule(self):
        """Return the number of tokens that each sequence computes in the next step."""
        while self._used_tokens() > self._gpu_tokens:
            self._waiting.appendleft(self._running[-1])
            self._free(self._running[-1])
        batch = {}
        budget = self._step_tokens
        position = 0
        while budget and (position < len(self._running) or self._start_next()):
            sequence = self._running[position]
            position += 1
            if sequence.loaded_at <= time.monotonic():
                remaining_tokens = sequence.prompt_tokens + sequence.generated_tokens - sequence.known_tokens
                batch[sequence] = min(budget, remaining_tokens)
                budget -= batch[sequence]
        return batch

    def _start_next(self):
        if not self._waiting or len(self._running) >= self._sequences_max:
            return False
        sequence = self._waiting[0]
        new_pages = sum(key not in self._pages for key in sequence.keys)
        if self._used_tokens() + new_pages * BLOCK_TOKENS + sequence.own_tokens >= self._gpu_tokens:
            return False
        self._running.append(self._waiting.popleft())
        shared_blocks = len(sequence.keys) - new_pages
        hit_blocks = max(shared_blocks, self._cache.hit_blocks(sequence.keys))
        sequence.known_tokens = min(hit_blocks * BLOCK_TOKENS, sequence.prompt_tokens - 1)
        sequence.started_at = time.monotonic()
        sequence.loaded_at = sequence.started_at + (hit_blocks - shared_blocks) * BLOCK_TOKENS * LOAD_TOKEN_S
        if not sequence.generated_tokens:
            sequence.cached_tokens = sequence.known_tokens
        self._pages.update(sequence.keys)
        self._cache.pin(sequence.keys)
        return True

    def _advance(self, sequence, tokens):
        sequence.known_tokens += tokens
        if sequence.known_tokens < sequence.prompt_tokens + sequence.generated_tokens:
            return
        if not sequence.generated_tokens:
            sequence.prefill_s = time.monotonic() - sequence.started_at
            self._cache.store(sequence.keys, self._node)
            sequence.first_token.set()
        sequence.generated_tokens += 1
        self.generated_tokens += 1
        if sequence.generated_tokens >= sequence.answer_tokens:
            self._cache.store(sequence.keys, self._node)
            self._free(sequence)
            requests, seconds, tokens = self._prefills
            computed_tokens = sequence.prompt_tokens - sequence.cached_tokens
            self._prefills = Prefills(requests + 1, seconds + sequence.prefill_s, tokens + computed_tokens)
            sequence.ended.set()

    def _free(self, sequence):
        self._running.remove(sequence)
        self._pages -= Counter(sequence.keys)
        self._cache.unpin(sequence.keys)
