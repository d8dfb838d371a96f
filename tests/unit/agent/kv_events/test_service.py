"""Tests of the KV events thread under queue overflow and unexpected errors."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from p2pkv.agent.kv_events import service as module
from p2pkv.agent.kv_events.service import KvEvents
from p2pkv.config import Engine, Events
from p2pkv.index.hashing import pack_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.types import Layout, Tier
from tests.cluster.agents import eventually
from tests.cluster.kv_consumer import Consumer
from tests.unit.index.keys_oracle import index_key

LAYOUT = Layout(model="m", revision="r", kv_dtype="f", block_tokens=16, block_bytes=1, hash_algo="sha256")
ANY = "tcp://127.0.0.1:0"


class Node:
    def __init__(self) -> None:
        self.index = PrefixIndex()
        layouts: Any = SimpleNamespace(in_use=[LAYOUT], advertised=[LAYOUT])
        settings = Events(publish=ANY, replay=ANY)
        self.events = KvEvents(
            settings, tiers=partial(self.index.tiers, 0), layouts=layouts, on_hbm=lambda *_: None, engine=Engine()
        )

    def set_tier(self, tier: Tier, *blocks: int) -> None:
        """Move blocks to a tier in the index and notify the KV events thread, as the agent does."""
        keys = [index_key(LAYOUT.namespace, block.to_bytes(32, "big")) for block in blocks]
        self.index.apply(0, pack_keys(keys), tier)
        self.events.on_blocks_changed(keys, [(keys, [LAYOUT.namespace] * len(keys))] if tier != Tier.GONE else [])


@pytest.fixture
def node() -> Iterator[Node]:
    made = Node()
    yield made
    made.events.stop()


def test_removals_are_published_despite_queue_overflow(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    assert node.events.publisher is not None
    with Consumer(node.events.publisher.endpoint, node.events.publisher.replay_endpoint) as consumer:

        def expect(*blocks: int) -> None:
            eventually(lambda: consumer.replay(consumer.last + 1) or consumer.blocks["CPU"] == {*blocks})

        node.set_tier(Tier.DRAM, 1, 2, 3)
        expect(1, 2, 3)
        monkeypatch.setattr(module, "WAITING_MAX", 0)
        node.set_tier(Tier.GONE, 2)
        node.set_tier(Tier.DRAM, 4, 5)
        expect(1, 3)
        assert node.events.missed == 2
        monkeypatch.undo()
        node.set_tier(Tier.DRAM, 6)
        expect(1, 3, 6)


def test_thread_continues_after_unexpected_error(
    node: Node, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(module, "LAYOUTS_MS", 1)
    assert node.events.publisher is not None
    with Consumer(node.events.publisher.endpoint, node.events.publisher.replay_endpoint) as consumer:
        with monkeypatch.context() as patch:
            patch.setattr(node.events.published_state, "update", None)
            node.set_tier(Tier.DRAM, 1)
            eventually(lambda: "unexpected error in the KV events thread" in caplog.text)
        node.set_tier(Tier.DRAM, 2)
        eventually(lambda: consumer.replay(consumer.last + 1) or 2 in consumer.blocks["CPU"])
