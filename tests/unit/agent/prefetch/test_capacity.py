"""Replication and warm-up fill only free memory, and skip layouts that cannot be stored."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from p2pkv._native import PageTable
from p2pkv.agent.placement.admission import Admission
from p2pkv.agent.placement.late_pages import LatePages
from p2pkv.agent.prefetch.hot_keys import FEATURE
from p2pkv.agent.prefetch.prefetcher import Prefetcher
from p2pkv.agent.prefetch.warmup import WarmUp
from p2pkv.agent.state import NodeState
from p2pkv.agent.tiers.intake import BATCH_BYTES_MIN, Intake
from p2pkv.agent.tiers.layouts import Layouts
from p2pkv.errors import Busy
from p2pkv.store.base import Reservation
from p2pkv.store.quotas import Quotas
from p2pkv.types import Layout, Status
from p2pkv.wire.engine import Warm, Warming
from p2pkv.wire.hand_over import HandOver
from p2pkv.wire.peer import HOT_MAX, HotKeys, HotKeysRequest, Replicate, Replicated
from tests.unit.engine_shapes import SHAPES, blocks_of, hashes_of, hit_tokens
from tests.unit.store.single_blocks import SingleBlockStore

MIB = 1 << 20
LAYOUT = Layout(model="m", revision="r", kv_dtype="bf16", block_tokens=16, block_bytes=MIB)
PEER = 7


def keys_of(name: str, count: int) -> list[bytes]:
    return [f"{name}-{i:08}".encode() for i in range(count)]


class Fetches:
    """A fake fetcher that delivers every block one loop iteration after reserving its slot, evicting if needed."""

    def __init__(self, store: SingleBlockStore) -> None:
        self._store = store
        self.sizes: list[int] = []
        self.used: Callable[[Sequence[bytes]], None] = lambda hashes: None
        """Called with the fetched blocks, because a fetch marks them as used at their holder."""
        self.let: asyncio.Event = asyncio.Event()
        self.let.set()

    async def fetch(self, namespace: int, hashes: Sequence[bytes], timeout_s: float, source: object) -> None:
        self.sizes.append(len(hashes))
        self.used(hashes)
        for key in hashes:
            await self.let.wait()
            place = self._store.reserve(namespace, key, 0.0)
            await asyncio.sleep(0)
            if isinstance(place, Reservation):
                self._store.commit(place, bytes(16), 0.0)


class Scene:
    """A node with an arena of a given size in MiB, and one peer that lists the given keys for each layout."""

    def __init__(self, capacity_mib: int, told: dict[Layout, list[bytes]], quotas: Sequence[str] = ()) -> None:
        self.store = SingleBlockStore(capacity_mib * MIB, extent_bytes=MIB)
        self.fetches = Fetches(self.store)
        self.state = NodeState()
        self.asked = 0
        self.layouts = Layouts(self.store, lambda: None, lambda: None)
        self._listed = {layout.namespace: keys for layout, keys in told.items()}
        self._handlers: dict[type[msgspec.Struct], Callable[[object, msgspec.Struct], Any]] = {}
        card = SimpleNamespace(features=[FEATURE], layouts=list(told), samples_memory=False, idle_namespaces=None)
        self.node_id = PEER  # the scene also stands in for the peer's link
        self._peer = SimpleNamespace(node=PEER, alive=True, card=card)
        service: Any = SimpleNamespace(
            node=1,
            state=self.state,
            store=self.store,
            blocks=SimpleNamespace(layouts=self.layouts, block_bytes=self.store.block_bytes),
            holders=SimpleNamespace(nearest=lambda chain: [(range(len(chain)), (PEER,))], expect=lambda *_: None),
        )
        network: Any = SimpleNamespace(
            on=self._handlers.__setitem__, peers=lambda: [self._peer], live_with=lambda _: [self._peer], call=self._call
        )
        admission = Admission(
            state=self.state, store=self.store, layouts=self.layouts, quotas=Quotas(quotas, 0, key="")
        )
        intake = Intake(admission, self.store, self.fetches.fetch)
        self.ahead = Prefetcher(service, network, intake, LatePages(PageTable()))
        self.warmup = WarmUp(service, network, self.ahead, intake, usable=lambda node: True)

    async def _call(self, node: int, hot: HotKeysRequest, response: type, timeout_s: float) -> HotKeys:
        self.asked += 1
        keys = self._listed[hot.namespace]
        first = keys.index(hot.after) + 1 if hot.after else 0
        return HotKeys(keys[first : first + hot.blocks_max])

    def put(self, keys: Sequence[bytes]) -> None:
        namespace = self.layouts.adopt(LAYOUT)
        for key in keys:
            place = self.store.reserve(namespace, key, 0.0)
            assert isinstance(place, Reservation)
            self.store.commit(place, bytes(16), 0.0)

    def here(self, keys: Sequence[bytes], layout: Layout = LAYOUT) -> int:
        return sum(self.store.present(layout.namespace, keys))

    def propose(self, keys: Sequence[bytes]) -> Replicated:
        answer = self._handlers[Replicate](self, Replicate(LAYOUT.namespace, list(keys)))
        assert isinstance(answer, Replicated)
        return answer

    async def idle(self) -> None:
        """Wait until all replication proposals have been processed."""
        while self.ahead._replicating:
            await self.ahead._replicating.wait(60)

    async def warmed(self, top_bytes: int = 1 << 40) -> Warming:
        self.warmup.warm(Warm(top_bytes, 60_000))
        task = self.warmup._warming
        assert task is not None
        await task
        return self.warmup.warm(Warm(0, 0))


async def test_split_proposals_fill_free_memory_without_evicting() -> None:
    scene = Scene(1000, {LAYOUT: []})
    mine, proposed = keys_of("mine", 724), keys_of("proposed", 16 * HOT_MAX)
    scene.put(mine)
    answers = [scene.propose(proposed[first : first + HOT_MAX]) for first in range(0, len(proposed), HOT_MAX)]
    room = 1000 - 724 - 20  # a fiftieth is kept free
    assert sum(answer.begun for answer in answers) == room
    await scene.idle()
    assert scene.here(mine) == len(mine)
    assert scene.here(proposed) == room == scene.ahead.stats.replicated


async def test_proposal_yields_memory_that_was_taken_meanwhile() -> None:
    scene = Scene(300, {LAYOUT: []})
    mine, proposed = keys_of("mine", 250), keys_of("proposed", HOT_MAX)
    scene.put([])
    scene.fetches.let.clear()
    assert scene.propose(proposed).begun == HOT_MAX
    await asyncio.sleep(0)  # the first batch is in flight
    scene.put(mine)
    scene.fetches.let.set()
    await scene.idle()
    assert max(scene.fetches.sizes) <= BATCH_BYTES_MIN // MIB, (
        "no more than a batch is begun before the room is looked at"
    )
    assert scene.here(mine) == len(mine)
    assert scene.here(proposed) == 300 - 250 - 6
    for key in mine:
        scene.store.delete(LAYOUT.namespace, key)
    assert scene.propose(proposed).begun == HOT_MAX - 44, "what had no room is promised to nobody any more"
    await scene.idle()


async def test_concurrent_proposals_share_one_quota() -> None:
    scene = Scene(300, {LAYOUT: []}, ["default=64MiB"])
    assert [scene.propose(keys_of(name, 40)).begun for name in "abc"] == [40, 24, 0]
    await scene.idle()


@pytest.mark.parametrize("change", ["quota", "draining", "tenant"])
async def test_checks_are_repeated_before_each_batch(change: str) -> None:
    scene, proposed = Scene(300, {LAYOUT: []}, ["default=100MiB"]), keys_of("proposed", 100)
    assert scene.propose(proposed).begun == 100
    await asyncio.sleep(0)  # the first batch is in flight
    if change == "quota":
        scene.put(keys_of("mine", 68))
    elif change == "draining":
        scene.state.begin_drain()
    else:
        scene.layouts.open(LAYOUT.replace(tenant="red"))
    await scene.idle()
    assert scene.here(proposed) == BATCH_BYTES_MIN // MIB


async def test_finished_proposal_releases_its_pending_bytes() -> None:
    scene = Scene(300, {LAYOUT: []})
    scene.put([])
    first, second = keys_of("first", 200), keys_of("second", 200)
    assert (scene.propose(first).begun, scene.propose(second).begun) == (200, 94)
    await scene.idle()
    for key in first:
        scene.store.delete(LAYOUT.namespace, key)
    assert scene.propose(second) == Replicated(94, 106)
    await scene.idle()
    assert scene.here(second) == 200


async def test_proposal_and_warm_up_do_not_share_free_memory() -> None:
    told = keys_of("told", HOT_MAX)
    scene = Scene(300, {LAYOUT: told})
    mine, proposed = keys_of("mine", 250), keys_of("proposed", HOT_MAX)
    scene.put(mine)
    scene.propose(proposed)
    state = await scene.warmed()
    await scene.idle()
    assert state.why == "there is no free memory left"
    assert scene.here(mine) == len(mine)
    assert scene.here(told) + scene.here(proposed) == 300 - 250 - 6


async def test_warm_up_skips_and_reports_an_unusable_layout() -> None:
    odd, other = LAYOUT.replace(model="big", block_bytes=MIB * 99), LAYOUT.replace(engine_format="older")
    told = {LAYOUT: keys_of("a", 3), odd: keys_of("odd", 3), other: keys_of("b", 3)}
    scene = Scene(64, told)
    state = await scene.warmed()
    assert (state.complete, state.blocks_pulled) == (True, 6)
    assert scene.here(told[LAYOUT]) == scene.here(told[other], other) == 3
    assert state.why.startswith("peers have no more") and "; 1 of the peers' layouts cannot be kept" in state.why


async def test_warm_up_without_a_usable_layout_is_incomplete() -> None:
    big = LAYOUT.replace(block_bytes=MIB * 99)
    state = await Scene(64, {big: keys_of("a", 3)}).warmed()
    assert (state.complete, state.blocks_pulled) == (False, 0)
    assert "does not fit" in state.why


async def test_warm_up_requests_each_page_once() -> None:
    told = keys_of("told", 8 * HOT_MAX)
    scene = Scene(3000, {LAYOUT: told})

    def use(hashes: Sequence[bytes]) -> None:
        told[:] = [*hashes, *(key for key in told if key not in set(hashes))]

    scene.fetches.used = use
    state = await scene.warmed()
    assert state.why.startswith("peers have no more blocks in memory") and state.blocks_pulled == len(told)
    assert scene.asked == 8 + 1


async def test_warm_up_fetches_only_layouts_in_use() -> None:
    other = LAYOUT.replace(model="another")
    told = {other: keys_of("b", 3), LAYOUT: keys_of("a", 3)}
    scene = Scene(64, told)
    scene.layouts.open(LAYOUT)
    assert (await scene.warmed()).blocks_pulled == scene.here(told[LAYOUT]) == 3


async def test_draining_node_does_not_warm_up() -> None:
    scene = Scene(64, {LAYOUT: keys_of("a", 3)})
    scene.state.begin_drain()
    with pytest.raises(Busy, match="drained"):
        await scene.warmed()


@pytest.mark.parametrize(("used", "room"), [(0, 62), (64, 16)])
async def test_a_hand_over_does_not_evict_its_own_blocks(used: int, room: int) -> None:
    scene, offered, accepted = Scene(64, {LAYOUT: []}), keys_of("offered", 100), 0
    scene.put(keys_of("mine", used))
    for _ in range(20):
        response = await scene._handlers[HandOver](scene, HandOver(LAYOUT, offered[accepted:], 30_000))
        accepted += response.statuses.count(Status.OK)
    assert scene.here(offered) == accepted == room


@pytest.mark.parametrize("shape", SHAPES)
async def test_warm_up_that_runs_out_of_memory_leaves_usable_prefixes(shape: str) -> None:
    layouts = [layout.replace(block_bytes=MIB) for layout in SHAPES[shape]]
    told = {layout: [key for prompt in "abc" for key in hashes_of(layout, prompt, 1920)] for layout in layouts}
    prompt_blocks = len(blocks_of(layouts, "a", 1920))
    scene = Scene(3 * prompt_blocks, told)
    scene.put(keys_of("mine", 3 * prompt_blocks // 2))
    await scene.warmed()
    held = {(layout.namespace, key) for layout in layouts for key in told[layout] if scene.here([key], layout)}
    assert hit_tokens(layouts, "a", 1920, held) == 1920
    assert hit_tokens(layouts, "b", 1920, held) >= 384
