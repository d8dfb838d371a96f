"""Real keeper and agent processes that are killed, suspended, duplicated or run as another user."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from p2pkv.cli import main
from p2pkv.config import Store
from p2pkv.keeper import client, protocol, startup
from p2pkv.keeper.client import KeptMemory
from p2pkv.keeper.protocol import KeeperUnavailable
from p2pkv.launch.agent import agent_arguments
from p2pkv_benchmarks.harness.keeper import LocalKeeper
from tests.cluster.agents import AgentProcess, Cluster, eventually, state_of
from tests.cluster.keepers import WAIT_S, KeeperProcess
from tests.cluster.other_users import AGENT, ENGINE, SHARED, as_user

pytestmark = pytest.mark.cluster

KEYS, BLOCK = [b"k" * 16], b"kv" * 32_768


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster() as made:
        yield made
        for title, log in made.logs():
            assert "Traceback" not in log, f"{title}\n{log}"


def launch(cluster: Cluster, keeper: KeeperProcess, capacity: str = "8MiB") -> AgentProcess:
    return cluster.launch(keeper=keeper, capacity=capacity, http_on=False)


def wait_for_log(process: AgentProcess | KeeperProcess, text: str, count: int = 1) -> None:
    eventually(lambda: process.log().count(text) >= count, WAIT_S, why=text)


def store_block(agent: AgentProcess) -> None:
    assert all(agent.ready().open().put(KEYS, [BLOCK], deadline_ms=60_000))


def has_block(agent: AgentProcess) -> bool:
    out = [bytearray(len(BLOCK))]
    return all(agent.ready().open().get_into(KEYS, out, deadline_ms=60_000)) and out == [BLOCK]


def suspend(keeper: KeeperProcess) -> None:
    keeper.process.send_signal(signal.SIGSTOP)
    eventually(lambda: state_of(keeper.pid) == "T", WAIT_S)


def test_blocks_survive_overlapping_keepers_and_agents(cluster: Cluster) -> None:
    old = cluster.launch_keeper("k")
    store_block(first := launch(cluster, old))
    new = cluster.launch_keeper("k")
    wait_for_log(new, "waiting for the other keeper")
    first.stop_tree()
    old.kill()
    second = launch(cluster, new)
    wait_for_log(second, "waiting for the agent that owns")
    assert eventually(new.status, WAIT_S).arena_bytes == 0
    first.continue_tree()
    wait_for_log(new, "keeping the running agent's arena")
    first.kill()
    assert has_block(second)
    assert new.terminate() == 0 and not os.path.exists(new.socket)


def test_cold_start_waits_for_a_hold(cluster: Cluster) -> None:
    keeper = cluster.launch_keeper()
    store_block(agent := launch(cluster, keeper))
    with agent.open().hold(KEYS, deadline_ms=60_000) as held:
        agent.kill()
        for number in signal.SIGKILL, signal.SIGTERM:
            waiting = launch(cluster, keeper, "10MiB")
            wait_for_log(waiting, "waiting for engines to unmap the old arena")
            waiting.signal(number)
            assert waiting.wait() == (0 if number == signal.SIGTERM else -number)
        assert (keeper.status().arena_bytes, keeper.status().discarded_bytes) == (0, 8 << 20)
        assert held.blocks[0] == BLOCK
    assert not has_block(launch(cluster, keeper, "10MiB"))
    assert (keeper.status().arena_bytes, keeper.status().discarded_bytes) == (10 << 20, 0)


async def test_keeper_killed_before_it_hands_out_the_arena(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    keeper, wait_for_pages = cluster.launch_keeper(), startup.Startup._wait_for_pages

    async def kill_first(self: startup.Startup) -> None:
        monkeypatch.undo()
        keeper.kill()
        keeper.launch()
        await wait_for_pages(self)

    monkeypatch.setattr(startup.Startup, "_wait_for_pages", kill_first)
    with closing(await KeptMemory.open(Store(keeper=keeper.socket, capacity="64MiB"))) as memory:
        assert os.fstat(memory.arena.fd).st_blocks * 512 == 64 << 20
    assert keeper.log().count("prefaulting a new arena") == 2


async def test_suspended_keeper_is_noticed_and_loses_no_file(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    keeper = cluster.launch_keeper()
    store = Store(keeper=keeper.socket, capacity="1MiB")
    monkeypatch.setattr(client, "QUERY_S", 0.05)
    monkeypatch.setattr(KeptMemory, "_offer_again", lambda _: None)  # as if the agent were killed
    with closing(await KeptMemory.open(store)) as memory:
        suspend(keeper)
        await asyncio.to_thread(eventually, lambda: not memory.kept, WAIT_S)
        keeper.process.send_signal(signal.SIGCONT)
        await asyncio.to_thread(eventually, lambda: memory.kept, WAIT_S)
        memory.file("a")
        keeper.status()  # the keeper has replied to the agent, which never reads that reply
        suspend(keeper)
        memory.file("b")
        memory.file("c")
    with monkeypatch.context() as patch, pytest.raises(KeeperUnavailable, match="does not reply"):
        patch.setattr(startup, "WAIT_S", 0)
        await KeptMemory.open(store)
    keeper.process.send_signal(signal.SIGCONT)
    with closing(await KeptMemory.open(store)) as memory:
        assert memory.names == ["a", "b", "c"]


def test_agent_without_its_keeper_exits_for_a_restart(cluster: Cluster) -> None:
    impatient = "import p2pkv.keeper.startup as s, p2pkv.cli as c; s.WAIT_S = 0; c.main()"
    settings = {"store.keeper": cluster.directory / "absent.sock"}
    agent = cluster.launch(program=["-c", impatient, "agent"], settings=settings, http_on=False)
    assert agent.wait(WAIT_S) == 1 and "error: cannot reach the keeper" in agent.log()


def test_keeper_notifies_systemd_and_shows_its_status(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def status(*options: str) -> tuple[object, str]:
        with pytest.raises(SystemExit) as exited:
            main(["keeper", "--socket", keeper.socket, "--status", *options])
        return exited.value.code, "".join(capsys.readouterr())

    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(cluster.directory / "notify"))
        manager.settimeout(WAIT_S)
        monkeypatch.setenv("NOTIFY_SOCKET", manager.getsockname())
        keeper = cluster.launch_keeper()
        assert manager.recv(64) == b"READY=1"
    assert "has no arena" in status()[1]
    code, text = status("--json")
    assert code == 0 and json.loads(text)["arena_bytes"] == 0
    keeper.kill()
    code, text = status("--json")
    assert code == 1 and json.loads(text)["error"]["type"] == "KeeperUnavailable"


@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("setpriv"), reason="needs root, to run as other users")
def test_unprivileged_keeper_serves_only_its_own_user(cluster: Cluster) -> None:
    os.chown(cluster.directory, AGENT, SHARED)
    with LocalKeeper("k", cluster.directory, as_user(AGENT, SHARED)) as keeper:
        settings = {"store.keeper": keeper.socket, "http.enabled": "false"}
        arguments = agent_arguments(capacity="8MiB", transport="tcp", settings=settings)
        cluster.agents.append(agent := AgentProcess(cluster.directory, "a", arguments, prefix=as_user(AGENT, SHARED)))
        store_block(agent)
        agent.kill()

        with pytest.raises(PermissionError, match=f"runs as user {AGENT}"):
            protocol.connect(keeper.socket)
        assert protocol.query(keeper.socket, WAIT_S).manifest
        with protocol.connect(keeper.socket, any_user=True) as sock:
            sock.settimeout(WAIT_S)
            protocol.send(sock, protocol.Discard())
            assert b"serves only user" in sock.recv(1024)
        Path(keeper.socket).chmod(0o666)
        stranger = f"from socket import *; s = socket(AF_UNIX, SOCK_SEQPACKET); s.connect({keeper.socket!r}); s.recv(1)"
        subprocess.run([*as_user(ENGINE, SHARED), sys.executable, "-c", stranger], timeout=WAIT_S, check=True)

        agent.launch()
        assert has_block(agent)
