"""Tests that an agent out of file descriptors keeps serving existing clients, does not leak or spin, and recovers."""

from __future__ import annotations

import errno
import os
import resource
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from p2pkv.client import AgentClient
from p2pkv.errors import AgentUnavailable, Busy, DeadlineExceeded
from tests.cluster.agents import FOREVER_MS, AgentProcess, Cluster, eventually, visible
from tests.cluster.blocks import block_of, blocks_of, new_keys
from tests.cluster.peer_reads import SMALL, Read, owner_and_reader, put
from tests.cluster.transports import NIXL, TCP, long

pytestmark = [pytest.mark.cluster]

DEADLINE_MS = 20_000
BATCH = 2
ATTACH_NEEDS = 4
"""Descriptors needed to attach an engine: its connection, the arena and the two directory files sent with READY."""


def descriptors(pid: int) -> set[int]:
    """Return a process's open file descriptors."""
    return {int(name) for name in os.listdir(f"/proc/{pid}/fd")}


@contextmanager
def out_of_descriptors(agent: AgentProcess, left: int = 0) -> Iterator[None]:
    """Limit the agent and each of its children to ``left`` more file descriptors."""
    before: dict[int, tuple[int, int]] = {}
    try:
        for pid in (agent.pid, *agent.children()):
            used = descriptors(pid)
            unused = [number for number in range(len(used) + left + 1) if number not in used]
            before[pid] = resource.prlimit(pid, resource.RLIMIT_NOFILE)
            resource.prlimit(pid, resource.RLIMIT_NOFILE, (unused[left], before[pid][1]))
        yield
    finally:
        for pid, limits in before.items():
            resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)


@pytest.mark.parametrize("kind", [TCP, *long(NIXL)])
def test_reads_recover_after_descriptor_exhaustion(cluster: Cluster, kind: str) -> None:
    """Exhaust the reader's descriptors, then the owner's. No data connection exists yet, so each read needs one."""
    owner, reader = owner_and_reader(cluster, kind)
    keys, own = put(owner, SMALL, 5 * BATCH), put(reader, SMALL, BATCH)
    cache = reader.open(SMALL)
    visible(cache, keys)
    for victim in (reader, owner):
        with out_of_descriptors(victim):
            for i in range(8):
                Read(cache, keys[i % 4 * BATCH :][:BATCH], FOREVER_MS).end()
            assert Read(cache, own, DEADLINE_MS).end() == BATCH, "local hits need no descriptor"
        assert victim.alive
    eventually(lambda: Read(cache, keys, 5_000).end() == len(keys), 20.0, why="all blocks arrive")
    assert reader.metric("p2pkv_rejected_blocks_total") == 0


def test_pending_connections_do_not_cause_accept_loop(cluster: Cluster) -> None:
    """A listener stays readable while a connection is pending, so retrying accept would spin and flood the log."""
    [agent] = cluster.start(1, http_on=False)
    old = agent.open(SMALL)
    with out_of_descriptors(agent):
        with AgentClient(agent.socket) as late, pytest.raises((AgentUnavailable, DeadlineExceeded)):
            late.open(SMALL, deadline_ms=700)
        assert old.match(new_keys(1)).anywhere == 0
        assert agent.log_path.read_text().count("cannot accept") < 50
    [key] = new_keys(1)
    assert agent.open(SMALL).put([key], [block_of(key, SMALL.block_bytes)]) == [True]


def test_failed_attach_is_rejected_without_leaking_descriptors(cluster: Cluster) -> None:
    """Fail the handshake at each step. Engines retry, so even a small leak per attempt would add up quickly."""
    [agent] = cluster.start(1, http_on=False)
    agent.open(SMALL)
    before = descriptors(agent.pid)
    attached = []
    for left in range(1, ATTACH_NEEDS + 1):
        with out_of_descriptors(agent, left), AgentClient(agent.socket) as client:
            try:
                client.open(SMALL, deadline_ms=20_000)
                attached.append(left)
            except AgentUnavailable:
                pass
        eventually(lambda: descriptors(agent.pid) == before, why="everything is closed again")
    assert all(left > 2 for left in attached), "attaching succeeds only with enough descriptors"
    # Linux also counts all of the user's descriptors in flight against the sender's limit, those of other tests too.
    could_not_send = os.strerror(errno.ETOOMANYREFS) in agent.log_path.read_text()
    assert attached or could_not_send, "the last attempt reaches the handshake's last step"


def test_region_mapping_can_be_retried_after_descriptor_exhaustion(cluster: Cluster) -> None:
    """The error must be Busy, because connectors treat INVALID as permanent and never retry."""
    [agent] = cluster.start(1, http_on=False)
    cache = agent.open(SMALL)
    keys = new_keys(1)
    blocks = blocks_of(keys, SMALL.block_bytes)
    for left in (0, 1):
        with out_of_descriptors(agent, left), pytest.raises(Busy):
            cache.put(keys, blocks)
    assert cache.put(keys, blocks) == [True]


def test_rejected_engine_receives_the_reason(cluster: Cluster) -> None:
    [agent] = cluster.start(1, http_on=False, settings={"engine.connections_max": 2})
    agent.open(SMALL)
    refused = pytest.raises(AgentUnavailable, match=r"out of file descriptors.*ulimit")
    with out_of_descriptors(agent, ATTACH_NEEDS - 2), AgentClient(agent.socket) as late, refused:
        late.open(SMALL)
    agent.open(SMALL)
    with AgentClient(agent.socket) as third, pytest.raises(AgentUnavailable, match=r"2 engines.*connections_max"):
        third.open(SMALL)
