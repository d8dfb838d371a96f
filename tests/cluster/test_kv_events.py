"""Tests for the vLLM-compatible KV events that a real agent publishes."""

from __future__ import annotations

import os
import stat
from pathlib import Path

import pytest

from p2pkv.client import Cache
from tests.cluster.agents import AgentProcess, Cluster, eventually, make_layout
from tests.cluster.blocks import blocks_of, new_keys
from tests.cluster.event_streams import endpoints, here, numbers
from tests.cluster.kv_consumer import Consumer

pytestmark = [pytest.mark.cluster]

BLOCK = 65_536
LAYOUTS = [make_layout(BLOCK, model="one", hash_algo="sha256"), make_layout(BLOCK, model="two", hash_algo="xxhash")]


def start(cluster: Cluster, **settings: object) -> AgentProcess:
    publish, replay = endpoints(cluster)
    events = {"events.publish": publish, "events.replay": replay, "events.topic": "kv@10.0.0.5:8000@{model}"}
    return cluster.launch(capacity="8MiB", settings=events | settings).ready()


def put(cache: Cache, keys: list[bytes]) -> None:
    assert all(cache.put(keys, blocks_of(keys, BLOCK), deadline_ms=30_000))


def test_consumer_converges_despite_lost_messages(cluster: Cluster) -> None:
    """Store 600 blocks of two models in an arena that holds 128, and drop every third message."""
    agent = start(cluster)
    caches = [agent.open(layout) for layout in LAYOUTS]
    with Consumer(*endpoints(cluster), topic="kv@") as consumer:
        # ZeroMQ drops messages that are published before the subscription arrives.
        eventually(lambda: put(caches[0], new_keys(1)) or consumer.sub.poll(100), why="the consumer is subscribed")
        for turn in range(60):
            put(caches[turn % 2], new_keys(10))
            assert consumer.sub.poll(10_000)
            consumer.read(lose=lambda number: number % 3 == 1)

        def equal() -> bool:
            consumer.replay(consumer.last + 1)
            return consumer.blocks["CPU"] == here(agent)

        eventually(equal, why="the consumer's blocks match the agent's")
        assert len(consumer.blocks["CPU"]) > 100 and consumer.missed
        assert agent.metric("p2pkv_events_blocks") == len(consumer.blocks["CPU"])


def test_disk_blocks_are_published_as_storage_across_restart(cluster: Cluster, tmp_path: Path) -> None:
    disk = {"disk.path": tmp_path, "disk.capacity": "64MiB", "disk.write": "all", "state_dir": tmp_path / "state"}
    agent, keys = start(cluster, **disk), new_keys(300)
    with Consumer(*endpoints(cluster)) as consumer:
        cache = agent.open(LAYOUTS[0])
        for at in range(0, 300, 10):
            put(cache, keys[at : at + 10])
            written = agent.metric("p2pkv_disk_written_blocks_total") + 50
            eventually(lambda at=at, written=written: written >= at or agent.metric("p2pkv_disk_waiting_blocks") == 0)  # type: ignore[misc]

        def complete() -> bool:
            consumer.read()
            return (
                consumer.blocks["CPU"] == here(agent) and len(consumer.blocks["CPU"] | consumer.blocks["STORAGE"]) > 200
            )

        eventually(complete)
        assert not consumer.blocks["CPU"] & consumer.blocks["STORAGE"]
        before = set().union(*consumer.blocks.values())
        last = consumer.last
        assert agent.terminate() == 0
        eventually(lambda: consumer.read() or not consumer.blocks, why="shutdown clears all blocks")
        assert consumer.last > last
        agent.launch()
        agent.ready().open(LAYOUTS[0])
        eventually(lambda: consumer.begin() or consumer.blocks["STORAGE"], why="disk blocks are republished")
        assert consumer.last < last and consumer.blocks["STORAGE"] <= numbers(keys)
        assert len(consumer.blocks["STORAGE"]) > 0.9 * len(before)


def test_unix_sockets_for_events_admit_the_users_of_the_engine_socket(cluster: Cluster) -> None:
    start(cluster, **{"engine.socket_mode": "0660", "engine.socket_group": os.getgid()})
    for endpoint in endpoints(cluster):
        assert stat.S_IMODE(os.stat(endpoint.removeprefix("ipc://")).st_mode) == 0o660


def test_agent_without_pyzmq_says_what_to_install(cluster: Cluster) -> None:
    hidden = "import sys; sys.modules['zmq'] = None; from p2pkv.cli import main; main()"
    settings = {"events.publish": endpoints(cluster)[0]}
    agent = cluster.launch(settings=settings, program=["-c", hidden, "agent"])
    assert agent.wait() == 2
    assert "KV events need pyzmq" in agent.log() and "pip install 'pyzmq" in agent.log()
