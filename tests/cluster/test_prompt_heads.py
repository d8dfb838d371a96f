"""A prompt that outgrows the arena or its tenant's quota keeps its beginning."""

import time

import pytest

from p2pkv.agent.placement.prompt_heads import PromptHeads
from p2pkv.index.chain import Chain
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.store.quotas import Quotas
from tests.cluster.agents import Cluster, make_layout, visible
from tests.cluster.blocks import new_keys
from tests.unit.agent.tiers.prompts import LAYOUT, PAGE, put
from tests.unit.store.single_blocks import SingleBlockStore

SIZE = 65_536


@pytest.mark.cluster
@pytest.mark.parametrize(("capacity", "limit"), [("4MiB", {}), ("8MiB", {"store.quotas": "default=4MiB"})])
def test_prompt_that_outgrows_its_limit_keeps_its_beginning(
    cluster: Cluster, capacity: str, limit: dict[str, object]
) -> None:
    [agent] = cluster.start(capacity=capacity, settings=limit)
    cache = agent.open(make_layout(SIZE))
    for turn, batch in (120, 120), (120, 16), (10, 10):
        keys = new_keys(120)
        for end in range(turn, 121, turn):
            for at in range(cache.match(keys[:end]).local, end, batch):
                part = keys[at : min(end, at + batch)]
                cache.put(part, [bytes(SIZE)] * len(part), before=keys[:at], deadline_ms=30_000)
        assert cache.match(keys).local == 64, (turn, batch)
        cache.delete(keys)
    cache.put(keys := new_keys(96), [bytes(SIZE)] * 96, deadline_ms=30_000)
    assert cache.match(keys).local == 64, "without a lookup"


@pytest.mark.cluster
@pytest.mark.parametrize(("capacity", "limit"), [("4MiB", {}), ("16MiB", {"store.quotas": "default=4MiB"})])
def test_fetched_prompt_is_delivered_whole_and_keeps_its_beginning(
    cluster: Cluster, capacity: str, limit: dict[str, object]
) -> None:
    [holder] = cluster.start(capacity="64MiB", settings={"pool.enabled": "false"})
    [reader] = cluster.start(capacity=capacity, seeds=[holder.address], settings=limit)
    source, cache = holder.open(make_layout(SIZE)), reader.open(make_layout(SIZE))

    def offered(count: int) -> tuple[list[bytes], list[bytes]]:
        keys = new_keys(count)
        blocks = [key.ljust(SIZE) for key in keys]
        assert all(source.put(keys, blocks, deadline_ms=30_000))
        visible(cache, keys)
        return keys, blocks

    for batch in 160, 16:
        keys, blocks = offered(160)
        buffers = [bytearray(SIZE) for _ in keys]
        for at in range(0, 160, batch):
            assert all(cache.get_into(keys[at : at + batch], buffers[at : at + batch], 30_000))
        assert buffers == blocks
        assert cache.match(keys).local >= (64 if limit else 8), batch  # pinned blocks take up to half of the arena
    if limit:
        keys, _ = offered(96)
        assert all(cache.get_into(keys[:64], buffers[:64], 30_000))
        with cache.hold(keys[64:], deadline_ms=30_000):
            assert cache.match(keys).local == 64, "pinned blocks beyond the quota displace nothing"


def test_quota_evicts_the_ends_of_prompts_that_were_saved_together() -> None:
    store, order, quotas = SingleBlockStore(100 * PAGE), PromptOrder(), Quotas([f"default={14 * PAGE}"], 0, key="")
    namespace, one, other = store.register(LAYOUT), new_keys(8), new_keys(8)
    for keys in one, other:
        order.record(Chain.of(namespace, keys))
        put(store, namespace, keys)
    heads = PromptHeads(store, order, quotas, lambda prompt: False, time.monotonic)
    heads.protect_all(namespace, one[4:] + other[4:])
    assert quotas.excess(store) == {namespace: [other[7], other[6]]}
