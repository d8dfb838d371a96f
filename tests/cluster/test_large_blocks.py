"""Tests for blocks above 128 MiB, such as Mamba hybrid chunks, in peer transfers and in the lower tiers."""

from __future__ import annotations

from pathlib import Path

import pytest

from p2pkv.errors import InvalidArgument, P2PKVError
from p2pkv.types import BLOCK_BYTES_MAX
from tests.cluster.agents import FOREVER_MS, AgentProcess, Cluster, eventually, make_layout

pytestmark = pytest.mark.cluster

LAYOUT = make_layout(204 << 20)
KEY = b"a chunk of 16 blocks"
# A read reports no progress within a block, and one of this size takes seconds on a busy machine.
PATIENT = dict.fromkeys(["transport.stall_ms", "peer.silence_ms", "store.lease_ttl_ms"], FOREVER_MS)


@pytest.fixture(scope="module")
def block() -> bytes:
    return (bytes(range(251)) * (LAYOUT.block_bytes // 251 + 1))[: LAYOUT.block_bytes]


def read(agent: AgentProcess) -> bytearray:
    cache, buffer = agent.open(LAYOUT), bytearray(LAYOUT.block_bytes)
    eventually(lambda: cache.match([KEY]).anywhere == 1, why="the block is known")
    assert cache.get_into([KEY], [buffer], deadline_ms=60_000) == [True]
    return buffer


@pytest.mark.parametrize("transport", ["tcp", pytest.param("nixl", marks=[pytest.mark.nixl, pytest.mark.long])])
def test_block_above_the_budget_for_pulls_in_flight_is_pulled(cluster: Cluster, block: bytes, transport: str) -> None:
    if transport == "nixl":
        pytest.importorskip("nixl_cu12")
    settings = {**PATIENT, "transport.in_flight": "64MiB"}
    holder, reader = cluster.start(2, capacity="512MiB", transport=transport, settings=settings)
    assert holder.open(LAYOUT).put([KEY], [block], deadline_ms=60_000) == [True]
    assert (read(reader) == block) is True


@pytest.mark.parametrize("tier", ["disk", pytest.param("shared", marks=pytest.mark.long)])
def test_large_block_is_read_from_lower_tier_after_restart(
    cluster: Cluster, block: bytes, tier: str, tmp_path: Path
) -> None:
    place = {"disk.path": tmp_path, "disk.capacity": "512MiB"} if tier == "disk" else {"shared.url": tmp_path}
    (agent,) = cluster.start(capacity="512MiB", settings={**PATIENT, **place, f"{tier}.write": "through"})
    assert agent.open(LAYOUT).put([KEY], [block], deadline_ms=60_000) == [True]
    eventually(lambda: agent.metric(f"p2pkv_{tier}_written_blocks_total") == 1, 60)
    assert agent.terminate() == 0
    agent.launch()
    assert (read(agent.ready()) == block) is True
    assert agent.metric(f"p2pkv_{tier}_read_blocks_total") == 1


def test_block_above_the_limit_or_half_of_the_arena_is_rejected(cluster: Cluster) -> None:
    (agent,) = cluster.start(capacity="256MiB")
    with pytest.raises(P2PKVError, match="larger arena"):
        agent.open(LAYOUT)  # no reader could ever get a lease on it
    with pytest.raises(InvalidArgument, match="block_bytes"):
        agent.open(make_layout(BLOCK_BYTES_MAX + 1))
