"""Real agents with more blocks than their index budget allows announce a sample, and still find prefixes."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from p2pkv.client import Cache
from p2pkv.config import Config, Peer
from p2pkv.index.hashing import VllmHasher, index_keys, unpack_keys
from p2pkv.index.vllm_hashes import pack_tokens
from p2pkv.query.types import PromptQuery
from p2pkv.scheduler.routing.observer import Observer
from p2pkv.types import Layout, mix64
from tests.cluster.admin_api import OPERATOR, drained
from tests.cluster.agents import AgentProcess, Cluster, eventually, make_layout
from tests.cluster.blocks import blocks_of, new_keys
from tests.cluster.queries import ask
from tests.cluster.warming import warmed

pytestmark = [pytest.mark.cluster]

BLOCK = 4_096
BLOCKS = 6_000
BUDGET = {"peer.index_budget": "64KiB"}
SHARE = 1_024
"""The number of entries that a full node may announce under that budget while its peers are empty."""
HASHER = VllmHasher("sha256", "7")
LAYOUT = make_layout(BLOCK, model="sampled", hash_algo="sha256", hash_seed=HASHER.none_hash.hex())
TOKENS = list(range(16 * 1_200))
PROMPT = list(HASHER.block_hashes(TOKENS, 16))
STORED = PROMPT[:1_000]


def put(cache: Cache, keys: Sequence[bytes]) -> None:
    for first in range(0, len(keys), 250):
        assert all(
            cache.put(keys[first : first + 250], blocks_of(keys[first : first + 250], BLOCK), deadline_ms=30_000)
        )


def read(cache: Cache, keys: Sequence[bytes]) -> None:
    buffers = [bytearray(BLOCK) for _ in keys]
    assert all(cache.get_into(keys, buffers, deadline_ms=30_000))
    assert buffers == blocks_of(keys, BLOCK)


def announced(owner: AgentProcess, keys: Sequence[bytes], layout: Layout = LAYOUT) -> list[int]:
    """Return the positions of the keys that an agent's current stride selects."""
    limit = int((1 << 32) / owner.metric("p2pkv_index_stride"))
    return [at for at, key in enumerate(unpack_keys(index_keys(layout.namespace, keys))) if mix64(key) >> 32 < limit]


def settle(owner: AgentProcess, *readers: AgentProcess) -> int:
    """Wait until the owner samples and the readers know its stride. Return the prefix that they find."""

    def found() -> int:
        if owner.metric("p2pkv_index_stride") == 1:
            return 0
        expected = announced(owner, STORED)[-1] + 1
        return expected * all(cache.match(PROMPT).anywhere == expected for cache in caches)

    caches = [reader.open(LAYOUT) for reader in readers]
    return eventually(found, 30, why="the readers find the prefix up to its last announced block")


def start(cluster: Cluster, **settings: object) -> tuple[AgentProcess, AgentProcess, int]:
    """Start an owner of too many blocks and a reader. Also return the length of the prefix that the reader finds."""
    [owner] = cluster.start(settings=BUDGET | settings)
    put(owner.open(LAYOUT), keys := [*new_keys(BLOCKS - len(STORED)), *STORED])
    eventually(lambda: len(announced(owner, keys)) <= SHARE, 30, why="the stride is final, because the sample fits")
    [reader] = cluster.start(seeds=(owner.address,), settings=BUDGET | settings)
    return owner, reader, settle(owner, reader)


def test_lookups_and_fetches_find_a_sampled_prefix(cluster: Cluster) -> None:
    owner, reader, found = start(cluster)
    assert found > 900
    assert reader.metric("p2pkv_index_entries") <= SHARE
    assert reader.metric("p2pkv_index_bytes") <= reader.metric("p2pkv_index_budget_bytes") == 64 << 10
    assert owner.open(LAYOUT).match(PROMPT).local == len(STORED), "local lookups stay exact"
    [plan] = ask(reader, "/v1/plan", model="sampled", token_ids=TOKENS)
    assert plan["stop"] == found
    cache = reader.open(LAYOUT)
    for first in range(0, found, 3):  # most batches have no announced block
        read(cache, STORED[first : min(found, first + 3)])


def test_read_without_a_lookup_finds_a_sampled_prefix(cluster: Cluster) -> None:
    owner, _, found = start(cluster)
    [fresh] = cluster.start(seeds=(owner.address,), settings=BUDGET)
    cache = fresh.open(LAYOUT)
    # Unlike a lookup, a plan does not record the sources that it finds.
    eventually(lambda: ask(fresh, "/v1/plan", model="sampled", token_ids=TOKENS)[0]["stop"] == found, 30)
    read(cache, STORED[:found])


def test_queries_and_routers_find_a_sampled_prefix(cluster: Cluster) -> None:
    owner, reader, found = start(cluster)
    rows = ask(reader, "/v1/score", model="sampled", token_ids=TOKENS)["candidates"]
    assert {row["node"]: (row["depth"], row["fetch_blocks"]) for row in rows} == {
        owner.node: (found, 0),
        reader.node: (0, found),
    }

    async def route() -> None:
        router = Observer(Config(peer=Peer(port=0, seeds=(owner.address,), index_budget="64KiB")))
        await router.start()
        try:
            async with asyncio.timeout(30):
                while (match := router.lookup(PromptQuery(model="sampled"), pack_tokens(TOKENS))).reach < found:
                    await asyncio.sleep(0.01)
        finally:
            await router.stop()
        assert (match.reach, match.nodes) == (found, {int(owner.node, 16): (found, (0, found, 0, 0))})

    asyncio.run(route())


def test_sampling_is_reported(cluster: Cluster) -> None:
    owner, reader, _ = start(cluster)
    assert owner.log().count("this node announces only 1 in") == 1
    assert (reader.metric("p2pkv_index_stride"), reader.metric("p2pkv_index_sampling_peers")) == (1, 1)
    command = [sys.executable, "-m", "p2pkv.cli", "status", "--agent", f"127.0.0.1:{reader.http_port}"]
    assert "index is sampled for 1 of 2 nodes" in subprocess.run(command, capture_output=True, text=True).stdout


def test_sampled_disk_is_read_while_memory_stays_exact(cluster: Cluster, tmp_path: Path) -> None:
    disk = {"disk.path": tmp_path, "disk.capacity": "512MiB", "disk.write": "through", "store.extent": "64KiB"}
    [owner] = cluster.start(capacity="512KiB", settings=BUDGET | disk)
    cache, keys = owner.open(LAYOUT), [*STORED, *new_keys(BLOCKS - len(STORED))]
    for first in range(0, BLOCKS, 50):
        put(cache, keys[first : first + 50])
        eventually(lambda: owner.metric("p2pkv_disk_written_blocks_total") >= first + 50, 30)  # noqa: B023
    [reader] = cluster.start(seeds=(owner.address,), settings=BUDGET)
    found, remote = settle(owner, reader), reader.open(LAYOUT)
    eventually(lambda: all(remote.match([key]).anywhere for key in keys[-20:]), 30, why="memory is announced in full")
    for first in range(0, found, 20):
        read(remote, STORED[first : min(found, first + 20)])


def test_inferred_block_that_is_absent_is_a_miss(cluster: Cluster) -> None:
    owner, reader, found = start(cluster)
    hole = min(set(range(found)) - set(announced(owner, STORED)))
    cache = reader.open(LAYOUT)
    assert cache.delete([STORED[hole]]) == [True], "a delete reaches a holder that does not announce the block"
    buffers = [bytearray(BLOCK) for _ in range(found)]
    assert cache.get_into(STORED[:found], buffers, deadline_ms=30_000) == [at != hole for at in range(found)]


def test_recurrent_state_is_not_inferred(cluster: Cluster) -> None:
    owner, reader, _ = start(cluster)
    layout = make_layout(BLOCK, model="recurrent", window_tokens=1)
    put(owner.open(layout), keys := new_keys(200))
    cache = reader.open(layout)
    eventually(
        lambda: [at for at, where in enumerate(cache.match(keys).present) if where] == announced(owner, keys, layout),
        30,
    )


def test_warm_up_fetches_unannounced_blocks(cluster: Cluster) -> None:
    _, reader, _ = start(cluster)
    state = warmed(reader, 2_000 * BLOCK)
    assert (state.blocks_pulled, state.blocks_failed) == (2_000, 0)


def test_drain_does_not_trust_inferred_copies(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "tokens").write_text(f"operator alice {OPERATOR}\n")
    owner, leaving, _ = start(cluster, **{"http.tokens": tmp_path / "tokens"})
    keys = new_keys(600)
    put(owner.open(LAYOUT), [keys[at] for at in announced(owner, keys)])
    cache = leaving.open(LAYOUT)
    eventually(lambda: cache.match(keys).anywhere > 300, 30, why="the index infers blocks that the owner lacks")
    put(cache, keys)
    eventually(lambda: leaving.metric("p2pkv_index_stride") > 1, 30, why="the leaving node samples too")
    assert leaving.http("/v1/drain", body=json.dumps({"top_bytes": 1 << 30}).encode(), token=OPERATOR)[0] == 200
    reply = drained(leaving)
    # The owner may raise its stride meanwhile. The drain then no longer counts the copies that it stops announcing.
    assert reply["came"] > len(keys) // 2, reply
    assert owner.open(LAYOUT).match(keys).local == len(keys)


def test_full_node_borrows_a_sampled_prefix(cluster: Cluster) -> None:
    owner, _, found = start(cluster)
    [full] = cluster.start(capacity="512KiB", seeds=(owner.address,), settings=BUDGET | {"store.extent": "64KiB"})
    cache = full.open(LAYOUT)
    # A lookup that finds no holder would make this node the prompt's home.
    eventually(lambda: ask(full, "/v1/plan", model="sampled", token_ids=TOKENS)[0]["stop"], 30)
    assert cache.match(STORED[:found]).anywhere
    full.wait_for_counter("p2pkv_pool_borrowed_prompts_total", 1)
