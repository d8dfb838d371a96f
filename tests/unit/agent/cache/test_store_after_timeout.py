"""A client stores blocks while the agent's read of them is about to time out."""

import asyncio

from p2pkv.agent.cache import writer
from p2pkv.client import AgentClient
from p2pkv.index.chain import Chain
from p2pkv.transport.base import PullResult
from p2pkv.transport.tcp.transport import TcpTransport
from p2pkv.types import Status
from tests.unit.agent.nodes import BLOCK, BLUE, PATIENCE_S


async def test_recomputed_blocks_get_the_slots_of_the_failed_read(start, monkeypatch):
    holder, node, storing = await start(), await start(), asyncio.Event()
    await node.put(1)
    await node.sees(holder, keys := await holder.put(4))

    async def hang(transport, request):
        await storing.wait()
        return PullResult(bytes([Status.TIMEOUT]) * len(request.hashes), 0)

    def put():
        with AgentClient(str(node.config.socket_path)) as client:
            return client.open(BLUE).put(keys, [bytes(BLOCK)] * len(keys), deadline_ms=PATIENCE_S * 1000)

    monkeypatch.setattr(TcpTransport, "pull", hang)
    monkeypatch.setattr(writer, "FETCH_WAIT_S", PATIENCE_S)
    monkeypatch.setattr(node.plane.placement.heads, "storable", lambda batch: storing.set() or len(keys))
    node.plane.transfers.fetcher.fetch(Chain.of(BLUE.namespace, keys), PATIENCE_S, lambda fetched: None)
    assert all(await asyncio.to_thread(put))
