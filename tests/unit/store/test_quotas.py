"""A tenant over its quota loses its least recently used blocks."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from p2pkv.errors import ConfigError
from p2pkv.store.disk_manifest import SLOT_BYTES_MIN
from p2pkv.store.disks import Disks
from p2pkv.store.quotas import Quotas, used_by_tenant
from p2pkv.types import Layout, Status
from tests.unit.store.disk_blocks import put
from tests.unit.store.single_blocks import SingleBlockStore

SIZE = 4096
MIB = 1 << 20


def layout(tenant: str, model: str = "m") -> Layout:
    return Layout(model=model, revision="r", kv_dtype="bf16", block_tokens=16, block_bytes=SIZE, tenant=tenant)


def fill(store: SingleBlockStore, space: Layout, names: range) -> None:
    store.register(space)
    for i in names:
        slot = store.reserve(space.namespace, i.to_bytes(16, "little"), float(i))
        assert not isinstance(slot, Status)
        store.commit(slot, bytes(16), float(i))


def enforce(quotas: Quotas, store: SingleBlockStore) -> int:
    excess = quotas.excess(store)
    return sum(store.delete(namespace, key) for namespace, keys in excess.items() for key in keys)


def test_quota_evicts_only_the_tenants_coldest_blocks() -> None:
    store = SingleBlockStore(MIB)
    batch, prod = layout("batch"), layout("prod")
    for first in range(0, 100, 10):  # in turns
        fill(store, prod, range(first, first + 5))
        fill(store, batch, range(first, first + 10))
    quotas = Quotas(["batch=25%"], MIB, key="store.quotas")
    assert enforce(quotas, store) == 100 - 64
    assert store.count(prod.namespace) == 50 and used_by_tenant(store) == {"batch": MIB // 4, "prod": 50 * SIZE}
    left = {int.from_bytes(key, "little") for key in store.keys(batch.namespace, 100)}
    assert left == set(range(36, 100)) and enforce(quotas, store) == 0


def test_the_quota_counts_all_caches_of_a_tenant() -> None:
    store = SingleBlockStore(MIB)
    fill(store, layout("a", "large"), range(60))
    fill(store, layout("a", "small"), range(20))
    fill(store, layout(""), range(20))
    assert enforce(Quotas([f"a={40 * SIZE}", "default=1MiB"], MIB, key="store.quotas"), store) == 40
    assert used_by_tenant(store) == {"a": 40 * SIZE, "": 20 * SIZE}


def test_quota_applies_when_all_blocks_are_hot() -> None:
    """The tenant's coldest blocks are far behind other tenants' in the eviction order."""
    store = SingleBlockStore(512 * MIB)
    fill(store, layout("cold"), range(20_000))
    fill(store, layout("hot"), range(300))
    assert enforce(Quotas([f"hot={100 * SIZE}"], MIB, key="store.quotas"), store) == 200


def test_small_blocks_count_with_their_whole_slot_on_the_disk(tmp_path: Path) -> None:
    ours = layout("a")
    with closing(Disks([str(tmp_path)], 8 * MIB)) as disk:
        assert disk.register(ours) and all(put(disk, ours.namespace, bytes([i]) * 16, bytes(SIZE)) for i in range(20))
        assert used_by_tenant(disk) == {"a": 20 * SLOT_BYTES_MIN}
        excess = Quotas([f"a={16 * SLOT_BYTES_MIN}"], 8 * MIB, key="disk.quotas").excess(disk)
        assert len(excess[ours.namespace]) == 4


def test_layouts_are_scanned_only_after_new_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    store, quotas = SingleBlockStore(MIB), Quotas([f"a={10 * SIZE}"], MIB, key="store.quotas")
    fill(store, layout("a"), range(10))
    assert not quotas.excess(store)
    with monkeypatch.context() as patch:
        patch.setattr(SingleBlockStore, "layouts", lambda self: pytest.fail("no block came"))
        assert not quotas.excess(store)
    fill(store, layout("a"), range(10, 12))
    assert quotas.excess(store) and enforce(quotas, store) == 2, "the excess is named until it has gone"


def test_invalid_size_names_the_setting() -> None:
    with pytest.raises(ConfigError, match=r"store\.quotas"):
        Quotas(["a=much"], MIB, key="store.quotas")


def test_check_does_not_fingerprint_the_layouts_again(monkeypatch: pytest.MonkeyPatch) -> None:
    store = SingleBlockStore(MIB)
    for step in range(100):
        fill(store, layout("trainer").replace(revision=f"memory-{step}"), range(1))
    quotas = Quotas(["trainer=25%"], MIB, key="store.quotas")
    victims = quotas.excess(store)
    monkeypatch.delattr(Layout, "namespace")
    assert victims and quotas.excess(store) == victims


def test_a_hybrid_models_groups_lose_the_same_prompts() -> None:
    store = SingleBlockStore(MIB)
    attention = layout("a")
    state = attention.replace(group=1, window_tokens=1)
    for first in range(0, 100, 10):
        fill(store, attention, range(first, first + 10))
        fill(store, state, range(first + 9, first + 10))
    enforce(Quotas([f"a={33 * SIZE}"], MIB, key="store.quotas"), store)
    assert {key[0] for key in store.keys(attention.namespace, 100)} == set(range(70, 100))
    assert {key[0] for key in store.keys(state.namespace, 100)} == {79, 89, 99}


def test_a_recent_superseded_checkpoint_does_not_shield_older_ones() -> None:
    store = SingleBlockStore(MIB)
    attention = layout("a")
    state = attention.replace(group=1, window_tokens=1)
    for first in range(0, 100, 10):
        fill(store, attention, range(first, first + 10))
        fill(store, state, range(first + 9, first + 10))
    fill(store, state, range(95, 96))
    store.core.choose(state.namespace, [key for key in store.keys(state.namespace, 100) if key[0] == 95])
    for blocks in range(110, 32, -1):
        enforce(Quotas([f"a={blocks * SIZE}"], MIB, key="store.quotas"), store)
    assert {key[0] for key in store.keys(attention.namespace, 100)} == set(range(70, 100))
    assert {key[0] for key in store.keys(state.namespace, 100)} == {79, 89, 99}


def test_a_quota_takes_superseded_checkpoints_from_all_disks_first(tmp_path: Path) -> None:
    attention = layout("a")
    state = attention.replace(group=1, window_tokens=1)
    keys = [bytes([i]) * 16 for i in range(20)]
    with closing(Disks([str(tmp_path / "0"), str(tmp_path / "1")], 8 * MIB)) as disk:
        for group, stored in (attention, keys), (state, keys[:8]):
            assert disk.register(group) and all(put(disk, group.namespace, key, bytes(SIZE)) for key in stored)
        disk.evict_first(state.namespace, keys[:6], True)
        excess = Quotas([f"a={20 * SLOT_BYTES_MIN}"], 8 * MIB, key="disk.quotas").excess(disk)
        assert set(excess[state.namespace]) == set(keys[:6])
        assert excess[attention.namespace] == keys[:2]
