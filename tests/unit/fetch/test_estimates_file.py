"""The estimates file survives a restart, and a bad file or disk does no harm."""

from __future__ import annotations

import asyncio
import os
import threading
from pathlib import Path

import pytest

from p2pkv.clock import Moment
from p2pkv.fetch.estimates import DEFAULT_SPREAD, RateSample
from p2pkv.fetch.estimates_file import AGE_MAX_S, BYTES_MAX, FILE, SAVE_S, EstimatesFile
from p2pkv.fetch.health import PeerHealth
from p2pkv.fetch.plan import Estimate, Source
from p2pkv.types import Tier
from tests.cluster.agents import until

MIB = 1 << 20
A = Source(1, Tier.DRAM)
STRANGER = Estimate(0.001, 1e9, spread=DEFAULT_SPREAD)


def make_peers() -> PeerHealth:
    return PeerHealth(lambda source: STRANGER, heard_at=lambda node: float("-inf"), clock=lambda: 50.0)


class Agent:
    """A fake agent with an estimates file. ``now`` is its wall clock and ``monotonic`` its monotonic clock."""

    def __init__(self, directory: Path | None, now: float = 1000.0) -> None:
        self.now = now
        self.monotonic = 7.0
        self.peers = make_peers()
        self.kept = EstimatesFile(directory, self.peers, clock=lambda: self.monotonic, moment=lambda: Moment(self.now))

    def learn(self, bytes_per_s: float) -> None:
        for _ in range(20):
            self.peers.on_pull_started(A, 8 * MIB)
            self.peers.on_pull_ended(A, 8 * MIB, RateSample(0.002, 0.002 + 8 * MIB / bytes_per_s, 8 * MIB))


async def test_estimates_are_restored_after_a_restart(tmp_path: Path) -> None:
    before = Agent(tmp_path)
    before.learn(2e8)
    await before.kept.stop(5.0)
    after = Agent(tmp_path, now=1030.0)
    assert after.kept.load() == 1
    assert after.peers.estimate(A).bytes_per_s == pytest.approx(2e8, rel=0.02)
    assert after.peers.age_s(A) == pytest.approx(30.0)


async def test_file_is_written_periodically(tmp_path: Path) -> None:
    agent = Agent(tmp_path)
    agent.learn(2e8)
    agent.monotonic += SAVE_S - 1
    agent.kept.tick()
    assert threads() == []
    agent.monotonic += 1
    agent.kept.tick()
    await until((tmp_path / FILE).exists)
    assert not list(tmp_path.glob("*.new"))


@pytest.mark.parametrize("step_s", [-1e6, 1e6])
async def test_estimates_survive_a_wall_clock_step(tmp_path: Path, step_s: float) -> None:
    agent = Agent(None)
    agent.learn(2e8)
    await EstimatesFile(tmp_path, agent.peers, moment=lambda: Moment(1e9, "boot", 5)).stop(60)
    assert EstimatesFile(tmp_path, make_peers(), moment=lambda: Moment(1e9 + step_s, "boot", 6)).load() == 1


async def test_wall_clock_step_does_not_delay_saving(tmp_path: Path) -> None:
    agent = Agent(tmp_path)
    agent.learn(2e8)
    agent.now -= 3600.0
    agent.monotonic += SAVE_S
    agent.kept.tick()
    await until((tmp_path / FILE).exists)
    assert Agent(tmp_path, now=agent.now).kept.load() == 1


async def test_hung_disk_blocks_nothing_and_uses_one_thread(tmp_path: Path) -> None:
    agent = Agent(tmp_path)
    agent.learn(2e8)
    hanging = tmp_path / f"{FILE}.new"
    os.mkfifo(hanging)  # opening it for writing blocks until there is a reader
    try:
        for _ in range(3):
            agent.monotonic += SAVE_S
            agent.kept.tick()
        assert len(threads()) == 1
        async with asyncio.timeout(30):
            await agent.kept.stop(0.05)
        assert len(threads()) == 1
    finally:
        reader = os.open(hanging, os.O_RDONLY | os.O_NONBLOCK)
        await until(lambda: not threads())
        os.close(reader)


async def test_nothing_is_written_after_stop(tmp_path: Path) -> None:
    agent = Agent(tmp_path)
    agent.learn(2e8)
    await agent.kept.stop(5.0)
    (tmp_path / FILE).unlink()
    agent.monotonic += SAVE_S
    agent.kept.tick()
    assert threads() == [] and not (tmp_path / FILE).exists()


def threads() -> list[threading.Thread]:
    """Return the threads that are currently writing an estimates file."""
    return [thread for thread in threading.enumerate() if thread.name == "p2pkv-estimates"]


async def test_nothing_is_saved_without_a_directory() -> None:
    agent = Agent(None)
    agent.learn(2e8)
    await agent.kept.stop(5.0)
    assert agent.kept.load() == 0


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"{",
        b"[1]",
        b'{"version":2,"written_at":1000,"sources":[]}',
        b'{"version":1}',
        b"\xff" * 100,
        b" " * (BYTES_MAX + 2),
    ],
    ids=["empty", "cut off", "a list", "another version", "incomplete", "binary", "too long"],
)
def test_malformed_file_is_ignored(tmp_path: Path, content: bytes) -> None:
    (tmp_path / FILE).write_bytes(content)
    assert Agent(tmp_path).kept.load() == 0


@pytest.mark.parametrize("later_s", [-1.0, AGE_MAX_S + 1])
async def test_future_or_old_file_is_ignored(tmp_path: Path, later_s: float) -> None:
    before = Agent(tmp_path)
    before.learn(2e8)
    await before.kept.stop(5.0)
    assert Agent(tmp_path, now=1000.0 + later_s).kept.load() == 0


async def test_write_failure_is_only_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    agent = Agent(tmp_path / "not there")
    agent.learn(2e8)
    await agent.kept.stop(5.0)
    assert "cannot save the throughput estimates" in caplog.text
