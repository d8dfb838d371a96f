"""The tier that all nodes share: how it is read and written, and who in the cell knows what is in it.

One node is the keeper, the live one with the smallest id. It looks at the whole storage now and then, tells the cell
what is there as it tells of its own blocks, and deletes what is too old or too much. If two take themselves for the
keeper for a while, both do the same. No node is needed for a block to be read: the next keeper finds it again.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from p2pkv.agent.demotion import Demotion, LatelyGone
from p2pkv.agent.shared_claims import SharedClaims
from p2pkv.agent.tier_reads import TierTransport
from p2pkv.config import Shared as SharedSettings
from p2pkv.config import parse_size
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.index.hashing import index_keys, pack_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.store.arena import Arena
from p2pkv.store.dram import DramStore
from p2pkv.store.shared.blocks import NAMED_MAX, Found, SharedBlock, SharedStore
from p2pkv.store.shared.urls import open_objects
from p2pkv.transport.io import IoWorkers
from p2pkv.types import Tier

log = logging.getLogger(__name__)

FEATURE: Final = "shared"
"""Of nodes that may be the keeper."""
LOOK_S: Final = 60.0
LOOK_S_MIN: Final = 2.0
"""Where the storage fills up quickly."""
LOOKS_UNTIL_FULL: Final = 8
"""Nodes may write half of what is free between two looks: where they do, it is looked at more often."""
FORGET_S: Final = 600.0
"""After so long the keeper tells of what this node wrote."""
TURN_S: Final = 0.01


class Sharing(NamedTuple):
    """The live nodes with shared storage, as far as this one knows."""

    keeper: bool
    """This node looks at the storage for all of them."""
    nodes: int


def sharing(network: PeerNetwork) -> Sharing:
    """Who shares the storage now."""
    peers = [int(peer.node) for peer in network.peers() if peer.alive and FEATURE in peer.card.features]
    return Sharing(network.card.node < min(peers, default=1 << 64), 1 + len(peers))


class SharedTier:
    """A :class:`~p2pkv.agent.blocks.TierBelow`. On the event loop's thread. Made by :meth:`open`.

    Args:
        sharing: who shares the storage now.
        on_news: called while :meth:`take_changes` has something.
    """

    tier = Tier.SHARED

    def __init__(
        self,
        store: SharedStore,
        transport: TierTransport[SharedBlock],
        demotion: Demotion,
        claims: SharedClaims,
        *,
        capacity_bytes: int,
        keep_s: float,
        sharing: Callable[[], Sharing],
        on_news: Callable[[], None],
    ) -> None:
        self.store = store
        self.transport = transport
        self.demotion = demotion
        self.capacity_bytes = capacity_bytes
        self.keeps = False
        """This node is the keeper."""
        self._claims = claims
        self._keep_s = keep_s
        self._sharing = sharing
        self._on_news = on_news
        self._looking: asyncio.Task[None] | None = None
        self._look_at = 0.0
        self._last: tuple[float, int] | None = None  # when the last look ended, and the bytes that were left
        self._pace = 0.0  # bytes a second that come
        self._is_narrow = self._too_many = self._without_note = False

    @classmethod
    def open(
        cls,
        settings: SharedSettings,
        *,
        store: DramStore,
        arena: Arena,
        io: IoWorkers,
        index: PrefixIndex,
        lately_gone: LatelyGone,
        sharing: Callable[[], Sharing],
        on_news: Callable[[], None],
        on_clear: Callable[[tuple[str, int]], None],
    ) -> SharedTier:
        """Make it; the storage is asked nothing yet.

        Raises:
            ConfigError: the URL names no storage.
        """
        claims = SharedClaims()
        capacity_bytes = parse_size(settings.capacity or "0", key="shared.capacity")

        def present(namespace: int, keys: Sequence[bytes]) -> bytes:
            holders = index.holders(index_keys(namespace, keys))
            return bytes(any(each.tier == Tier.SHARED for each in some) for some in holders)

        shared = SharedStore(
            open_objects(settings.url),
            block_bytes=store.block_bytes,
            bounded=capacity_bytes > 0,
            present=present,
            on_written=lambda namespace, keys: claims.wrote(index_keys(namespace, keys)),
            on_deleted=lambda namespace, keys: claims.deleted(index_keys(namespace, keys)),
        )
        transport = TierTransport("shared", shared, io, arena, threads=settings.threads, on_clear=on_clear)
        demotion = Demotion(store, arena, shared, lately_gone, write=settings.write, stop_s=settings.stop_s)
        return cls(
            shared,
            transport,
            demotion,
            claims,
            capacity_bytes=capacity_bytes,
            keep_s=settings.keep_hours * 3600.0,
            sharing=sharing,
            on_news=on_news,
        )

    def has(self, keys: bytes) -> Sequence[int]:
        """For each packed index key whether this node tells that it is there."""
        return self._claims.has(keys)

    def take_changes(self) -> tuple[Sequence[int], Sequence[int], Sequence[int]]:
        """Index keys that are not there any more, and that are new there, since the last call; of many a few."""
        return *self._claims.take_changes(), ()

    def tick(self) -> None:
        """Once a second or so, once the cell is known: look at the storage, if it is this node's turn."""
        now = time.monotonic()
        keeps, nodes = self._sharing()
        if keeps != self.keeps:
            self.keeps = keeps
            self._look_at = now if keeps else now + FORGET_S
            log.info("%s looks after the shared storage", "this node" if keeps else "another node")
        if keeps and self.store.without_note and not self._without_note:  # it was emptied, as Redis is by a restart
            self._look_at = now
        self._without_note = self.store.without_note
        if now < self._look_at or self._looking is not None:
            return
        self._look_at = now + (LOOK_S if keeps else FORGET_S)
        self._looking = asyncio.get_running_loop().create_task(self._look(nodes) if keeps else self._forget())
        self._looking.add_done_callback(self._looked)

    def _looked(self, task: asyncio.Task[None]) -> None:
        self._looking = None
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("the shared storage was not looked at: %r", error)

    async def _look(self, nodes: int) -> None:
        began = time.monotonic()
        self._look_at = began + LOOK_S_MIN  # if it fails
        if self.store.paused:
            return
        self._claims.begin()
        try:
            found = await asyncio.to_thread(self.store.look, self.capacity_bytes, self._keep_s, nodes=nodes)
        except OSError as error:
            self.store.backoff.failed("list", error)
            return
        now = time.monotonic()
        self._look_at = now + self._next_look_s(found, now, took_s=now - began)
        self._say_narrow(found, nodes)
        if (too_many := found.blocks > NAMED_MAX) and not self._too_many:
            log.warning(
                "the shared storage has %d blocks, and the cell hears of the %d that were used last; "
                "lower shared.capacity, or use larger blocks",
                found.blocks,
                NAMED_MAX,
            )
        self._too_many = too_many
        await self._announce(found.keys)

    def _next_look_s(self, found: Found, now: float, took_s: float) -> float:
        """Before it is full, as it grows now; but not all the time."""
        before, self._last = self._last, (now, found.bytes)
        if not self.capacity_bytes:
            return LOOK_S
        least = max(LOOK_S_MIN, took_s)
        if before is None:
            return least
        pace = max(1.0, found.bytes + found.evicted_bytes - before[1]) / max(0.001, now - before[0])
        self._pace = max(pace, self._pace / 4)  # nodes that may not write now have not stopped
        return max(least, min(LOOK_S, (self.capacity_bytes - found.bytes) / self._pace / LOOKS_UNTIL_FULL))

    def _say_narrow(self, found: Found, nodes: int) -> None:
        """A storage with too little room for all nodes takes no blocks."""
        if (narrow := found.each == 0) and not self._is_narrow:
            used, most = found.bytes >> 20, self.capacity_bytes >> 20
            log.warning(
                "the shared storage has no room for new blocks: %d MiB of %d MiB are taken, and %d nodes write to it; "
                "raise shared.capacity, or delete what is not p2pkv's there",
                used,
                most,
                nodes,
            )
        self._is_narrow = narrow

    async def _forget(self) -> None:
        """Tell only of what was written since the last time."""
        await self._announce(pack_keys(self._claims.begin()))

    async def _announce(self, keys: bytes) -> None:
        """Tell of these, and of what was written meanwhile: a few at a time, so that others get their turn."""
        self._claims.adopt(await asyncio.to_thread(self._claims.compare, keys))
        while self._claims.waiting:
            self._on_news()
            await asyncio.sleep(TURN_S)

    async def stop(self) -> None:
        """Write down what is worth it, and end."""
        if self._looking is not None:
            self._looking.cancel()
        await self.demotion.stop()
        await self.transport.stop()
        await asyncio.to_thread(self.store.objects.close)
