"""Opening, adopting and dropping layouts."""

from __future__ import annotations

import pytest

from p2pkv.agent.tiers.layouts import ADVERTISED_MAX, Layouts
from p2pkv.errors import LayoutMismatch, OutOfSpace
from p2pkv.store.dram import NAMESPACES_MAX
from p2pkv.types import Layout, Status
from tests.unit.store.single_blocks import SingleBlockStore

PAGE = 4096
LAYOUT = Layout(model="m", revision="r", kv_dtype="bf16", block_tokens=16, block_bytes=PAGE)
OTHER = LAYOUT.replace(block_tokens=32, block_bytes=2 * PAGE)


class Scene:
    def __init__(self) -> None:
        self.changes = self.drops = 0
        self.store = SingleBlockStore(64 * PAGE)
        self.layouts = Layouts(self.store, self._changed, self._dropped)

    def put(self, namespace: int) -> None:
        block = self.store.reserve(namespace, bytes(32), 0.0)
        assert not isinstance(block, Status) and self.store.commit(block, bytes(16), 0.0)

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


def test_engine_layout_replaces_an_adopted_one() -> None:
    scene = Scene()
    scene.put(scene.layouts.adopt(LAYOUT))
    scene.layouts.open(OTHER)
    assert scene.store.layouts() == [OTHER] and scene.drops == 1


def test_peer_layout_never_replaces_an_open_one() -> None:
    scene = Scene()
    scene.layouts.open(LAYOUT)
    with pytest.raises(LayoutMismatch):
        scene.layouts.adopt(OTHER)
    with pytest.raises(LayoutMismatch):
        scene.layouts.open(OTHER)
    assert scene.store.layouts() == [LAYOUT]


def test_closed_layout_is_replaced_by_its_successor() -> None:
    scene = Scene()
    namespace = scene.layouts.open(LAYOUT)
    scene.put(namespace)
    scene.layouts.close(LAYOUT)
    scene.layouts.open(OTHER)
    assert scene.store.layouts() == scene.layouts.advertised == [OTHER] and scene.drops == 1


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
