"""Opening, adopting and dropping layouts."""

from __future__ import annotations

import pytest

from p2pkv.agent.kv_events.topics import live
from p2pkv.agent.tiers.layouts import ADVERTISED_MAX, SWEEP_S, Layouts
from p2pkv.errors import LayoutMismatch, OutOfSpace
from p2pkv.index.key_recipe import SGLANG, KeyRecipe
from p2pkv.query.hybrid_groups import groups_of
from p2pkv.store.dram import NAMESPACES_MAX
from p2pkv.types import Layout, Status
from tests.unit.store.single_blocks import SingleBlockStore

PAGE = 4096
LAYOUT = Layout(model="m", revision="r", kv_dtype="bf16", block_tokens=16, block_bytes=PAGE)
OTHER = LAYOUT.replace(block_tokens=32, block_bytes=2 * PAGE)


class Scene:
    def __init__(self) -> None:
        self.changes = self.drops = 0
        self.now = 0.0
        self.store = SingleBlockStore(64 * PAGE)
        self.layouts = Layouts(self.store, self._changed, self._dropped)

    def put(self, namespace: int) -> None:
        block = self.store.reserve(namespace, bytes(32), 0.0)
        assert not isinstance(block, Status) and self.store.commit(block, bytes(16), 0.0)

    def swept(self, times: int, on_disk: int = 0) -> list[Layout]:
        for _ in range(times):
            self.now += SWEEP_S
            self.layouts.sweep(self.now, lambda namespace: on_disk)
        return self.layouts.advertised

    def _changed(self) -> None:
        self.changes += 1

    def _dropped(self) -> None:
        self.drops += 1


def test_adopted_layout_is_advertised_once_and_can_be_opened() -> None:
    scene = Scene()
    namespace = scene.layouts.adopt(LAYOUT)
    assert scene.layouts.adopt(LAYOUT) == namespace and scene.changes == 1
    assert scene.layouts.open(LAYOUT) == namespace
    assert (scene.changes, scene.drops) == (1, 0)


def test_adopted_closed_and_open_layouts_keep_their_blocks() -> None:
    scene, third = Scene(), LAYOUT.replace(order="HND")
    scene.put(scene.layouts.adopt(third))
    scene.put(scene.layouts.open(LAYOUT))
    scene.layouts.close(LAYOUT)
    scene.layouts.open(OTHER)
    assert [scene.store.count(each.namespace) for each in (third, LAYOUT)] == [1, 1] and not scene.drops


@pytest.mark.parametrize("engine", ["vllm", "vllm-pages", "sglang", "lmcache/1f", "aibrix/x", "tensorrt-llm", "priskv"])
def test_connectors_conflict_only_with_their_own_layouts(engine: str) -> None:
    scene, one, other = Scene(), LAYOUT.replace(engine=engine), OTHER.replace(engine=engine)
    assert scene.layouts.open(one) != scene.layouts.open(other)
    with pytest.raises(LayoutMismatch):
        scene.layouts.open(other, [one])


def test_other_clients_conflict_with_running_engines() -> None:
    scene = Scene()
    scene.layouts.open(LAYOUT)
    scene.layouts.adopt(OTHER)
    with pytest.raises(LayoutMismatch):
        scene.layouts.open(OTHER)


def test_rejected_layout_is_not_in_use() -> None:
    scene = Scene()
    with pytest.raises(OutOfSpace):
        scene.layouts.open(LAYOUT.replace(block_bytes=128 * PAGE))
    assert not scene.layouts.in_use


def test_replaced_layout_is_dropped_with_its_recipe_once_it_stays_empty() -> None:
    scene, recipe = Scene(), KeyRecipe(SGLANG, "m", 16).as_layout(LAYOUT)
    for each in LAYOUT, recipe:
        scene.layouts.open(each)
        scene.layouts.close(each)
    scene.layouts.open(OTHER)
    scene.put(LAYOUT.namespace)
    assert LAYOUT in scene.swept(2)
    scene.store.clear(LAYOUT.namespace)
    assert LAYOUT in scene.swept(2, on_disk=1)
    assert LAYOUT in scene.swept(1)
    scene.layouts.adopt(LAYOUT)  # a peer is about to send blocks
    assert LAYOUT in scene.swept(1)
    assert scene.swept(1) == scene.store.layouts() == [OTHER]


def test_layout_that_assigns_the_tenant_is_not_dropped() -> None:
    scene, blue = Scene(), LAYOUT.replace(tenant="blue")
    scene.layouts.open(blue)
    scene.layouts.close(blue)
    scene.put(scene.layouts.adopt(OTHER.replace(tenant="blue")))
    scene.put(scene.layouts.adopt(OTHER))
    assert blue in scene.swept(3) and not scene.layouts.serves("")


def test_open_layout_is_advertised_before_newer_unused_ones() -> None:
    scene = Scene()
    scene.layouts.open(LAYOUT)
    for number in range(ADVERTISED_MAX):
        scene.layouts.adopt(LAYOUT.replace(order=str(number)))
    assert LAYOUT in scene.layouts.advertised


def test_layout_limit_drops_least_recently_used_closed_first() -> None:
    scene = Scene()
    layouts = [LAYOUT.replace(revision=str(number)) for number in range(NAMESPACES_MAX + 3)]
    for layout in layouts[:NAMESPACES_MAX]:
        scene.layouts.open(layout)
    for layout in layouts[1:3]:
        scene.layouts.close(layout)
    scene.layouts.use(layouts[1].namespace, layouts[1])
    kept = []
    for layout in layouts[NAMESPACES_MAX:]:
        scene.layouts.open(layout)
        kept.append([each in scene.store.layouts() for each in layouts[:4]])
    assert kept == [[True, True, False, True], [True, False, False, True], [False, False, False, True]]
    assert len(scene.layouts.advertised) == ADVERTISED_MAX and scene.layouts.advertised[-1] == layouts[-1]


def test_limit_on_layouts_is_reported_only_if_it_drops_blocks() -> None:
    scene = Scene()
    scene.put(scene.layouts.open(LAYOUT))
    for number in range(NAMESPACES_MAX + 1):
        scene.layouts.open(LAYOUT.replace(revision=str(number)))
    [report] = scene.layouts.discards.recent()
    assert "dropped 1 blocks of m for tenant 'default' from memory" in report


def test_adoption_drops_no_layout() -> None:
    scene = Scene()
    layouts = [LAYOUT.replace(revision=str(number)) for number in range(NAMESPACES_MAX)]
    for layout in layouts:
        scene.layouts.open(layout)
        scene.layouts.close(layout)
    with pytest.raises(OutOfSpace):
        scene.layouts.adopt(LAYOUT)
    assert scene.store.layouts() == layouts


def test_dropped_layout_is_registered_again_on_use() -> None:
    scene = Scene()
    namespace = scene.layouts.open(LAYOUT)
    for number in range(NAMESPACES_MAX):
        scene.layouts.open(LAYOUT.replace(revision=str(number)))
    assert not scene.store.block_bytes(namespace)
    scene.layouts.use(namespace, LAYOUT)
    scene.put(namespace)
    assert len(scene.store.layouts()) == NAMESPACES_MAX


def test_layouts_that_differ_only_in_their_blocks_are_not_taken_for_one_engines_groups() -> None:
    one, other = (each.replace(hash_algo="sha256") for each in (LAYOUT, OTHER))
    assert live([one]) == {"m": {one}} and live([one, other]) == {"m": set()}
    assert groups_of(one, [one, other, other.replace(group=1, window_tokens=64)]) == [one]
