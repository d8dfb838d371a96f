"""What clients and operators do to the real agents of these tests."""

import asyncio

import msgspec

from p2pkv.agent.diagnostics.deletions import deletion_findings
from p2pkv.client import AgentClient
from p2pkv.clock import boot_s
from p2pkv.config import Disk, Shared
from p2pkv.gossip.views import PeerState
from p2pkv.wire.eviction import Selection
from tests.cluster.agents import until
from tests.unit.agent.nodes import BLOCK, BLUE, PATIENCE_S


async def call(node, method, keys):
    def run():
        with AgentClient(str(node.config.socket_path)) as client:
            buffers = [[bytearray(BLOCK) for _ in keys]] * (method != "delete")
            return sum(getattr(client.open(BLUE), method)(keys, *buffers, deadline_ms=PATIENCE_S * 1000))

    return await asyncio.to_thread(run)


async def evict(node, **selection):
    await until(lambda: node.state.ready)
    evictions = node.ops.evictions
    return await evictions.result(evictions.start(Selection(**selection), "alice", dry_run=False), PATIENCE_S)


async def stop(node, seen_by):
    await node.stop()
    # Its TCP connection may close before its LEAVE datagram is read. It is only unreachable until then.
    await until(lambda: seen_by.network.peer(node.node).state is PeerState.LEFT)


async def start_alone(start, monkeypatch, **settings):
    with monkeypatch.context() as patch:
        patch.setattr("p2pkv.gossip.catch_up.REJOIN_S", 0)
        return await start(**settings)


def held(node, keys, layout=BLUE):
    return sum(node.plane.tiers.blocks.present(layout.namespace, keys))


def disk_in(directory):
    return Disk(path=(str(directory),), capacity="8MiB", write="through", stop_s=PATIENCE_S)


def findings(node):
    return [each.name for each in deletion_findings(node.plane.deletions)]


def age_entries(node):
    """Let a minute pass for a node's entries, so that no delay on a busy machine makes their age doubtful."""
    node.plane.deletions.log.clock = lambda: boot_s() + PATIENCE_S


def apart(node):
    """Return the settings of an agent that does not look for its peers."""
    return msgspec.structs.replace(node.config.peer, seeds=())


async def join(node, other):
    """Introduce two agents, and wait until both have applied each other's log."""
    node.network.greet([f"127.0.0.1:{other.network.port}"])
    await node.sees(other)
    await other.sees(node)
    await node.plane.deletions.sync(other.node)
    await until(lambda: not node.plane.deletions._applying and not other.plane.deletions._applying)


def shared_in(directory, write="through"):
    directory.mkdir(exist_ok=True)
    return Shared(url=str(directory), write=write, capacity="", stop_s=PATIENCE_S)


def shared_blocks(directory):
    return len(list(directory.glob("v1/*/??/[!.]*")))
