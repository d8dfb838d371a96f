"""Tests of assigning engines to caches, and of combining their HBM contents."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import zmq

from p2pkv.agent.kv_events.engine_registry import EngineEvents, EngineRegistry
from p2pkv.agent.kv_events.format import AllBlocksCleared, BlockRemoved, BlockStored, encode
from p2pkv.agent.kv_events.topics import by_topic, live
from p2pkv.types import Layout, namespace_salt

FIELDS = {"kv_dtype": "f", "block_tokens": 4, "block_bytes": 1, "hash_algo": "sha256"}
OLD, NEW = (Layout(model="m", revision=each, **FIELDS) for each in ("old", "new"))  # type: ignore[arg-type]
OTHER = Layout(model="other", revision="r", **FIELDS)  # type: ignore[arg-type]


class Node:
    """An engine registry without real connections. The test injects the engines' events."""

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], *endpoints: str) -> None:
        self.published: list[EngineEvents] = []
        self.engines = EngineRegistry(context, endpoints, [], self.published.append)
        self.on_hbm_events: set[int] = set()
        self._numbers = [0] * len(endpoints)

    def use(self, *layouts: Layout) -> set[int]:
        """Set the open layouts and return the index keys that count as in HBM."""
        caches = live(layouts)
        self.engines.use(caches, by_topic(caches, "{model}"))
        return self.now()

    def stores(self, engine: int, *blocks: int) -> set[int]:
        """Report blocks as stored by an engine, each as a one-chunk prompt, and return the index keys in HBM."""
        events = [
            BlockStored(block_hashes=[block], parent_block_hash=None, token_ids=[1] * 4, block_size=4, medium="GPU")
            for block in blocks
        ]
        self._numbers[engine] += 1
        self.engines.all[engine].subscription.stream.live(self._numbers[engine], encode(1.0, events))
        return self.now()

    def now(self) -> set[int]:
        changes = self.engines.take_changes()
        assert self.on_hbm_events.issuperset(changes.removed) and not self.on_hbm_events.intersection(changes.added)
        self.on_hbm_events = self.on_hbm_events.difference(changes.removed).union(changes.added)
        assert len(self.engines) == len(self.on_hbm_events)
        return self.on_hbm_events


@pytest.fixture
def context() -> Iterator[zmq.Context[zmq.Socket[bytes]]]:
    made: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    yield made
    made.destroy(linger=0)


def keys(layout: Layout, *blocks: int) -> set[int]:
    return {block ^ namespace_salt(layout.namespace) for block in blocks}


def test_new_weights_discard_old_blocks(context: zmq.Context[zmq.Socket[bytes]]) -> None:
    node = Node(context, "ipc:///nowhere")
    assert node.stores(0, 1, 2) == set()  # before its layout is known
    assert node.use(OLD) == keys(OLD, 1, 2)
    assert node.use(OLD, NEW) == set()  # for a moment both are open
    assert node.use(OLD) == keys(OLD, 1, 2)
    assert node.use(OLD, NEW) == set()
    assert node.use(NEW) == set()
    engine = node.engines.all[0]
    assert len(engine.blocks) == 0 and node.published[-1].events == [BlockRemoved(block_hashes=[1, 2], medium="GPU")]
    engine.subscription.close()


def test_block_counts_only_if_all_engines_of_model_hold_it(context: zmq.Context[zmq.Socket[bytes]]) -> None:
    node = Node(context, "ipc:///one=m", "ipc:///two=m", "ipc:///three=other")
    node.stores(0, 1, 2)
    node.stores(1, 2, 3)
    node.stores(2, 3, 4)
    assert node.use(NEW, OTHER) == keys(NEW, 2) | keys(OTHER, 3, 4)
    assert node.stores(1, 1) == keys(NEW, 1, 2) | keys(OTHER, 3, 4)
    assert node.use(NEW) == keys(NEW, 1, 2)
    assert {(published.topic, published.rank) for published in node.published} == {("m", 0), ("m", 1), ("other", 2)}
    for engine in node.engines.all:
        engine.subscription.close()


def test_hybrid_model_events_are_forwarded_but_not_indexed(
    context: zmq.Context[zmq.Socket[bytes]],
) -> None:
    node, window = Node(context, "ipc:///one"), OLD.replace(group=1, window_tokens=8)
    events = [
        BlockStored(
            block_hashes=[5], parent_block_hash=None, token_ids=[1] * 4, block_size=4, medium="GPU", group_idx=group,
            kv_cache_spec_kind=kind,
        )
        for group, kind in enumerate(["full_attention", "sliding_window"])
    ]  # fmt: skip
    [engine] = node.engines.all
    engine.subscription.stream.live(0, encode(1.0, events))
    assert node.use(OLD, window) == set() and "KV-cache groups" in engine.unindexed_reason
    assert [published.events for published in node.published] == [events]
    engine.subscription.stream.live(1, encode(1.0, [BlockRemoved(block_hashes=[5], medium="GPU", group_idx=1)]))
    engine.subscription.stream.live(2, encode(1.0, [AllBlocksCleared()]))
    gone = [event for published in node.published[1:] for event in published.events]
    assert gone == [BlockRemoved(block_hashes=[5], medium="GPU", group_idx=group) for group in (1, 0)]
    engine.subscription.close()
