"""Lists this node's most recently used KV blocks for peers, and queries several peers concurrently for their lists.

A new node uses the lists to warm up its cache. The lists are paginated, and the pages from all peers are merged. Blocks
listed by more peers rank first, and ties are broken by recency.

A prompt's earlier blocks precede its later ones, so a warm-up that runs out of memory or time leaves usable prefixes.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import compress
from typing import Final

import msgspec

from p2pkv.agent.placement import LatePages
from p2pkv.errors import Busy, InvalidArgument, P2PKVError, RemoteProtocolError
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.index.prompt_walk import PromptWalk
from p2pkv.store.disk import DiskStore
from p2pkv.store.dram import DramStore
from p2pkv.types import mix64
from p2pkv.wire.peer import HOT_MAX, HotKeys, HotKeysRequest

log = logging.getLogger(__name__)

FEATURE: Final = "hot"
"""The feature flag that a node advertises if it supports the HOT (list most recently used blocks) and REPLICATE
requests.
"""
PEERS_MAX: Final = 8
"""Maximum number of peers that a node queries for their most recently used KV blocks. Querying more peers adds little
benefit. The limit also bounds the load after a cluster-wide restart, when all nodes send queries at once.
"""
REQUEST_TIMEOUT_S: Final = 2.0
MARKS_PER_STEP: Final = 256
"""Maximum number of KV blocks whose LRU position is updated per event loop iteration. The updates account for blocks
that engines have read directly from shared memory. One batch holds the block store's lock for about 50 us.
"""
MARKS_INTERVAL_S: Final = 5.0
LISTINGS_MAX: Final = 256
LISTED_BLOCKS_MAX: Final = 1 << 21
LISTING_IDLE_S: Final = 30.0
"""Limits on the listings that wait for a peer's next request. Beyond them, blocks are listed in LRU order."""


def rank(pages: Sequence[Sequence[bytes]]) -> list[bytes]:
    """Merge peers' lists of hot KV blocks into one list without duplicates. Keys that appear in more lists come first,
    and ties are broken by a key's earliest position in any list.
    """
    count: dict[bytes, int] = {}
    place: dict[bytes, int] = {}
    for page in pages:
        for position, key in enumerate(dict.fromkeys(page)):
            count[key] = count.get(key, 0) + 1
            place[key] = min(position, place.get(key, position))
    return sorted(count, key=lambda key: (-count[key], place[key]))


async def next_page(store: DramStore | DiskStore, namespace: int, after: bytes) -> list[bytes]:
    """Return the next page of a namespace's block hashes, most recently used first. An empty list marks the end.

    ``after`` is the pagination cursor: the last block hash of the previous page, or empty for the first page.

    Raises:
        InvalidArgument: the block named by ``after`` has been evicted, so pagination cannot continue.
        Busy: the LRU order changes faster than it can be read.
    """
    begin = place = DramStore.place_of(namespace, after) if after else b""
    blocks = sum(store.count(layout.namespace) for layout in store.layouts())
    for _ in range(2 + 2 * blocks // HOT_MAX):  # each scan covers at least HOT_MAX blocks, so this allows two passes
        scan = store.hot_page(namespace, HOT_MAX, place)
        if scan is None and place == begin:
            raise InvalidArgument(
                "cannot continue listing blocks: the last block of the previous response was evicted",
                hint="Restart from the first page.",
            )
        if scan is not None and (scan.keys or not scan.place):
            return scan.keys
        place = begin if scan is None else scan.place
        await asyncio.sleep(0)
    raise Busy("cannot list the most recently used blocks: their order changes too fast")


@dataclass
class _Listing:
    """A peer's progress through the prompts of one namespace."""

    walk: PromptWalk
    scanned: bytes = b""  # the cursor in the LRU order
    sent: bytes = b""  # the peer's cursor
    unsent: list[bytes] = field(default_factory=list)
    expiry: asyncio.TimerHandle | None = None


class HotKeysServer:
    """Serves peers' requests for this node's most recently used blocks. Runs on the event loop's thread."""

    def __init__(self, store: DramStore, network: PeerNetwork, order: PromptOrder, pages: LatePages) -> None:
        self._pages = pages
        self._store = store
        self._order = order
        self._listings: dict[tuple[int, int], _Listing] = {}  # by the identity of the link, and namespace
        self._counted_at: dict[int, float] = {}
        network.on(HotKeysRequest, self._on_hot)

    async def _on_hot(self, sender: object, hot: msgspec.Struct) -> HotKeys:
        assert isinstance(hot, HotKeysRequest)
        name = (id(sender), hot.namespace)
        listing = self._take_listing(name)
        remembered_blocks = sum(other.walk.taken_blocks for other in self._listings.values())
        has_room = len(self._listings) < LISTINGS_MAX and remembered_blocks < LISTED_BLOCKS_MAX
        if not hot.after:
            listing = _Listing(PromptWalk(self._order, self._store.layouts))
        if listing is None or listing.sent != hot.after or not has_room:
            return HotKeys((await self.page(hot.namespace, hot.after))[: hot.blocks_max])
        await self._fill(listing, hot.namespace)
        hashes = listing.unsent[: hot.blocks_max]
        del listing.unsent[: hot.blocks_max]
        if hashes:
            listing.sent = hashes[-1]
            listing.expiry = asyncio.get_running_loop().call_later(LISTING_IDLE_S, self._take_listing, name)
            self._listings[name] = listing
        return HotKeys(hashes)

    def _take_listing(self, name: tuple[int, int]) -> _Listing | None:
        listing = self._listings.pop(name, None)
        if listing is not None and listing.expiry is not None:
            listing.expiry.cancel()
        return listing

    async def _fill(self, listing: _Listing, namespace: int) -> None:
        """List the next prompts, unless some blocks are unsent. Their beginnings may be colder than their ends."""
        while not listing.unsent:
            page = await self.page(namespace, listing.scanned)
            if not page:
                return
            listing.scanned = page[-1]
            for prompt in listing.walk.prompts(namespace, page):
                hashes = dict(prompt.parts()).get(namespace, [])
                # With late saves, a prompt's beginning is often only in GPU pages.
                held = self._pages.holding(namespace, hashes)
                held.update(compress(hashes, self._store.present(namespace, hashes)))
                listing.unsent += filter(held.__contains__, hashes)
                await asyncio.sleep(0)
            await asyncio.sleep(0)

    async def page(self, namespace: int, after: bytes = b"") -> list[bytes]:
        """Return the next page of a namespace's block hashes, most recently used first. An empty list marks the end.

        ``after`` is the last hash of the previous page, or empty for the first page.

        Raises:
            InvalidArgument: the block ``after`` has been evicted.
            Busy: the LRU order changes faster than it can be read.
        """
        if not after:
            await self._apply_direct_reads(namespace)
        return await next_page(self._store, namespace, after)

    async def _apply_direct_reads(self, namespace: int) -> None:
        """Update the LRU order from the access flags that engines set when they read KV blocks directly from the
        arena."""
        now = time.monotonic()
        if not self._store.block_bytes(namespace) or now - self._counted_at.get(namespace, -1e9) < MARKS_INTERVAL_S:
            return
        self._counted_at[namespace] = now
        step = b""
        while step := self._store.apply_direct_reads(namespace, step, MARKS_PER_STEP, now):
            await asyncio.sleep(0)


class HotKeysClient:
    """Pages through the most recently used blocks of several peers, for one namespace."""

    def __init__(self, network: PeerNetwork, namespace: int, usable: Callable[[int], bool], salt: int) -> None:
        self._network = network
        self._namespace = namespace
        candidates = [
            int(peer.node)
            for peer in network.live_with(FEATURE)
            if usable(int(peer.node)) and any(layout.namespace == namespace for layout in peer.card.layouts)
        ]
        self._cursors = dict.fromkeys(sorted(candidates, key=lambda node: mix64(node ^ salt))[:PEERS_MAX], b"")
        self._restarted: set[int] = set()
        self._sampling = {peer.node for peer in network.peers() if peer.card.samples_memory}
        self.unannounced: dict[bytes, int] = {}
        """The peer that listed each block hash, for the peers that do not announce all their blocks in memory."""
        self.peer_count = len(self._cursors)
        """The number of peers that were selected for querying."""

    @property
    def left(self) -> int:
        """Number of queried peers whose list of most recently used KV blocks has not been exhausted yet."""
        return len(self._cursors)

    async def page(self) -> list[bytes]:
        """Fetch the next page of most recently used KV block hashes from each peer, and return the merged, ranked list.

        All pages have been read when :attr:`left`, the number of peers with more pages, is 0. A peer that does not
        respond is not queried again.

        Pagination continues from the last block of the previous page. If a peer has evicted that block, pagination
        restarts from the peer's first page, at most once per peer.
        """
        pages = await asyncio.gather(*(self._request_page(node) for node in list(self._cursors)))
        return rank(pages)

    async def _request_page(self, node: int) -> list[bytes]:
        request = HotKeysRequest(self._namespace, HOT_MAX, self._cursors[node])
        try:
            response = await self._network.call(node, request, HotKeys, REQUEST_TIMEOUT_S)
        except P2PKVError as error:
            log.info("cannot list the most recently used blocks of node %s: %s", self._network.label(node), error)
            if isinstance(error, RemoteProtocolError) and self._cursors[node] and node not in self._restarted:
                self._restarted.add(node)  # the peer responded, so it may have evicted the cursor block
                self._cursors[node] = b""
                return []
            response = HotKeys([])
        if not response.hashes:
            del self._cursors[node]
            return []
        self._cursors[node] = response.hashes[-1]
        if node in self._sampling:
            self.unannounced.update(dict.fromkeys(response.hashes, node))
        return response.hashes
