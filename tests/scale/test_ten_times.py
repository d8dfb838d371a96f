"""Correctness, deadlines and resource use at ten times the typical number of blocks, engines, nodes and keys.

Typically a node has 100,000 blocks (800 GB in 8 MiB blocks) and 8 engines, a call has 1,600 keys (a long prompt in
16-token blocks), and a first cell has 4 nodes. Use ``p2pkv sim`` for larger cells.
"""

from __future__ import annotations

import os
import random
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from p2pkv.client import Cache
from p2pkv.errors import InvalidArgument
from p2pkv.types import Status
from p2pkv.wire.limits import KEYS_MAX
from tests.cluster.agents import AgentProcess, Cluster, alive_peers, eventually, make_layout, visible
from tests.cluster.blocks import block_of, blocks_of, new_keys
from tests.soak.client import LATE_S

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]

BLOCKS, ENGINES, NODES = 1_000_000, 80, 40
BLOCK_BYTES = 4096
LAYOUT = make_layout(BLOCK_BYTES)
DEADLINE_MS = 30_000
DEFAULT_TIMING = {"peer.flush_ms": None, "peer.hold_ms": None}
LOG_LINES_MAX = 20
"""Limit on an agent's log lines, excluding those about individual engines or peers."""


def private_mib(agent: AgentProcess) -> float:
    """Return an agent's anonymous resident memory in MiB, which excludes the arena."""
    lines = Path(f"/proc/{agent.pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("RssAnon")) / 1024


def descriptors(agent: AgentProcess) -> int:
    return len(os.listdir(f"/proc/{agent.pid}/fd"))


def log_lines(agent: AgentProcess) -> int:
    text = agent.log_path.read_text()
    assert "Traceback" not in text
    return text.count("\n")


def put(cache: Cache, keys: Sequence[bytes]) -> None:
    assert all(cache.put(keys, blocks_of(keys, BLOCK_BYTES), deadline_ms=DEADLINE_MS))


def read_and_verify(cache: Cache, keys: Sequence[bytes], deadline_ms: int = DEADLINE_MS) -> Counter[str]:
    """Read blocks, check their bytes and the deadline, and return a count per status."""
    buffers = [bytearray(BLOCK_BYTES) for _ in keys]
    began = time.monotonic()
    statuses = cache.get_statuses(keys, buffers, deadline_ms)
    assert time.monotonic() - began < deadline_ms / 1000 + LATE_S
    for key, buffer, status in zip(keys, buffers, statuses, strict=True):
        assert status is not Status.OK or buffer == block_of(key, BLOCK_BYTES)
    return Counter(status.name for status in statuses)


def test_million_blocks_are_stored_synced_pulled_and_evicted(cluster: Cluster) -> None:
    (a,) = cluster.start(capacity=str(BLOCKS * BLOCK_BYTES), settings=DEFAULT_TIMING)
    on_a, empty_mib = a.open(LAYOUT), private_mib(a)
    chains, seconds = [new_keys(1_000) for _ in range(BLOCKS * 5 // 4 // 1_000)], []
    for chain in chains:
        began = time.monotonic()
        put(on_a, chain)
        seconds.append(time.monotonic() - began)
    held = a.metric("p2pkv_blocks")
    bytes_a_block = (private_mib(a) - empty_mib) * (1 << 20) / held
    early, full = (sorted(some)[len(some) // 2] for some in (seconds[:100], seconds[-100:]))

    (b,) = cluster.start(seeds=(a.address,), settings=DEFAULT_TIMING)
    on_b, began = b.open(LAYOUT), time.monotonic()
    young = chains[-500::50]
    for chain in young:
        visible(on_b, chain, 60)
    known_s = time.monotonic() - began
    assert [read_and_verify(on_b, chain) for chain in young] == [{"OK": 1_000}] * len(young)
    assert all(read_and_verify(on_b, chain)["OK"] == on_a.match(chain).local for chain in chains[::100])

    a.kill()
    for chain in chains[-20:]:  # while B removes them from its index
        assert read_and_verify(on_b, chain, 200)["OK"] == 0
    eventually(lambda: on_b.match(chains[-1]).anywhere == 0, 60, why="the dead holder's blocks leave the index")
    print(
        f"\n{held:.0f} blocks, {bytes_a_block:.0f} bytes each outside the arena; a put of 1,000 takes {early:.3f} s, "
        f"with eviction {full:.3f} s, at most {max(seconds):.3f} s; a new node syncs them after {known_s:.1f} s"
    )
    assert held > 0.9 * BLOCKS
    assert bytes_a_block < 1_000
    assert max(log_lines(a), log_lines(b)) < LOG_LINES_MAX


def test_eighty_engines_per_agent_share_blocks_without_leaks(cluster: Cluster) -> None:
    agents = cluster.start(2, capacity="1GiB", settings=DEFAULT_TIMING)
    cluster.connected()
    before = [descriptors(agent) for agent in agents]
    clients = [agent.client(f"engine {i}") for i in range(ENGINES) for agent in agents]
    caches = [client.open(LAYOUT, deadline_ms=DEADLINE_MS) for client in clients]
    chains = [[new_keys(32) for _ in range(10)] for _ in caches]

    def work(i: int) -> Counter[str]:
        for chain in chains[i]:
            put(caches[i], chain)
        for chain in chains[i ^ 1]:  # stored by an engine at the other agent
            visible(caches[i], chain, 120)
        return sum((read_and_verify(caches[i], chain) for chain in chains[i ^ 1]), Counter())

    began = time.monotonic()
    with ThreadPoolExecutor(len(caches)) as threads:
        assert sum(threads.map(work, range(len(caches))), Counter()) == {"OK": 320 * len(caches)}
    print(f"\n{time.monotonic() - began:.1f} s; the agents have {[round(private_mib(agent)) for agent in agents]} MiB")
    for client in clients:
        client.close()
    for agent, had in zip(agents, before, strict=True):
        streams = 20  # eight streams in each direction stay open, plus the control links
        eventually(lambda a=agent, most=had + streams: descriptors(a) <= most, why="descriptors are closed")
        eventually(lambda a=agent: a.metric("p2pkv_leases") == 0, why="leases are released")
        assert log_lines(agent) < 3 * ENGINES + LOG_LINES_MAX


def test_forty_nodes_share_blocks_and_survive_losing_a_quarter(cluster: Cluster) -> None:
    agents = cluster.start(NODES, settings=DEFAULT_TIMING)
    cluster.connected(deadline_s=120)
    caches = [agent.open(LAYOUT) for agent in agents]
    first, second = ([new_keys(16) for _ in agents] for _ in range(2))
    for cache, *chains in zip(caches, first, second, strict=True):
        for chain in chains:
            put(cache, chain)
    everything = [key for chain in first for key in chain]
    for cache in caches:
        visible(cache, everything, 60)
        assert read_and_verify(cache, everything) == {"OK": len(everything)}

    dead = set(random.Random(0).sample(range(1, NODES), NODES // 4 - 1)) | {0}  # the seed, too
    left = [key for i, chain in enumerate(second) if i not in dead for key in chain]
    for cache in caches:
        visible(cache, left, 60)
    for i in dead:
        agents[i].kill()
    living = [(agent, cache) for i, (agent, cache) in enumerate(zip(agents, caches, strict=True)) if i not in dead]
    for _, cache in living:
        assert read_and_verify(cache, left) == {"OK": len(left)}
        assert read_and_verify(cache, second[0])["OK"] == 0
    for agent, _ in living:
        eventually(
            lambda a=agent: len(alive_peers(a)) == len(living) - 1,
            60,
            why="only the surviving nodes are listed as alive",
        )
    mib, most, lines = (max(look(agent) for agent, _ in living) for look in (private_mib, descriptors, log_lines))
    print(f"\nan agent has at most {mib:.0f} MiB, {most} descriptors and {lines} lines of log")
    assert most < 10 * NODES
    assert lines < 4 * NODES + LOG_LINES_MAX


def test_calls_accept_up_to_keys_max_keys(cluster: Cluster) -> None:
    on_a, on_b = (agent.open(LAYOUT) for agent in cluster.start(2, capacity="256MiB", settings=DEFAULT_TIMING))
    for count in KEYS_MAX // 10, KEYS_MAX:
        keys, began = new_keys(count), time.monotonic()
        put(on_a, keys)
        put_s = time.monotonic() - began
        visible(on_b, keys)
        began = time.monotonic()
        assert read_and_verify(on_b, keys) == {"OK": count}
        print(f"\n{count} keys: put {put_s:.2f} s, pulled {time.monotonic() - began:.2f} s")
    with pytest.raises(InvalidArgument, match=f"limit={KEYS_MAX}"):
        on_b.match(new_keys(KEYS_MAX + 1))
