"""An agent on a host with RDMA whose NIXL process is slow to start, or fails to."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from p2pkv.agent.daemon import Agent  # noqa: TID251
from p2pkv.agent.metrics.collector import render
from p2pkv.agent.peers import link_speed, transports
from p2pkv.agent.tiers import prefault
from p2pkv.config import Config, Engine, Http, Peer, Store
from p2pkv.monitor.findings import NOTE, WARNING
from p2pkv.store.arena import ArenaPages
from p2pkv.transport.nixl import messages as wire
from p2pkv.transport.nixl import supervisor
from tests.unit.transport.nixl.test_supervisor import Script

READY = wire.Ready(b"metadata", 1 << 40, "0")


@pytest.fixture
def script(monkeypatch: pytest.MonkeyPatch) -> Script:
    script = Script()
    monkeypatch.setattr(supervisor, "spawn", script.spawn)
    monkeypatch.setattr(link_speed, "why_no_rdma", lambda: "")
    monkeypatch.setattr(transports, "PACKAGES", ["json"])
    return script


@asynccontextmanager
async def running(script: Script, directory: Path, prefault: str = "0") -> AsyncIterator[Agent]:
    agent = Agent(
        Config(
            state_dir=":memory:",
            engine=Engine(socket=str(directory / "s")),
            store=Store(capacity="16MiB", prefault=prefault),
            peer=Peer(port=0),
            http=Http(enabled=False),
        )
    )
    await agent.start()
    try:
        yield agent
    finally:
        await agent.stop()
        script.sock.close()


def fallback(agent: Agent) -> list[tuple[str, str]]:
    return [
        (each.level, each.text.rpartition("TCP: ")[2])
        for each in agent.diagnostics.node_findings()
        if each.name == "rdma-unused"
    ]


async def until_on_rdma(agent: Agent) -> None:
    async with asyncio.timeout(30):
        while "rdma" not in agent.network.card.transports:
            await asyncio.sleep(0.005)
    assert not fallback(agent)
    assert b"p2pkv_rdma_unused 0" in render(agent.plane, agent.diagnostics)


async def test_the_agent_serves_while_the_arena_is_registered(
    script: Script, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transports, "NIXL_WAIT_S", 0.01)
    script.greeting = None
    async with running(script, tmp_path) as agent:
        assert fallback(agent) == [(NOTE, "the NIXL process is registering the arena")]
        assert agent.plane.hbm.fabric.nixl, "workers ask only once"
        script.say((READY, 0))
        await until_on_rdma(agent)


async def test_a_failed_start_is_reported_and_retried(
    script: Script, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    script.greeting = wire.Fatal("cannot register memory", "")
    async with running(script, tmp_path) as agent:
        [(level, why)] = fallback(agent)
        assert level == WARNING and "cannot register memory" in why
        assert b"p2pkv_rdma_unused 1" in render(agent.plane, agent.diagnostics)
        assert b"p2pkv_nixl_start_failures_total 0" not in render(agent.plane, agent.diagnostics)
        for _ in range(2):
            script.spawned.clear()
            await script.spawned.wait()
        script.greeting = READY
        await until_on_rdma(agent)
    assert [record.levelname for record in caplog.records if "failed to start" in record.message] == ["WARNING"]


async def test_a_missing_package_is_reported(script: Script, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transports, "PACKAGES", ["nixl_missing"])
    async with running(script, tmp_path) as agent:
        assert fallback(agent) == [(WARNING, "NIXL is not installed")]


@pytest.mark.parametrize("finishes", [True, False])
async def test_registration_waits_for_huge_pages_but_not_forever(
    script: Script, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, finishes: bool
) -> None:
    monkeypatch.setattr(transports, "NIXL_WAIT_S", 0.01)
    monkeypatch.setattr(prefault, "WAIT_S", 600 if finishes else 0)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:  # noqa: ASYNC220
        monkeypatch.setattr(prefault.Prefaulter, "_spawn", lambda self: process)
        async with running(script, tmp_path, "100%") as agent:
            if finishes:
                assert script.spawned.is_set() == (agent.plane.tiers.arena.backing.pages is not ArenaPages.THP)
                process.terminate()
            await until_on_rdma(agent)
