"""A test node: a PeerNetwork on a free loopback port, with short timers."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Any

from p2pkv.config import Peer, parse_size
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.index.hashing import unpack_keys
from p2pkv.index.ownership import OwnershipLog
from p2pkv.index.prefix import PrefixIndex
from p2pkv.types import Tier

DEADLINE_S = 30.0


class Node:
    """A PeerNetwork with its ownership log and index, and helpers for waiting and for simulating a crash."""

    def __init__(self, card: Any, *, cell: str = "test", **settings: Any) -> None:
        fast = {"port": 0, "members_max": 63, "heartbeat_ms": 50, "flush_ms": 10, "silence_ms": 1_000}
        self.settings = Peer(**{**fast, **settings})
        self.log = OwnershipLog(card.epoch, hold_ms=0)
        self.index = PrefixIndex(max_nodes=64, budget_bytes=parse_size(self.settings.index_budget))
        self.net = PeerNetwork(
            settings=self.settings,
            cell=cell,
            card=card,
            log=self.log,
            index=self.index,
            on_peer_change=lambda view: self.on_peer_change(view) or self.changed.set(),
            on_data_connection=lambda sock, hello: self.on_data_connection(sock, hello),
            load_bytes=lambda: self.load_bytes,
        )
        self.on_peer_change = lambda _: None
        self.on_data_connection = lambda sock, _: sock.close()
        self.load_bytes = 0
        self.changed = asyncio.Event()

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.net.port}"

    @property
    def node(self) -> int:
        return self.net.card.node

    def put(self, keys: range) -> None:
        self.log.record(keys, Tier.DRAM, time.monotonic())

    def keys_of(self, other: Node) -> set[int]:
        """Return the keys of another node that lookups on this node can see."""
        view = self.net.peer(other.node)
        if view is None or not view.alive:
            return set()
        return {k for _, packed in self.index.snapshot(view.slot) for k in unpack_keys(packed)}

    async def until(self, condition: Callable[[], bool], deadline_s: float = DEADLINE_S) -> None:
        """Wait until a condition holds, checking it after every peer change and every 20 ms."""
        async with asyncio.timeout(deadline_s):
            while not condition():
                self.changed.clear()
                try:
                    async with asyncio.timeout(0.02):
                        await self.changed.wait()
                except TimeoutError:
                    pass

    def vanish(self) -> None:
        """Simulate ``kill -9``: reset every socket without sending LEAVE."""
        net: Any = self.net
        net._stopping = net._control._stopping = True
        net._timer.cancel()
        for tasks in (net._tasks, net._control._handshakes):
            for task in tasks._running:
                task.cancel()
        loop = asyncio.get_running_loop()
        for sock in (net._control._listener, net._datagrams._sock):
            loop.remove_reader(sock)
            sock.close()
        for link in list(net._control.links):
            link.abort()
