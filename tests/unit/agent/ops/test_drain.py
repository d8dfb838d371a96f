"""Tests of which blocks a draining node offers to which peers, without blocking the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from p2pkv._native import PageTable
from p2pkv.agent.ops import drain_offers, drain_order
from p2pkv.agent.ops.drain import Drain
from p2pkv.agent.ops.drain_copies import OtherCopies
from p2pkv.agent.ops.types import DrainRequest
from p2pkv.agent.placement.late_pages import LatePages
from p2pkv.agent.prefetch.hot_keys import HotKeysServer
from p2pkv.agent.state import NodeState
from p2pkv.agent.tiers.lower_tiers import LowerTiers
from p2pkv.errors import Busy
from p2pkv.fetch.plan import IN_PAGES, Source
from p2pkv.index.chain import Chain
from p2pkv.index.hashing import index_keys, unpack_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.monitor.cluster_stats import FEATURE as VITALS
from p2pkv.store.base import Reservation
from p2pkv.types import Layout, Status, Tier
from p2pkv.wire.engine import Warm
from p2pkv.wire.hand_over import FEATURE, HandedOver, HandOver
from p2pkv.wire.peer import HOT_MAX
from tests.unit.engine_shapes import SHAPES, blocks_of, hashes_of, hit_tokens, record
from tests.unit.store.single_blocks import SingleBlockStore

PAGE = 4096
LAYOUT = Layout(model="m", revision="r", kv_dtype="bf16", block_tokens=16, block_bytes=PAGE)
OTHER = LAYOUT.replace(model="another")


def keys_of(name: str, count: int) -> list[bytes]:
    return [f"{name}-{i:08}".encode() for i in range(count)]


class Leaving:
    """A draining agent, and peers with given capacities in blocks. The index shows their blocks immediately.
    The agent's own engines have every block in their pages, which must not prevent the hand-over."""

    def __init__(self, **room: int) -> None:
        self.state = NodeState()
        self.room = {int(name[1:]): blocks for name, blocks in room.items()}
        self.has: dict[int, list[bytes]] = {node: [] for node in self.room}
        self.shown: set[bytes] = set()
        """The holders according to the index."""
        self.offered: list[bytes] = []
        self.warmed: list[Warm] = []
        self.store = SingleBlockStore(10_000 * PAGE)
        self.in_use: set[Layout] = set()
        card = SimpleNamespace(features=[FEATURE, VITALS], layouts=[])
        self.network: Any = SimpleNamespace(
            on=lambda kind, handler: None,
            card_of=lambda node: card,
            label=str,
            supports=lambda node, feature: feature in card.features,
            call=self._call,
            live_with=lambda _: [SimpleNamespace(node=node, epoch=1, alive=True, card=card) for node in self.room],
            peers=list,
        )
        self.service: Any = SimpleNamespace(
            node=1,
            store=self.store,
            holders=SimpleNamespace(of=self._sources, index=PrefixIndex()),
            blocks=SimpleNamespace(
                publish=lambda: None,
                store=self.store,
                layouts=SimpleNamespace(in_use=self.in_use),
                lower=LowerTiers(),
                present=self.store.present,
            ),
        )
        self.warmup: Any = SimpleNamespace(warm=self.warmed.append)
        self.prompts = PromptOrder()
        self.taken: set[tuple[int, bytes]] = set()
        self.hot = HotKeysServer(self.store, self.network, self.prompts, LatePages(PageTable()))
        no_leases: Any = SimpleNamespace(hand_over=lambda: asyncio.sleep(0), leases_left=lambda: 0)
        self.drain = Drain(
            state=self.state,
            service=self.service,
            network=self.network,
            hot=self.hot,
            prompts=self.prompts,
            warmup=self.warmup,
            withdraw=lambda: asyncio.sleep(0),
            retention=no_leases,
            save_pages=lambda timeout_s: asyncio.sleep(0),
        )

    def put(self, keys: Sequence[bytes], layout: Layout = LAYOUT) -> None:
        """Keys are ordered most recently used first."""
        namespace = self.store.register(layout)
        for key in reversed(keys):
            place = self.store.reserve(namespace, key, 0.0)
            assert isinstance(place, Reservation)
            self.store.commit(place, bytes(16), 0.0)

    def _sources(self, keys: bytes) -> list[list[Source]]:
        shown = {key for each in (LAYOUT, OTHER) for key in unpack_keys(index_keys(each.namespace, [*self.shown]))}
        return [[IN_PAGES, *[Source(2, Tier.DRAM)] * (key in shown)] for key in unpack_keys(keys)]

    async def _call(self, node: int, request: object, *_: object) -> object:
        if not isinstance(request, HandOver):
            return SimpleNamespace(draining=False)
        if request.timeout_ms:
            self.offered += request.hashes
            taken = request.hashes[: self.room[node]]
            self.room[node] -= len(taken)
            self.has[node] += taken
            self.shown.update(taken)
            self.taken.update((request.layout.namespace, key) for key in taken)
        return HandedOver(bytes(Status.OK if key in self.shown else Status.NO_SPACE for key in request.hashes))


async def test_layouts_in_use_are_offered_first() -> None:
    leaving = Leaving(n2=100)
    leaving.put(others := keys_of("others", 3), OTHER)
    leaving.put(mine := keys_of("mine", 3))
    leaving.in_use.add(LAYOUT)
    await leaving.drain.hand_over(5.0)
    assert leaving.offered == mine + others


async def test_drain_yields_while_scanning_the_store() -> None:
    leaving = Leaving(n2=0)
    leaving.put(keys := keys_of("elsewhere", 8 * HOT_MAX))
    leaving.shown.update(keys)
    leaving.drain.apply(DrainRequest(top_bytes=1 << 40, within_s=5.0))
    turns = 0
    while leaving.drain.progress().state != "done":
        turns += 1
        await asyncio.sleep(0)
    assert turns > 8 and leaving.drain.progress().elsewhere == len(keys)


async def test_shutdown_waits_for_a_running_drain() -> None:
    leaving = Leaving(n2=100)
    leaving.put(keys := keys_of("mine", 3))
    leaving.drain.apply(DrainRequest(within_s=5.0))
    await leaving.drain.hand_over(5.0)
    assert leaving.has[2] == keys and leaving.drain.progress().state == "done"


async def test_a_drain_ends_a_warm_up() -> None:
    leaving = Leaving(n2=0)
    await leaving.drain.hand_over(5.0)
    assert leaving.warmed == [Warm(0, 0, stop=True)] and leaving.state.draining


@pytest.mark.parametrize("fetches", [True, False])
async def test_blocks_are_offered_again_when_their_peer_starts_to_drain(
    monkeypatch: pytest.MonkeyPatch, fetches: bool
) -> None:
    """The peer accepts them and then drains, before or after it has fetched them."""
    leaving = Leaving(n2=10)
    leaving.put(keys := keys_of("mine", 10))
    taken: list[bytes] = []

    async def call(node: int, request: HandOver, *_: object) -> HandedOver:
        if node == 2 and 3 in room:
            raise Busy("this node is being drained")
        if request.timeout_ms and node == 3:
            taken.extend(request.hashes)
            holders[:] = [Source(3, Tier.DRAM)]
        elif request.timeout_ms:
            room[3] = 10
            holders[:] = [Source(2, Tier.DRAM)] * fetches
        return HandedOver(bytes([Status.OK if holders else Status.MISS]) * len(request.hashes))

    async def is_staying(copies: OtherCopies, node: int) -> bool:
        return node == 3

    room, holders = leaving.room, list[Source]()
    leaving.network.call = call
    leaving.service.holders.of = lambda packed: [holders for _ in unpack_keys(packed)]
    monkeypatch.setattr(OtherCopies, "_is_staying", is_staying)
    await leaving.drain.hand_over(20.0)
    assert taken == keys and leaving.drain.progress().why == "peers have all hot blocks"


async def test_blocks_that_a_peer_evicts_again_are_not_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    leaving = Leaving(n2=10)
    leaving.put(keys := keys_of("mine", 10))

    async def evict(copies: OtherCopies) -> bool:
        leaving.shown.difference_update(keys[:4])
        return False

    monkeypatch.setattr(OtherCopies, "recheck", evict)
    await leaving.drain.hand_over(20.0)
    state = leaving.drain.progress()
    assert (state.asked, state.came, state.came_bytes) == (10, 6, 6 * PAGE) and "did not keep" in state.why


async def test_default_drain_fills_the_peers() -> None:
    leaving = Leaving(n2=3_000)
    leaving.put(keys := keys_of("mine", 3_100))
    await leaving.drain.hand_over(600.0)
    assert leaving.has[2] == keys[:3_000] and leaving.drain.progress().refused == 100


async def test_recent_prompts_go_first_and_from_their_beginning() -> None:
    """The engine has saved only the new blocks of each turn, so the prompts' ends are the most recently used."""
    leaving = Leaving(n2=400)
    hot, cold = keys_of("hot", 300), keys_of("cold", 300)
    for prompt in hot, cold:
        for end in 200, 300:
            leaving.prompts.record(Chain.of(LAYOUT.namespace, prompt[:end]))
    leaving.put(hot[200:] + cold[200:] + cold[:200] + hot[:200])
    await leaving.drain.hand_over(600.0)
    assert leaving.has[2] == hot + cold[:100]


async def test_listing_stays_close_to_what_peers_take(monkeypatch: pytest.MonkeyPatch) -> None:
    """The store stands for a disk that is too large to list."""
    monkeypatch.setattr(drain_offers, "QUEUED_MAX", HOT_MAX)
    monkeypatch.setattr(drain_order, "AHEAD_PAGES_MAX", 2)
    leaving = Leaving(n2=10)
    leaving.put(keys := keys_of("mine", 32 * HOT_MAX))
    monkeypatch.setattr(leaving.hot, "page", page := AsyncMock(wraps=leaving.hot.page))
    await leaving.drain.hand_over(600.0)
    assert leaving.has[2] == keys[:10] and page.await_count < 10


async def test_shutdown_logs_a_drain_that_it_cuts_short(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(OtherCopies, "reconfirm", lambda _: asyncio.Event().wait())
    leaving = Leaving(n2=0)
    with caplog.at_level("INFO"):
        await leaving.drain.hand_over(0.01)
    await leaving.drain.stop()
    assert "peers took 0 blocks" in caplog.text


@pytest.mark.parametrize("shape", SHAPES)
async def test_full_peer_has_usable_prefixes_of_all_ranks_and_groups(shape: str) -> None:
    layouts = SHAPES[shape]
    leaving = Leaving(n2=len(blocks_of(layouts, "any", 1920)) * 3 // 2)
    for prompt in "cold", "warm", "hot":
        record(leaving.prompts, layouts, prompt, 1920)
        for layout in layouts:
            leaving.put(hashes_of(layout, prompt, 1920), layout)
    await leaving.drain.hand_over(600.0)
    assert hit_tokens(layouts, "hot", 1920, leaving.taken) == 1920
    assert hit_tokens(layouts, "warm", 1920, leaving.taken) >= 576
