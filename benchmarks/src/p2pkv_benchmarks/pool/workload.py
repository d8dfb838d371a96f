"""A generated chat workload, and the agents and engines on which the pool benchmark plays it."""

from __future__ import annotations

import contextlib
import random
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from p2pkv.client import Cache
from p2pkv.launch.agent import LocalAgent
from p2pkv_benchmarks.harness.agents import Fleet, layout_of

NODES: Final = 4
BLOCK_BYTES: Final = 64 << 10
ARENA_BLOCKS: Final = 512
SYSTEM_BLOCKS: Final = 8
TURN_BLOCKS: Final = 3
TURNS: Final = 12
CONVERSATIONS: Final = 100
"""Number of open conversations. Together they are about as large as the cell's memory."""
DEADLINE_MS: Final = 1_000
LAYOUT: Final = layout_of(BLOCK_BYTES)
SETTINGS: Final = {"peer.flush_ms": "5", "peer.hold_ms": "0"}
"""Turns follow each other much faster than in a real chat, so index updates must travel faster too."""

FORWARDED: Final = 'p2pkv_pool_moved_bytes_total{reason="forwarded"}'
_ZEROS: Final = bytes(BLOCK_BYTES)


def conversations(seed: int) -> Iterator[list[bytes]]:
    """Yield prompts without end. Each is a common system prompt and a random conversation, one turn longer."""
    rng = random.Random(seed)

    def keys(count: int) -> list[bytes]:
        return [rng.randbytes(32) for _ in range(count)]

    system = keys(SYSTEM_BLOCKS)
    histories = [keys(TURN_BLOCKS * rng.randrange(TURNS)) for _ in range(CONVERSATIONS)]
    while True:
        history = rng.choice(histories)
        history += keys(TURN_BLOCKS)
        yield system + history
        if len(history) == TURNS * TURN_BLOCKS:
            history.clear()


def block_of(key: bytes) -> bytes:
    """Return the contents of the block with this key."""
    return key * (BLOCK_BYTES // len(key))


def start_agent(agents: Fleet, name: str, settings: Mapping[str, str]) -> LocalAgent:
    """Start one node of a cell."""
    capacity = ARENA_BLOCKS * BLOCK_BYTES
    return agents.start(name, capacity_bytes=capacity, transport="tcp", settings=SETTINGS | dict(settings))


def total_metrics(agents: Iterable[LocalAgent]) -> Counter[str]:
    """Return the sum of each metric over some agents."""
    total: Counter[str] = Counter()
    for agent in agents:
        total.update({name: int(value) for name, value in agent.metrics().items() if name.startswith("p2pkv_")})
    return total


class Served(NamedTuple):
    """The outcome of one request, in blocks. ``local`` is the prefix that the lookup found on the engine's node."""

    requested: int
    local: int
    hits: int
    load_s: float


class Engine:
    """Serves prompts as an engine does, and verifies every byte that it loads. Not thread-safe.

    Attributes:
        wrong_blocks: the number of blocks that were reported as hits but had other contents.
        calls_s: the duration of every call to the agent.
    """

    def __init__(self, cache: Cache) -> None:
        self.cache = cache
        self.wrong_blocks = 0
        self.calls_s: list[float] = []
        self._buffers = [bytearray(BLOCK_BYTES) for _ in range(SYSTEM_BLOCKS + TURNS * TURN_BLOCKS)]

    def serve(self, prompt: Sequence[bytes]) -> Served:
        """Look up a prompt, load its cached prefix and store the rest. Raise P2PKVError if the agent is unavailable."""
        with self._timed():
            match = self.cache.match(prompt, deadline_ms=DEADLINE_MS)
        hits, load_s = self.load(prompt[: match.anywhere])
        blocks = [block_of(key) for key in prompt[hits:]]
        with self._timed():
            self.cache.put(prompt[hits:], blocks, deadline_ms=DEADLINE_MS)
        return Served(len(prompt), match.local, hits, load_s)

    def load(self, keys: Sequence[bytes]) -> tuple[int, float]:
        """Load blocks. Return the number of leading hits, and the seconds that the call took."""
        buffers = self._buffers[: len(keys)]
        with self._timed():
            found = self.cache.get_into(keys, buffers, DEADLINE_MS)
        for key, buffer, hit in zip(keys, buffers, found, strict=True):
            self.wrong_blocks += hit and buffer != block_of(key)
            buffer[:] = _ZEROS  # otherwise a block that is not written next time could pass as correct
        return [*found, False].index(False), self.calls_s[-1]

    @contextlib.contextmanager
    def _timed(self) -> Iterator[None]:
        began = time.perf_counter()
        try:
            yield
        finally:
            self.calls_s.append(time.perf_counter() - began)
