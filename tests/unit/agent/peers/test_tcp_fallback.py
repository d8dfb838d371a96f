"""Pulls from a peer that RDMA cannot reach. Real NIXL processes over TCP stand in for the RDMA network."""

import asyncio
import contextlib
import itertools
import os
import signal
import tempfile

import pytest

from p2pkv import config
from p2pkv.agent.daemon import Agent  # noqa: TID251
from p2pkv.agent.metrics.collector import render
from p2pkv.agent.peers import link_speed, tcp_fallback
from p2pkv.client import AgentClient
from p2pkv.errors import PeerUnavailable
from p2pkv.gossip.addresses import format_address
from p2pkv.transport.nixl import transport
from p2pkv_benchmarks.sim import virtual_time
from tests.cluster.agents import FOREVER_MS, make_layout, state_of, until, visible
from tests.cluster.blocks import new_keys
from tests.unit.transport.nixl.marks import needs_nixl

LAYOUT = make_layout()
SETTINGS = [
    *("state_dir=:memory:", "store.capacity=64MiB", "store.prefault=0", "peer.port=0", "http.enabled=false"),
    *("transport.nixl_tls=tcp", "transport.quarantine_s=600", f"peer.silence_ms={FOREVER_MS}"),
]


class Pair:
    def __init__(self, agents, caches):
        self.holder, self.reader = agents
        self.caches, self.node = caches, self.holder.plane.node

    async def read(self):
        """Read a new block, which must be a hit, and return the transport that delivered it."""
        keys, block, out = new_keys(1), os.urandom(LAYOUT.block_bytes), bytearray(LAYOUT.block_bytes)
        transfers = self.reader.plane.transfers
        await asyncio.to_thread(self.caches[0].put, keys, [block], deadline_ms=60_000)
        await asyncio.to_thread(visible, self.caches[1], keys)
        await until(lambda: transfers.sources.peers.usable(self.node))
        before = transfers.pull_stats.blocks.copy()
        assert await asyncio.to_thread(self.caches[1].get_into, keys, [out], deadline_ms=60_000) == [True]
        assert out == block
        await until(lambda: transfers.pull_stats.blocks - before)
        [(_, name, _)] = transfers.pull_stats.blocks - before
        return name

    def findings(self):
        return [each.text for each in self.reader.diagnostics.node_findings() if each.name == "rdma-unreachable"]


@contextlib.asynccontextmanager
async def start_pair(patch, families):
    patch.setattr(link_speed, "why_no_rdma", lambda: "")
    patch.setattr(tcp_fallback, "RETRY_S", 0.1)
    patch.setattr(tcp_fallback, "RETRY_MAX_S", 0.1)
    agents, caches = [], []
    async with contextlib.AsyncExitStack() as exits:
        for family in families:
            patch.setenv("UCX_TCP_AF_PRIO", family)
            path = f"{exits.enter_context(tempfile.TemporaryDirectory())}/s"
            seeds = [f"peer.seeds={format_address(each.network.card.address)}" for each in agents]
            agents.append(
                Agent(config.load(None, overrides=config.pairs([*SETTINGS, *seeds, f"engine.socket={path}"])))
            )
            await agents[-1].start()
            exits.push_async_callback(agents[-1].stop)
            await until(lambda: agents[-1].transports.nixl.ready)
            client = await asyncio.to_thread(AgentClient, path)
            exits.push_async_callback(asyncio.to_thread, client.close)
            caches.append(await asyncio.to_thread(client.open, LAYOUT))
        pair = Pair(agents, caches)
        await until(lambda: pair.reader.transports.pick(pair.node).name == "nixl")
        yield pair


@needs_nixl
@pytest.mark.nixl
async def test_nodes_on_different_fabrics_share_over_tcp_and_report_it(monkeypatch, caplog):
    monkeypatch.setattr(transport, "CONNECT_S", 600.0)
    async with start_pair(monkeypatch, ["inet", "inet6"]) as pair:
        assert await pair.read() == "tcp"
        await until(pair.findings)
        assert await pair.read() == "tcp"
        assert pair.reader.network.label(pair.node) in pair.findings()[0]
        assert not pair.reader.transports.allows_direct_reads(pair.node)
        metrics = render(pair.reader.plane, pair.reader.diagnostics)
        assert b"p2pkv_rdma_fallbacks_total 1" in metrics and b"p2pkv_rdma_unreachable_peers 1" in metrics
        assert [each.levelname for each in caplog.records if "over RDMA (" in each.message] == ["WARNING"]
        await pair.holder.stop()
        await until(lambda: not pair.findings())


@needs_nixl
@pytest.mark.nixl
async def test_a_fabric_that_hangs_costs_no_hit_and_is_used_again(monkeypatch):
    async with start_pair(monkeypatch, ["inet", "inet"]) as pair:
        pid = pair.holder.transports.nixl.process.pid
        for stage in ("before the first connection", "on a connection that has worked"):
            os.kill(pid, signal.SIGSTOP)
            await until(lambda: state_of(pid) == "T")
            assert await pair.read() == "tcp", stage
            await until(pair.findings)
            os.kill(pid, signal.SIGCONT)
            async with asyncio.timeout(60):
                while await pair.read() != "nixl":
                    await until(lambda: not pair.findings())


def test_retries_back_off_until_the_path_is_stable():
    async def run():
        tried, now, changed = [], asyncio.get_running_loop().time, asyncio.Queue()

        async def connect(node):
            tried.append(now())
            if len(tried) < 8:
                raise PeerUnavailable("no path")

        async def outage():
            began = now()
            for node in (1, 1, 2):
                fallback.on_failure(node, "no path")
            assert [await changed.get(), await changed.get()] == [1, 1] and not fallback.causes
            return tried[-1] - began

        fallback = tcp_fallback.TcpFallback(
            connect=connect, is_alive=lambda node: node == 1, label=str, on_change=changed.put_nowait
        )
        await outage()
        for (earlier, later), pause_s in zip(itertools.pairwise(tried), (2, 4, 8, 16, 30, 30, 30), strict=True):
            assert later - earlier == pytest.approx(pause_s, rel=0.26)
        assert await outage() == pytest.approx(30, rel=0.26)
        await asyncio.sleep(tcp_fallback.STABLE_S + 1)
        assert await outage() == pytest.approx(1, rel=0.26)
        assert fallback.total == 3
        await fallback.stop()

    virtual_time.run(run())
