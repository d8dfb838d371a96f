"""Paging through peers' most recently used blocks, and merging their pages into one ranking."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pkv._native import PageTable
from p2pkv.agent.placement.late_pages import LatePages
from p2pkv.agent.prefetch.hot_keys import FEATURE, HotKeysClient, HotKeysServer, rank
from p2pkv.errors import InvalidArgument, P2PKVError
from p2pkv.gossip.net.link import error_from_peer, peer_error
from p2pkv.index.chain import Chain
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.store.base import Reservation
from p2pkv.types import Layout, NodeId
from p2pkv.wire.peer import HOT_MAX, HotKeys, HotKeysRequest
from tests.unit.store.single_blocks import SingleBlockStore

A, B, C, D = (bytes([i]) * 8 for i in range(4))


def test_rank_orders_by_holder_count_then_recency() -> None:
    assert rank([[A, B, C], [B, D]]) == [B, A, D, C]
    assert rank([]) == rank([[], []]) == []


def test_rank_counts_a_duplicate_once() -> None:
    assert rank([[A, A, B], [B]]) == [B, A]


@given(st.lists(st.integers(1, 12), min_size=1, max_size=8))
def test_rank_puts_a_prefix_before_its_continuation(depths: list[int]) -> None:
    chain = [i.to_bytes(8, "little") for i in range(12)]
    ranked = rank([chain[:depth] for depth in depths])
    assert ranked == chain[: max(depths)]


PAGE = 4096
LAYOUT = Layout(model="m", revision="r", kv_dtype="bf16", block_tokens=16, block_bytes=PAGE, world=8)
PEER = 7


def keys_of(name: str, count: int) -> list[bytes]:
    return [f"{name}-{i:08}".encode() for i in range(count)]


class Owner:
    """A holder that lists its store, and a one-peer fake network for querying it."""

    def __init__(self, slots: int) -> None:
        self.store = SingleBlockStore(slots * PAGE)
        self.namespace = self.store.register(LAYOUT)
        self.others = self.store.register(LAYOUT.replace(rank=1))
        self.asked: list[HotKeysRequest] = []
        self.before_answer: Callable[[HotKeysRequest], None] = lambda hot: None
        self._handlers: dict[type[msgspec.Struct], Callable[[object, msgspec.Struct], Any]] = {}
        card = SimpleNamespace(features=[FEATURE], layouts=[LAYOUT], samples_memory=False)
        peer = SimpleNamespace(node=PEER, alive=True, card=card)
        network: Any = SimpleNamespace(
            on=self._handlers.__setitem__, peers=lambda: [peer], live_with=lambda _: [peer], call=self._call, label=str
        )
        self.order = PromptOrder()
        HotKeysServer(self.store, network, self.order, LatePages(PageTable()))
        self.peers = HotKeysClient(network, LAYOUT.namespace, lambda node: True, 1)

    async def _call(self, node: int, hot: HotKeysRequest, response: type, timeout_s: float) -> HotKeys:
        """Handle a request, and convert errors as a peer link would."""
        self.asked.append(hot)
        self.before_answer(hot)
        try:
            return await self.answer(hot.after, hot.blocks_max)
        except P2PKVError as error:
            raise error_from_peer(peer_error(error), NodeId(PEER)) from error

    async def answer(self, after: bytes = b"", blocks_max: int = HOT_MAX) -> HotKeys:
        answer = await self._handlers[HotKeysRequest](self, HotKeysRequest(self.namespace, blocks_max, after))
        assert isinstance(answer, HotKeys)
        return answer

    def put(self, keys: Sequence[bytes], namespace: int) -> None:
        """Store blocks in order, so that the last is the most recently used."""
        for key in keys:
            place = self.store.reserve(namespace, key, 0.0)
            assert isinstance(place, Reservation)
            self.store.commit(place, bytes(16), 0.0)

    async def told(self) -> list[bytes]:
        """Return the keys of all pages, in the order in which a client receives them."""
        keys: list[bytes] = []
        while self.peers.left:
            keys += await self.peers.page()
        return keys


async def test_listing_continues_past_other_namespaces() -> None:
    owner = Owner(10_000)
    old, new = keys_of("old", 300), keys_of("new", 3)
    owner.put(old, owner.namespace)
    owner.put(keys_of("between", 5_000), owner.others)
    owner.put(new, owner.namespace)
    owner.put(keys_of("above", 3_000), owner.others)
    assert await owner.told() == new[::-1] + old[::-1]
    assert (await owner.answer(new[0], 2)).hashes == old[:-3:-1], "no more than was asked for"
    assert (await owner.answer(old[0])).hashes == []


async def test_empty_namespace_ends_after_one_pass() -> None:
    owner = Owner(10_000)
    assert (await owner.answer()).hashes == []
    owner.put(keys_of("others", 5_000), owner.others)
    assert (await owner.answer()).hashes == []


async def test_skipping_other_namespaces_yields_to_the_loop() -> None:
    owner = Owner(10_000)
    owner.put(keys_of("mine", 1), owner.namespace)
    owner.put(keys_of("between", 8_000), owner.others)
    turns = 0

    async def count() -> None:
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    counting = asyncio.ensure_future(count())
    assert (await owner.answer()).hashes == keys_of("mine", 1)
    counting.cancel()
    assert turns >= 7


async def test_evicted_scan_position_does_not_end_the_listing() -> None:
    owner = Owner(10_000)
    owner.put(keys_of("mine", 1), owner.namespace)
    owner.put(between := keys_of("between", 4_000), owner.others)
    asking = asyncio.ensure_future(owner.answer())
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert not asking.done()
    for key in between[1_000:]:
        owner.store.delete(owner.others, key)
    assert (await asking).hashes == keys_of("mine", 1)


async def test_evicted_cursor_is_an_error() -> None:
    owner = Owner(100)
    owner.put(keys_of("mine", 3), owner.namespace)
    with pytest.raises(InvalidArgument):
        await owner.answer(b"never was here")
    owner.put(keys_of("others", 1), owner.others)
    with pytest.raises(InvalidArgument):
        await owner.answer(keys_of("others", 1)[0])


async def test_listing_restarts_once_after_a_lost_cursor() -> None:
    owner = Owner(2_000)
    mine = keys_of("mine", 1_000)
    owner.put(mine, owner.namespace)
    lost: list[bytes] = []

    def lose(hot: HotKeysRequest) -> None:
        if hot.after and not lost:
            lost.append(hot.after)
            owner.store.delete(owner.namespace, hot.after)

    owner.before_answer = lose
    assert set(await owner.told()) == set(mine)
    assert [hot.after for hot in owner.asked].count(b"") == 2


async def test_listing_ends_if_the_cursor_is_always_lost() -> None:
    owner = Owner(2_000)
    owner.put(keys_of("mine", 1_000), owner.namespace)

    def lose(hot: HotKeysRequest) -> None:
        owner.store.delete(owner.namespace, hot.after)

    owner.before_answer = lose
    await owner.told()
    assert [bool(hot.after) for hot in owner.asked] == [False, True, False, True]


async def test_chats_are_listed_from_their_cold_beginnings() -> None:
    owner = Owner(2_000)
    hot = keys_of("hot", 700)
    cold = keys_of("cold", 700)
    for chat in hot, cold:
        owner.order.record(Chain.of(owner.namespace, chat))
    owner.put(hot[:600] + cold + hot[600:], owner.namespace)
    assert await owner.told() == hot + cold


async def test_listing_beyond_the_limit_is_still_complete(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pkv.agent.prefetch.hot_keys.LISTINGS_MAX", 0)
    owner = Owner(2_000)
    chat = keys_of("chat", 700)
    owner.order.record(Chain.of(owner.namespace, chat))
    owner.put(chat, owner.namespace)
    assert await owner.told() == chat[::-1]
