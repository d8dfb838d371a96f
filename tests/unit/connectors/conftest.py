"""A fake agent client for the tier's unit tests, which records requests and lets tests control the responses."""

from __future__ import annotations

import mmap
import os
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import pytest

from p2pkv.client.silence import Silence
from p2pkv.errors import AgentUnavailable, Busy, P2PKVError
from p2pkv.types import Layout, Status
from p2pkv.wire.engine_types import PrefillRate


@dataclass
class Update:
    """One finished job, as ``client.poll()`` returns it."""

    job_id: int
    kind: str
    ok: list[bool]
    sources: list[str | None]
    lost: bool = False
    bytes_local: int = 0
    bytes_peer: int = 0
    statuses: bytes = b""


@dataclass
class Region:
    """The engine's memory as the agent maps it."""

    memory: mmap.mmap
    slots: int
    slot_bytes: int

    def __getitem__(self, slot: int) -> bytes:
        assert 0 <= slot < self.slots
        return self.memory[slot * self.slot_bytes : (slot + 1) * self.slot_bytes]

    def __setitem__(self, slot: int, block: bytes) -> None:
        assert 0 <= slot < self.slots
        self.memory[slot * self.slot_bytes : (slot + 1) * self.slot_bytes] = block


class FakeCache:
    """One namespace. Blocks are in ``agent.blocks[namespace]``; ``agent.at_peers`` lists those that are remote."""

    def __init__(self, agent: FakeAgent, layout: Layout) -> None:
        self.agent = agent
        self.layout = layout
        self.blocks = agent.blocks.setdefault(layout.namespace, {})

    def map_region(self, fd: int, *, slots: int, slot_bytes: int, more: Sequence[tuple[int, int]]) -> Region:
        assert not more, "the tests' region lies in one file"
        assert os.fstat(fd).st_size >= slots * slot_bytes
        region = Region(mmap.mmap(fd, slots * slot_bytes), slots, slot_bytes)
        self.agent.regions.append(region)
        return region

    def submit_match(
        self,
        keys: Sequence[bytes],
        *,
        pace: PrefillRate,
        first: int,
        before: Sequence[bytes],
        counted: bool = True,
        synthetic: bool = False,
    ) -> int:
        self.agent.before.append(list(before))
        self.agent.prefill_rates.append(pace)
        self.agent.questions.append(list(keys))
        sources = [None if key in self.agent.sooner_computed else self._source(key) for key in keys]
        statuses = self._statuses(keys, sources)
        job = self.agent.begin(
            lambda job: Update(job, "match", [s is not None for s in sources], sources, statuses=statuses)
        )
        self.agent.silence.expect(job, self.agent.now())
        return job

    def submit_prefetch(self, keys: Sequence[bytes], *, deadline_ms: int) -> int:
        self.agent.prefetched.append(list(keys))
        return self.agent.begin(lambda job: Update(job, "prefetch", [True] * len(keys), ["peer"] * len(keys)))

    def store(self, keys: Sequence[bytes], region: Region, slots: Sequence[int]) -> int:
        def copy(job: int) -> Update:
            for key, slot in zip(keys, slots, strict=True):
                self.blocks[key] = region[slot]
            return Update(job, "store", [True] * len(keys), [None] * len(keys))

        return self.agent.begin(copy)

    def load(
        self, keys: Sequence[bytes], region: Region, slots: Sequence[int], *, deadline_ms: int, pace: PrefillRate
    ) -> int:
        self.agent.prefill_rates.append(pace)

        def copy(job: int) -> Update:
            missing = self.agent.gone | self.agent.sooner_computed
            sources = [None if key in missing else self._source(key) for key in keys]
            for key, slot, source in zip(keys, slots, sources, strict=True):
                if source is not None:
                    region[slot] = self.blocks[key]
            return Update(
                job,
                "load",
                [s is not None for s in sources],
                sources,
                bytes_local=sources.count("local") * region.slot_bytes,
                bytes_peer=sources.count("peer") * region.slot_bytes,
                statuses=self._statuses(keys, sources),
            )

        return self.agent.begin(copy)

    def _statuses(self, keys: Sequence[bytes], sources: Sequence[str | None]) -> bytes:
        return bytes(
            Status.OK if source else Status.RECOMPUTE if key in self.agent.sooner_computed else Status.MISS
            for key, source in zip(keys, sources, strict=True)
        )

    def _source(self, key: bytes) -> str | None:
        if key not in self.blocks:
            return None
        return "peer" if key in self.agent.at_peers else "local"


@dataclass
class FakeAgent:
    """A fake ``AgentClient``. Jobs run only in :meth:`run`, so a test controls what is in flight."""

    blocks: dict[int, dict[bytes, bytes]] = field(default_factory=dict)
    at_peers: set[bytes] = field(default_factory=set)
    gone: set[bytes] = field(default_factory=set)  # reported as hits, but missing when loaded
    sooner_computed: set[bytes] = field(default_factory=set)
    prefetched: list[list[bytes]] = field(default_factory=list)
    questions: list[list[bytes]] = field(default_factory=list)
    before: list[list[bytes]] = field(default_factory=list)
    prefill_rates: list[PrefillRate] = field(default_factory=list)
    waited_ms: list[float] = field(default_factory=list)
    answers_while_waited: bool = False
    opened: list[Layout] = field(default_factory=list)
    node: int = 0x17
    regions: list[Region] = field(default_factory=list)
    refusal: P2PKVError | None = None  # raised by every submit
    open_refusal: P2PKVError | None = None
    on_open: Callable[[], None] = lambda: None
    closed: bool = False
    silence: Silence = field(default_factory=Silence)
    now: Callable[[], float] = lambda: 0.0
    _next_job: int = 0
    _waiting: deque[tuple[int, Callable[[int], Update]]] = field(default_factory=deque)
    _done: list[Update] = field(default_factory=list)

    connected = True  # so the tier never tries to reconnect it

    def silent_s(self) -> float:
        return self.silence.seconds(self.now())

    def probe(self, waiting_since: float) -> None:
        self.silence.on_waiting(waiting_since, self.now())

    def open(self, layout: Layout) -> FakeCache:
        self.on_open()
        if self.open_refusal is not None:
            raise self.open_refusal
        self.opened.append(layout)
        return FakeCache(self, layout)

    def poll(self, timeout_ms: float = 0) -> list[Update]:
        self.waited_ms.append(timeout_ms)
        if timeout_ms and self.answers_while_waited:
            self.run()
        done, self._done = self._done, []
        return done

    def close(self) -> None:
        self.closed = True

    def begin(self, work: Callable[[int], Update]) -> int:
        if self.refusal is not None:
            raise self.refusal
        self._next_job += 1
        self._waiting.append((self._next_job, work))
        return self._next_job

    def run(self) -> None:
        """Finish every job that was submitted; the results come with the next poll."""
        self.silence = Silence()
        while self._waiting:
            job, work = self._waiting.popleft()
            self._done.append(work(job))

    def die(self) -> None:
        """Simulate an agent crash, which loses every unfinished job."""
        self.silence = Silence()
        while self._waiting:
            job, work = self._waiting.popleft()
            answer = work(job)
            count = len(answer.ok)
            self._done.append(Update(job, answer.kind, [False] * count, [None] * count, lost=True))
        self.refusal = AgentUnavailable("gone")

    def fill_queue(self) -> None:
        """Reject all further submissions as if the queue were full."""
        self.refusal = Busy("full")


@pytest.fixture
def agent() -> FakeAgent:
    return FakeAgent()


@pytest.fixture
def make_layout() -> Callable[..., Layout]:
    def make(**changes: Any) -> Layout:
        fields: dict[str, Any] = {
            "model": "m",
            "revision": "r",
            "kv_dtype": "float32",
            "block_tokens": 16,
            "block_bytes": 4096,
        }
        return Layout(**(fields | changes))

    return make
