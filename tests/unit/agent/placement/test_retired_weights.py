"""The rules for weights that no engine has any more, under virtual time."""

import asyncio
from types import SimpleNamespace

import pytest

from p2pkv.agent.diagnostics import layouts as diagnostics
from p2pkv.agent.placement.copies import Reason
from p2pkv.agent.placement.retired_weights import ABSENCE_S, KEPT_LAYOUTS, RetiredWeights
from p2pkv.index.chain import Chain
from p2pkv.index.weights import weights_of
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.advisor import EvictionAdvisor
from p2pkv.store.eviction.policy import policy_class
from p2pkv.store.eviction.pooled import PooledAdvisor
from p2pkv.types import CHECKSUM_BYTES
from p2pkv.wire.peer import Address, NodeMetadata
from tests.cluster.agents import make_layout
from tests.cluster.blocks import new_keys

FILES = make_layout()
OLD = make_layout(revision="memory-1")
NEW = make_layout(revision="memory-2")
LARGER = make_layout(2 * OLD.block_bytes)


@pytest.fixture
def store():
    store = DramStore(64 * OLD.block_bytes, extent_bytes=16 * OLD.block_bytes)
    yield store
    store.check_integrity()


def put(store, layout, count, now=0.0):
    keys = new_keys(count)
    slots, _ = store.reserve_range(store.register(layout), keys, now)
    store.commit_range(slots, bytes(CHECKSUM_BYTES * count), now)
    return keys


def retire(store, layout):
    assert store.core.set_retired(layout.namespace, True)
    store.core.spare(layout.namespace, store.keys(layout.namespace, 64))


def test_weights_without_a_successor_outlast_a_restart_and_files_never_retire():
    weights = RetiredWeights()
    unrelated = weights_of([OLD.replace(tenant="other"), NEW.replace(model="other")])
    for now, retired in (0, []), (ABSENCE_S - 1, []), (ABSENCE_S, [OLD]):
        weights.update([FILES, OLD], unrelated, now)
        assert weights.retired == retired


def test_weights_in_another_rank_are_in_use():
    weights = RetiredWeights()
    weights.update([OLD], weights_of([OLD.replace(rank=1, world=2), NEW]), 0)
    assert weights.retired == []


def test_oldest_layouts_are_surplus_only_after_a_long_absence():
    weights = RetiredWeights()
    layouts = [make_layout(revision=f"own-{step}") for step in range(KEPT_LAYOUTS + 1)]
    weights.update(layouts, weights_of([NEW]), 0)
    assert weights.surplus == []
    weights.update(layouts, weights_of([NEW]), ABSENCE_S)
    assert weights.surplus == layouts[:1]


def test_retired_blocks_are_owned_only_while_retained(store):
    keys = put(store, OLD, 2)
    store.core.retain(OLD.namespace, keys[:1], True)
    retire(store, OLD)
    keys += put(store, OLD, 1)
    store.core.clear_reasons(Reason.PEER)
    assert list(store.core.owned(OLD.namespace, keys)) == [1, 0, 0]
    store.core.retain(OLD.namespace, keys[:1], False)
    assert not any(store.core.owned(OLD.namespace, keys))


@pytest.mark.parametrize("arriving", [NEW, LARGER])
def test_retired_blocks_go_before_older_ones_of_another_size(store, arriving):
    older = put(store, LARGER, 16)
    put(store, OLD, 32, now=100)
    retire(store, OLD)
    store.core.choose(LARGER.namespace, older if arriving is LARGER else [])
    put(store, arriving, 8, now=101)
    assert all(store.present(LARGER.namespace, older))


def test_current_blocks_are_not_demoted_while_retired_ones_go_first(store):
    put(store, OLD, 32)
    retire(store, OLD)
    put(store, NEW, 32)
    assert not store.core.cool_ranges(0.25)
    put(store, NEW, 32)
    assert store.core.cool_ranges(0.25)


@pytest.mark.parametrize("is_pooled", [True, False])
def test_policy_does_not_grow_with_the_steps(store, is_pooled):
    other = Chain.of(FILES.namespace, put(store, FILES, 8))
    if is_pooled:
        advisor = PooledAdvisor(store, FILES.namespace)
    else:
        advisor = EvictionAdvisor(store, FILES.namespace, policy_class("s3-fifo"))
    advisor.use(other, 0)
    for step in range(100):
        layout = make_layout(revision=f"memory-{step}")
        prompt = Chain.of(layout.namespace, put(store, layout, 8))
        advisor.use(prompt[:4], step)
        advisor.use(prompt, step)
        retire(store, layout)
        advisor.forget_retired(step)
    assert advisor._tracked.kept <= 64
    if is_pooled:
        assert advisor._tracked.kept == advisor.tracked_depth(other) == 8


@pytest.mark.parametrize(("other", "is_reported_at_once"), [(NEW, False), (NEW.replace(kv_dtype="fp8"), True)])
def test_different_updates_are_reported_only_if_they_last(monkeypatch, other, is_reported_at_once):
    card = NodeMetadata(1, 1, Address("", 0), "", "", [OLD, other], [], idle_namespaces=[])
    network = SimpleNamespace(card=card, changes=0, peers=list, label=str, set_card=lambda card: None)
    findings = diagnostics.LayoutFindings(network, SimpleNamespace(idle_among=lambda layouts: []))
    monkeypatch.setattr(diagnostics, "time", SimpleNamespace(monotonic=iter([0, diagnostics.UPDATE_S]).__next__))
    assert bool(asyncio.run(findings.now())) == is_reported_at_once
    assert asyncio.run(findings.now())
