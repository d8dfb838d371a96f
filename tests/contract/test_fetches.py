"""Fetches through a proxy over real connections that are slow, briefly stalled or dead."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Sequence

import pytest

from p2pkv._native import BlockRange
from p2pkv.fetch.destination import Fetched
from p2pkv.fetch.fetcher import Fetcher
from p2pkv.fetch.health import PeerHealth
from p2pkv.fetch.plan import Estimate, Source
from p2pkv.index.chain import Chain
from p2pkv.types import Status, Tier
from tests.cluster.agents import make_layout, until
from tests.cluster.blocks import block_of, new_keys
from tests.cluster.proxy import Proxy
from tests.contract.node import Node

pytestmark = [pytest.mark.timeout(60)]

MIB = make_layout(1 << 20)
COUNT = 8
SILENT_S = 0.3
DEADLINE_S = 30.0


class Scene:
    """An owner behind a proxy, and a fetcher that reads from it. ``silences`` counts the detected stalls.

    If ``answers_probes`` is set, the owner recovers after each of them, as after a successful probe.
    """

    def __init__(self, proxy: Proxy) -> None:
        self.proxy = proxy
        self.owner = Node("tcp", advertise=proxy.address)
        self.reader = Node("tcp")
        self.silences = 0
        self.answers_probes = False
        self.peers = PeerHealth(
            lambda source: Estimate(0.001, 1e9), heard_at=lambda node: time.monotonic(), on_open=self._on_open
        )
        self.fetcher = Fetcher(
            destination=self,
            holders=lambda chain: [(range(len(chain)), [Source(self.owner.id, Tier.DRAM)])],
            transport=lambda node: self.reader.transport,
            peers=self.peers,
            stall_s=SILENT_S,
        )
        self.keys = new_keys(COUNT)

    def _on_open(self, node: int) -> None:
        self.silences += 1
        if self.answers_probes:
            asyncio.get_running_loop().call_soon(self.fetcher.on_peer_recovered, node)

    async def start(self) -> None:
        await self.owner.start()
        self.proxy.target = self.owner.network.port
        await self.reader.start()
        await self.reader.meet(self.owner.id, ("127.0.0.1", self.proxy.port))
        for key in self.keys:
            self.owner.put(MIB, key, block_of(key, MIB.block_bytes))
        self.reader.namespace(MIB)

    # --- the store, as the fetcher sees it

    def block_bytes(self, namespace: int) -> int:
        return MIB.block_bytes

    def reserve_range(self, namespace: int, keys: Sequence[bytes]) -> tuple[BlockRange, bytes]:
        return self.reader.store.reserve_range(namespace, keys, time.monotonic())

    def publish(self) -> None: ...

    def abort_range(self, slots: BlockRange) -> None:
        self.reader.store.abort_range(slots)

    def quarantine_range(self, slots: BlockRange, token: tuple[str, int]) -> None:
        self.reader.store.quarantine_range(slots, token)

    # --- reading

    def fetch(self) -> asyncio.Task[list[Status]]:
        """Start a fetch. The task checks the content of all received blocks and returns the statuses."""
        statuses: dict[int, Status] = {}

        def on_fetched(each: Fetched) -> None:
            statuses.update((i, each.status) for i in each.positions)

        async def run() -> list[Status]:
            await self.fetcher.fetch(Chain.of(MIB.namespace, self.keys), DEADLINE_S, on_fetched)
            for i, key in enumerate(self.keys):
                if statuses[i] is Status.OK:
                    block = self.reader.store.lookup_range(MIB.namespace, [key])[0]
                    assert block is not None and self.reader.bytes_at(block) == block_of(key, MIB.block_bytes)
            return [statuses[i] for i in range(COUNT)]

        return asyncio.create_task(run())


@pytest.fixture
async def scene() -> AsyncIterator[Scene]:
    with Proxy() as proxy:
        made = Scene(proxy)
        try:
            await made.start()
            yield made
        finally:
            proxy.rate = proxy.hold_after = None
            await made.fetcher.stop()
            await made.reader.stop()
            await made.owner.stop()


async def test_slow_link_is_not_treated_as_stalled(scene: Scene) -> None:
    """One block takes longer than the stall timeout."""
    scene.proxy.rate = 2 << 20
    assert await scene.fetch() == [Status.OK] * COUNT
    assert scene.silences == 0


async def test_briefly_stalled_transfer_completes(scene: Scene) -> None:
    scene.proxy.hold_after = 5 << 19
    fetching = scene.fetch()
    await until(lambda: scene.silences, DEADLINE_S / 2)
    assert not fetching.done()
    scene.proxy.resume()
    assert await fetching == [Status.OK] * COUNT
    assert scene.peers.usable(scene.owner.id)


async def test_dead_connection_is_replaced_by_a_new_one(scene: Scene) -> None:
    scene.proxy.hold_after = 7 << 19  # of each connection; two blocks are left then
    scene.answers_probes = True
    assert await scene.fetch() == [Status.OK] * COUNT
    assert scene.proxy.holding.is_set()
    assert scene.silences
