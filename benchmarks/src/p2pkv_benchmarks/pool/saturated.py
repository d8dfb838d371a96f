"""Measures how much the pool's traffic delays a load that fills a rate-limited link. Requires root.

A *sender* stores more than it can forward to a *receiver*. A node outside the pool either loads from the sender, or
serves a load of the receiver. Each load alternates with one during which the sender stores nothing.
"""

from __future__ import annotations

import contextlib
import os
import random
import statistics
import threading
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from p2pkv.bench.progress import Progress
from p2pkv.bench.report import Row, Target, at_least, ratio, rounded
from p2pkv.errors import IntegrityError
from p2pkv_benchmarks.harness import netns
from p2pkv_benchmarks.harness.agents import Fleet, fleet, layout_of, put_all, wait_remote, wait_until
from p2pkv_benchmarks.pool.cost import POOL_OFF
from p2pkv_benchmarks.pool.workload import SETTINGS

LINK_BYTES_PER_S: Final = 125e6
"""Slow enough that the link, and not the CPU, limits a load on any machine."""
BLOCK_BYTES: Final = 1 << 20
ARENA_BLOCKS: Final = 512
LOAD_BLOCKS: Final = 64
PROMPT_BLOCKS: Final = 8
LEAD_S: Final = 0.5
"""Minimum time in seconds for which the pool has the link to itself before a load."""
QUIET_S: Final = 0.2
DEADLINE_MS: Final = 30_000
FIXED_RATE: Final = {"pool.bandwidth": "125MB"}
"""The control, which does not yield. It shows that the pool's traffic does compete with these loads."""

SENDER: Final = 0
RECEIVER: Final = 1
OUTSIDER: Final = 2
LOADS: Final = {"from_sender": (SENDER, OUTSIDER), "to_receiver": (OUTSIDER, RECEIVER)}
"""The holder and the reader of each kind of load."""


class SaturatedRow(Row, frozen=True, kw_only=True):
    """Result row with the medians for one kind of load. ``idle_share`` is the pool's part of the link before it."""

    bandwidth: str
    load: str
    alone_ms: float | None
    beside_pool_ms: float | None
    over_alone: float | None
    over_alone_max: float | None
    idle_share: float | None


class Cell:
    """Three agents, each behind a link of :data:`LINK_BYTES_PER_S` in both directions. The sender's arena is full."""

    def __init__(self, agents: Fleet, network: netns.Network, settings: Mapping[str, str]) -> None:
        self._network = network
        self._bandwidth = settings.get("pool.bandwidth", "auto")
        self._agents = []
        network.use_cubic()
        for host in SENDER, RECEIVER, OUTSIDER:
            network.rate(host, 8 * LINK_BYTES_PER_S)
            network.rate(host, 8 * LINK_BYTES_PER_S, ingress=True)
            agent = agents.start(
                f"node{host}",
                capacity_bytes=ARENA_BLOCKS * BLOCK_BYTES,
                transport="tcp",
                settings=SETTINGS | (POOL_OFF if host == OUTSIDER else dict(settings)),
                host=network.address(host),
                prefix=network.prefix(host),
            )
            self._agents.append(agent)
        layout = layout_of(BLOCK_BYTES)
        self._caches = [agents.open(agent, layout)[1] for agent in self._agents]
        self._writer = agents.open(self._agents[SENDER], layout)[1]
        self._blocks = [os.urandom(BLOCK_BYTES) for _ in range(LOAD_BLOCKS)]
        self._stored: list[bytes] = []
        for _ in range(ARENA_BLOCKS // PROMPT_BLOCKS + 1):
            self._store_prompt()

    def measure(self, load: str, rounds: int) -> SaturatedRow:
        """Time one kind of load, in turn alone and beside the pool's traffic."""
        holder, reader = LOADS[load]
        alone_s = []
        beside_s = []
        idle_shares = []
        for _ in range(rounds):
            keys = self._store_load(holder, reader)
            wait_until("the pool's moves to end", lambda: not self._pool_share(QUIET_S))
            alone_s.append(self._load(reader, keys))
            self._delete_overflow()
            keys = self._store_load(holder, reader)
            with self._overflowing():
                wait_until("the pool to move prompts", lambda: self._pool_share(QUIET_S) > 0)
                time.sleep(random.uniform(0, QUIET_S))  # loads start at any point of a batch
                idle_shares.append(self._pool_share(LEAD_S))
                beside_s.append(self._load(reader, keys))
        typical_alone_s = statistics.median(alone_s)
        typical_beside_s = statistics.median(beside_s)
        return SaturatedRow(
            bandwidth=self._bandwidth,
            load=load,
            alone_ms=rounded(1e3 * typical_alone_s),
            beside_pool_ms=rounded(1e3 * typical_beside_s),
            over_alone=rounded(typical_beside_s / typical_alone_s),
            over_alone_max=rounded(max(beside_s) / typical_alone_s),
            idle_share=rounded(statistics.median(idle_shares)),
        )

    def _store_load(self, holder: int, reader: int) -> list[bytes]:
        keys = _new_keys(LOAD_BLOCKS)
        self._caches[holder].match(keys)
        put_all(self._caches[holder], keys, self._blocks)
        wait_remote(self._caches[reader], keys)
        return keys

    def _delete_overflow(self) -> None:
        """Delete the prompts that the sender has no room for, so that the receiver always has."""
        self._writer.delete(self._stored[:-ARENA_BLOCKS], deadline_ms=DEADLINE_MS)
        del self._stored[:-ARENA_BLOCKS]

    def _load(self, reader: int, keys: list[bytes]) -> float:
        """Load and verify a remote prompt, delete it, and return the load's duration."""
        buffers = [bytearray(BLOCK_BYTES) for _ in keys]
        began = time.perf_counter()
        found = self._caches[reader].get_into(keys, buffers, DEADLINE_MS)
        took_s = time.perf_counter() - began
        if any(buffer != block for buffer, block in zip(buffers, self._blocks, strict=True)):
            raise IntegrityError("a load did not return the stored blocks", found=sum(found), of=len(keys))
        self._caches[reader].delete(keys, deadline_ms=DEADLINE_MS)
        return took_s

    def _store_prompt(self) -> None:
        keys = _new_keys(PROMPT_BLOCKS)
        self._writer.match(keys)
        put_all(self._writer, keys, self._blocks[:PROMPT_BLOCKS])
        self._stored += keys

    @contextlib.contextmanager
    def _overflowing(self) -> Iterator[None]:
        """Store prompts on the sender at the link's speed."""
        stop = threading.Event()

        def store() -> None:
            due = time.monotonic()
            while not stop.wait(max(0.0, due - time.monotonic())):
                due = time.monotonic() + PROMPT_BLOCKS * BLOCK_BYTES / LINK_BYTES_PER_S
                self._store_prompt()

        with ThreadPoolExecutor(1) as thread:
            storing = thread.submit(store)
            try:
                yield
            finally:
                stop.set()
            storing.result()

    def _pool_share(self, seconds: float) -> float:
        """Wait, and return the fraction of its link that the sender has used meanwhile."""
        blocks_before = self._served_blocks()
        began = time.monotonic()
        time.sleep(seconds)
        sent_bytes = (self._served_blocks() - blocks_before) * BLOCK_BYTES
        return sent_bytes / (time.monotonic() - began) / LINK_BYTES_PER_S

    def _served_blocks(self) -> float:
        with netns.inside(self._network.names[SENDER]):
            return sum(self._agents[SENDER].metrics("p2pkv_served_blocks_total").values())


def _new_keys(count: int) -> list[bytes]:
    return [os.urandom(32) for _ in range(count)]


def measure(rounds: int, progress: Progress) -> tuple[list[Row], list[Target]]:
    """Measure each kind of load with the default limit and with the control. Return nothing without namespaces."""
    reason = netns.unavailable_reason(rates=True)
    if reason:
        progress.say(f"skipping the loads on a saturated link: {reason}")
        return [], []
    progress.say("pool, loads on a saturated link")
    default_rows = _measure_cell({}, rounds)
    control_rows = _measure_cell(FIXED_RATE, max(1, rounds // 3))
    targets = []
    for row in default_rows:
        name = f"pool.saturated.{row.load}"
        what = "the pool's part of the idle link before a load that fills it"
        targets.append(at_least(f"{name}.idle_share", ratio(row.idle_share, 0.01), 40, "%", what))
    return [*default_rows, *control_rows], targets


def _measure_cell(settings: Mapping[str, str], rounds: int) -> list[SaturatedRow]:
    with netns.Network(3) as network, fleet() as agents:
        cell = Cell(agents, network, settings)
        return [cell.measure(load, rounds) for load in LOADS]
