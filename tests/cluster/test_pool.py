"""Real agents that share their memory as one pool."""

from __future__ import annotations

import json
import random
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from p2pkv.cli.app import command
from p2pkv.client.cache import Cache
from p2pkv.store.disk import DiskStore
from tests.cluster.agents import AgentProcess, Cluster, eventually, visible
from tests.cluster.blocks import blocks_of, new_keys
from tests.cluster.pools import FORWARDED, LAYOUT, SIZE, fill, forward_some, serve

pytestmark = [pytest.mark.cluster]


@pytest.mark.parametrize("policy", ["reuse", "lru"])
def test_node_without_an_engine_adds_its_memory(cluster: Cluster, policy: str) -> None:
    busy, idle = cluster.start(2, settings={"store.eviction": policy})
    cluster.connected()
    cache, prompts = busy.open(LAYOUT), []

    def forwarded() -> bool:
        prompts.append(new_keys(10))
        serve(cache, prompts[-1])
        return busy.metric(FORWARDED) >= 50 * SIZE

    eventually(forwarded, 60.0, why="five prompts are forwarded")
    there = idle.open(LAYOUT)
    moved = [keys for keys in prompts if there.match(keys).local == len(keys)]
    assert moved
    visible(cache, moved[-1])
    assert serve(cache, moved[-1]) == 10


@pytest.mark.parametrize("quota", [{}, {"store.quotas": "default=48MiB"}])
def test_status_names_the_limit_that_loses_prompts(cluster: Cluster, quota: dict[str, str]) -> None:
    busy, _ = cluster.start(2, settings={"pool.bandwidth": "1MiB", **quota})
    cluster.connected()
    cache = busy.open(LAYOUT)

    def loses_prompts() -> bool:
        serve(cache, new_keys(10))
        return busy.metric("p2pkv_pool_throttled_bytes_total") > 150 * SIZE

    eventually(loses_prompts, 60.0, why="evictions are counted as throttled")
    output = CliRunner().invoke(command(), ["status", "--agent", f"127.0.0.1:{busy.http_port}"]).stdout
    status = " ".join(output.split())
    assert "the configured pool.bandwidth is used up (1 MB/s)" in status
    assert "the arena is full" not in status


def test_quotas_of_two_nodes_form_a_pool(cluster: Cluster) -> None:
    """The arenas never fill. Prompts keep moving after the peer's quota is used up, and evict no other tenant."""
    busy, idle = cluster.start(2, settings={"store.quotas": "blue=16MiB"})
    cluster.connected()
    cache, _ = (each.open(LAYOUT.replace(tenant="blue")) for each in (busy, idle))
    serve(other := idle.open(LAYOUT), kept := new_keys(100))
    eventually(lambda: serve(cache, new_keys(4)) == 0 and busy.metric(FORWARDED) > 80 * SIZE, 60.0)
    assert other.match(kept).local == 100
    eventually(lambda: 100 < idle.metric("p2pkv_blocks") <= 100 + 64)


def test_reader_borrows_a_prompt_and_hands_over_its_new_blocks(cluster: Cluster) -> None:
    home, reader = cluster.start(2)
    cluster.connected()
    at_home, at_reader = home.open(LAYOUT), reader.open(LAYOUT)
    fill(at_home, at_reader)

    def handed_over() -> bool:
        """A full home may reject a new prompt, so several conversations may be needed."""
        keys = new_keys(30)
        serve(at_home, keys[:20])
        eventually(lambda: at_reader.match(keys[:1]).anywhere or not at_home.match(keys[:1]).local, why="gossip")
        serve(at_reader, keys)
        return reader.metric('p2pkv_pool_moved_bytes_total{reason="returned"}') > 0

    eventually(handed_over, 60.0, why="the home takes a prompt's new blocks")
    assert reader.metric("p2pkv_pool_borrowed_prompts_total") > 0


@pytest.mark.parametrize("setting", [{"pool.enabled": "false"}, {"peer.rack": "other"}, {"store.eviction": "s3-fifo"}])
@pytest.mark.long
def test_only_members_in_the_same_rack_receive_blocks(cluster: Cluster, setting: dict[str, str]) -> None:
    busy, _ = cluster.start(2)
    [outsider] = cluster.start(1, seeds=(busy.address,), settings=setting)
    cluster.connected()
    cache = busy.open(LAYOUT)
    forward_some(busy, cache)
    fill(cache, cache)
    assert outsider.metric('p2pkv_arena_used_bytes{use="live"}') == 0


def test_node_of_another_tenant_receives_no_blocks(cluster: Cluster) -> None:
    busy, _, other = cluster.start(3)
    cluster.connected()
    other.open(LAYOUT.replace(tenant="blue"))
    cache = busy.open(LAYOUT)
    forward_some(busy, cache)
    fill(cache, cache)
    assert other.metric('p2pkv_arena_used_bytes{use="live"}') == 0


@pytest.mark.parametrize("fault", ["kill", pytest.param("stop_tree", marks=pytest.mark.long)])
def test_losing_a_node_during_moves_costs_only_hits(cluster: Cluster, fault: str) -> None:
    first, second, lost = cluster.start(3)
    cluster.connected()
    caches, rng = [first.open(LAYOUT), second.open(LAYOUT)], random.Random(4)
    prompts = [new_keys(40) for _ in range(30)]
    forward_some(first, caches[0])
    for turn in range(120):
        if turn == 60:
            getattr(lost, fault)()
        serve(rng.choice(caches), rng.choice(prompts)[: 10 + turn // 4])
    if fault == "stop_tree":
        lost.continue_tree()
    keys = new_keys(10)
    serve(caches[0], keys)
    visible(caches[1], keys)
    assert serve(caches[1], keys) == 10
    assert not any("Traceback" in agent.log() for agent in (first, second))


@pytest.mark.parametrize("pooled", [True, False])
def test_block_on_a_peers_disk_is_not_written_again(cluster: Cluster, tmp_path: Path, pooled: bool) -> None:
    def start(name: str, **options: Any) -> AgentProcess:
        disk = {"disk.path": tmp_path / name, "disk.capacity": "256MiB", "disk.write": "through"}
        return cluster.start(1, capacity="16MiB", settings=disk | {"pool.enabled": pooled}, **options)[0]

    def flood(cache: Cache) -> None:
        for _ in range(20):
            cache.put(new := new_keys(4), blocks_of(new, SIZE))

    def on_disk(observer: AgentProcess) -> bool:
        """Ask over HTTP, because a client's lookup would count as a use."""
        query = {"model": LAYOUT.model, "seq_hashes": [key.hex() for key in keys]}
        [nodes] = json.loads(observer.http("/query_by_hash", body=json.dumps(query).encode())[1]).values()
        found = nodes.get(holder.nodes()["self"]["node"])
        return bool(found and found["DISK"] == 4 * LAYOUT.block_tokens and not found["CPU"])

    holder = start("holder")
    at_holder, keys = holder.open(LAYOUT), new_keys(4)
    at_holder.put(keys, blocks_of(keys, SIZE))
    holder.wait_for_counter("p2pkv_disk_written_blocks_total", 4)
    eventually(lambda: flood(at_holder) or on_disk(holder), 60)
    reader = start("reader", seeds=(holder.address,))  # only now, because the holder would forward the flood to it
    cluster.connected()
    at_reader = reader.open(LAYOUT)
    eventually(lambda: on_disk(reader), 60)
    eventually(lambda: at_reader.match(keys).anywhere and at_reader.prefetch(keys) == [True] * 4, 60)
    for _ in range(10):  # slowly enough for every cold block to be written
        serve(at_reader, new_keys(8))
        eventually(lambda: not reader.metric("p2pkv_disk_waiting_blocks"))
    assert reader.terminate() == 0
    with closing(DiskStore.open(tmp_path / "reader", 256 << 20)) as disk:
        assert any(disk.present(LAYOUT.namespace, keys)) is not pooled


def with_disks(cluster: Cluster, tmp_path: Path, first: dict[str, str], write: str = "reused") -> list[AgentProcess]:
    agents: list[AgentProcess] = []
    for name in "ab":
        settings = {"disk.path": tmp_path / name, "disk.capacity": "256MiB", "disk.write": write}
        settings |= {} if agents else first
        agents += cluster.start(1, capacity="32MiB", settings=settings, seeds=tuple(each.address for each in agents))
    cluster.connected()
    return agents


@pytest.mark.parametrize("reused", [True, False])
def test_new_owner_writes_forwarded_blocks_if_they_were_reused(cluster: Cluster, tmp_path: Path, reused: bool) -> None:
    """The sender has reached its write limit, so the receiver has to write them."""
    busy, idle = with_disks(cluster, tmp_path, first={"disk.write_max_per_day": "1"})
    cache = busy.open(LAYOUT)

    def forwarded() -> bool:
        keys = new_keys(8)
        for _ in range(1 + reused):
            serve(cache, keys)
        return busy.metric(FORWARDED) >= 64 * SIZE

    eventually(forwarded, 60)
    eventually(lambda: bool(idle.metric("p2pkv_disk_written_blocks_total")) is reused)


@pytest.mark.long
def test_idle_node_adds_its_disk(cluster: Cluster, tmp_path: Path) -> None:
    """The sender has written all that it forwards, and its disk is the first to fill."""
    busy, idle = with_disks(cluster, tmp_path, first={}, write="all")
    idle.open(LAYOUT)
    cache, written = busy.open(LAYOUT), "p2pkv_disk_written_blocks_total"

    def forwarded() -> bool:
        serve(cache, new_keys(8))
        eventually(lambda: not any(each.metric("p2pkv_disk_waiting_blocks") for each in (busy, idle)))
        return busy.metric(FORWARDED) >= 320 * SIZE

    eventually(forwarded, 120)
    eventually(lambda: idle.metric(written) >= 160)


def test_block_that_a_peer_serves_from_its_disk_is_not_written_again(cluster: Cluster, tmp_path: Path) -> None:
    holder, reader = with_disks(cluster, tmp_path, first={})
    serve(holder.open(LAYOUT), keys := new_keys(20))
    assert holder.terminate() == 0  # which writes its memory to disk
    holder.arguments += ["--seed", reader.address]
    holder.launch()
    holder.ready()
    visible(cache := reader.open(LAYOUT), keys)
    assert serve(cache, keys) == serve(cache, keys) == 20
    query = json.dumps({"model": LAYOUT.model, "seq_hashes": [key.hex() for key in keys]}).encode()

    def in_memory(agent: AgentProcess) -> int:
        [nodes] = json.loads(reader.http("/query_by_hash", body=query)[1]).values()
        return nodes.get(agent.nodes()["self"]["node"], {}).get("CPU", 0)

    eventually(lambda: in_memory(holder), why="its copy in memory hides that on its disk")
    eventually(lambda: cache.put(new := new_keys(8), blocks_of(new, SIZE)) and not in_memory(reader), 60)
    assert reader.metric("p2pkv_disk_written_blocks_total") == 0


def test_recurrent_state_follows_its_prompt_to_a_node_without_an_engine(cluster: Cluster) -> None:
    busy, idle = cluster.start(2)
    cluster.connected()
    state = LAYOUT.replace(group=1, window_tokens=1)
    attention, states, prompts = busy.open(LAYOUT), busy.open(state), []

    def moved() -> bool:
        prompts.append(keys := new_keys(10))
        states.match(keys)
        serve(attention, keys)
        states.put(keys[-1:], blocks_of(keys[-1:], SIZE), deadline_ms=30_000)
        return busy.metric('p2pkv_pool_moved_bytes_total{reason="returned"}') > 0

    eventually(moved, 60.0, why="a checkpoint is handed over")
    there, anchors = idle.open(state), idle.open(LAYOUT)

    def resumable(keys: list[bytes]) -> bool:
        return there.match(keys[-1:]).local == 1 and anchors.match(keys).local == 10 and serve(there, keys[-1:]) == 1

    eventually(lambda: any(map(resumable, prompts)) or not moved(), 60.0, why="a prompt has arrived with its state")
