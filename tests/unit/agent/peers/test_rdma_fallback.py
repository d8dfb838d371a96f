"""An agent on a host with RDMA whose ports come up late, or whose NIXL process is slow or fails to start."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from p2pkv.agent.daemon import Agent  # noqa: TID251
from p2pkv.agent.metrics.collector import render
from p2pkv.agent.peers import link_speed, link_watch, transports
from p2pkv.agent.tiers import prefault
from p2pkv.config import Config, Engine, Http, Peer, Store
from p2pkv.monitor.findings import NOTE, WARNING
from p2pkv.store.arena import ArenaPages
from p2pkv.transport.nixl import messages as wire
from p2pkv.transport.nixl import supervisor
from tests.cluster.agents import until
from tests.unit.transport.nixl.scripted import Script

READY = wire.Ready(b"metadata", 1 << 40, "0")


@pytest.fixture
def script(monkeypatch: pytest.MonkeyPatch) -> Script:
    script = Script()
    monkeypatch.setattr(supervisor, "spawn", script.spawn)
    monkeypatch.setattr(link_speed, "why_no_rdma", lambda: "")
    monkeypatch.setattr(transports, "PACKAGES", ["json"])
    return script


@asynccontextmanager
async def running(script: Script, directory: Path, prefault: str = "0", **store: Any) -> AsyncIterator[Agent]:
    agent = Agent(
        Config(
            state_dir=":memory:",
            engine=Engine(socket=str(directory / "s")),
            store=Store(capacity="16MiB", prefault=prefault, **store),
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


@pytest.mark.parametrize(
    ("driver", "limit_mib", "warns"), [("efa", 8, True), ("efa", 16, False), ("mlx5_core", 8, False)]
)
async def test_too_many_small_pages_for_efa_are_named_as_the_cause(
    script: Script,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    driver: str,
    limit_mib: int,
    warns: bool,
) -> None:
    monkeypatch.setattr(transports, "drivers", lambda: {driver})
    monkeypatch.setattr(transports, "EFA_SMALL_PAGES_BYTES_MAX", limit_mib << 20)
    script.greeting = wire.Fatal("cannot register memory", "")
    async with running(script, tmp_path, huge_pages="none") as agent:
        findings = str(list(agent.diagnostics.node_findings()))
    assert ("An EFA device" in findings) == warns
    assert ("An EFA device" in caplog.text) == warns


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


async def test_ports_that_come_up_late_are_used(
    script: Script, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    states, started = [link_watch.Links("no port is active", 0, 0)], []
    monkeypatch.setattr(link_watch, "POLL_S", 0.001)
    monkeypatch.setattr(transports, "read_links", lambda *_: states[-1])
    monkeypatch.setattr(supervisor, "spawn", lambda *given: started.append(given[3]) or script.spawn(*given))
    async with running(script, tmp_path) as agent:
        assert fallback(agent) == [(NOTE, "no port is active")]
        for ports in ["a:1"], ["a:1", "b:1"]:
            ucx = {"UCX_NET_DEVICES": ",".join(ports)}
            states.append(link_watch.Links("", 0, 50e9 * len(ports), ucx, frozenset(ports)))
            await until(lambda: started == [each.ucx for each in states[1:]])
            await until_on_rdma(agent)
        assert agent.network.card.link_mbps == 800_000
        assert agent.plane.transfers.cost_model.link_bytes_per_s == 100e9
        assert agent.plane.pool.mover._link.outgoing.throughputs.bytes_per_s(node=1) == 100e9
    assert "died" not in caplog.text


def test_only_new_ports_and_addresses_are_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link_speed, "why_no_rdma", lambda: "")

    def write(path: str, text: str) -> link_watch.Links:
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(text)
        return link_watch.read_links("127.0.0.1", {}, tmp_path)

    port = "sys/class/infiniband/a/ports/1"
    write("sys/class/infiniband_verbs/uverbs0/ibdev", "a")
    for name, text in {"state": "4: ACTIVE", "rate": "400", "link_layer": "Ethernet", "gids/0": "fe80::1"}.items():
        write(f"{port}/{name}", text)
    links = write("dev/infiniband/uverbs0", "")
    assert links.ports == {"a:1"}
    assert links.updated(write(f"{port}/gids/2", "::ffff:a00:1")).ports == {"a:1", "a:1 with IPv4"}
    assert not link_watch.read_links("127.0.0.1", {"UCX_NET_DEVICES": "b:1"}, tmp_path).ports
    assert links.updated(write(f"{port}/state", "1: DOWN")) == links


async def test_a_failure_of_the_link_watch_is_logged(
    script: Script, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(transports, "read_links", lambda *_: link_watch.Links("no port is active", 0, 0))
    monkeypatch.setattr(transports, "watch_links", lambda *_: 1 / 0)
    async with running(script, tmp_path):
        await until(lambda: "the background task p2pkv-agent failed" in caplog.text)
