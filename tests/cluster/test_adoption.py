"""The memory tier of agent processes survives SIGTERM and SIGKILL, with its eviction order and retention leases."""

import json
import resource
import signal

import pytest
import typer

from p2pkv.agent.kept.runs import CRASHES_MAX
from p2pkv.cli.ops.status import status
from tests.cluster.admin_api import OPERATOR, ask, settings  # noqa: F401
from tests.cluster.agents import alive_peers, eventually, visible
from tests.cluster.event_streams import endpoints, here, numbers
from tests.cluster.kept_blocks import BLOCKS, CAPACITY, LAYOUT, SIZE, WAIT, assert_served, restart, store
from tests.cluster.readiness import wait_until_ready

pytestmark = [pytest.mark.cluster]


def status_text(agent, capsys):
    with pytest.raises(typer.Exit):
        status(f"127.0.0.1:{agent.http_port}")
    return capsys.readouterr().out


def test_blocks_and_leases_survive(cluster, capsys):
    events = dict(zip(("events.publish", "events.replay"), endpoints(cluster), strict=True))
    [agent] = cluster.start(keeper=True, capacity=CAPACITY, settings=events)
    assert agent.metric('p2pkv_memory_cold_start{cause="new"}') == 1
    assert "kept across restarts; cold start: " in status_text(agent, capsys)
    cache = agent.open(LAYOUT)
    retained, released, deleted = (store(cache, 10) for _ in range(3))
    cache.retain(retained[:5], lease_id="retained")
    cache.retain(released, lease_id="released")
    cache = restart(agent, signal.SIGTERM)
    cache.retain(retained[3:], lease_id="retained")
    cache.release("released")
    assert all(cache.delete(deleted))
    cache = restart(agent)
    assert_served(cache, retained + released)
    assert "kept across restarts; adopted 20 blocks" in status_text(agent, capsys)
    eventually(lambda: agent.metric("p2pkv_events_blocks") == 20)
    for _ in range(40):
        store(cache, 32)
    assert here(agent) & numbers(retained + released + deleted) == numbers(retained)
    agent.keeper.kill()
    eventually(lambda: agent.metric("p2pkv_memory_kept") == 0)
    assert "p2pkv-memory-not-kept" in status_text(agent, capsys)


def test_eviction_order_survives(cluster):
    [agent] = cluster.start(keeper=True, capacity=CAPACITY)
    cache = agent.open(LAYOUT)
    prompts = [store(cache, 23) for _ in range(12)]
    cache.match(prompts[0], **WAIT)
    for keys in prompts:  # in the store's own order, the heads are now older than the tails
        assert_served(cache, keys[10:])
    agent.metric("p2pkv_ready")  # the policy has seen the last lookup
    restart(agent)
    cache, gone = restart(agent), {}
    # An untrained policy evicts in LRU order only among prompts that have been idle for two seconds.
    eventually(lambda: agent.metric("p2pkv_uptime_seconds") > 2)
    for _ in range(2 * BLOCKS // 23):
        store(cache, 23)
        present = here(agent)
        for number, keys in enumerate(prompts):
            depth = len(present & numbers(keys))
            assert numbers(keys[:depth]) <= present, "a prompt loses its end first"
            if not depth:
                gone.setdefault(number)
    assert list(gone) == [*range(1, 12), 0]


def test_repeated_fatal_signals_cause_a_cold_start(cluster):
    [agent] = cluster.start(keeper=True, capacity=CAPACITY)
    keys = store(agent.open(LAYOUT), 4)
    for _ in range(CRASHES_MAX):
        assert here(agent) == numbers(keys)
        resource.prlimit(agent.pid, resource.RLIMIT_CORE, (0, 0))
        restart(agent, signal.SIGABRT)
    assert not here(agent) and agent.metric('p2pkv_memory_cold_start{cause="crashes"}') == 1
    assert "the previous agent crashed: Fatal Python error" in agent.log_path.read_text()


def test_full_pool_survives_a_rolling_restart_and_deleted_blocks_do_not(cluster, settings, tmp_path):  # noqa: F811
    def launch(name, *seeds):
        own = {"state_dir": tmp_path / name, "peer.hand_over_s": 30}
        return cluster.launch(keeper=True, capacity=CAPACITY, seeds=seeds, settings=settings | own).ready()

    def resume(agent, other):
        agent.arguments += ["--seed", other.address]
        agent.launch()
        agent.ready()
        cluster.connected()

    def stop(agent, other):
        assert agent.terminate() == 0
        agent.end()
        eventually(lambda: not alive_peers(other))

    first = launch("first")
    second = launch("second", first.address)
    cluster.connected()
    caches = [first.open(LAYOUT), second.open(LAYOUT)]
    for cache in caches * 20:
        store(cache, 32)

    def borrow():
        """A lookup that comes before the gossip would make the reader keep the prompt."""
        keys = store(caches[1], 8)
        query = json.dumps({"model": LAYOUT.model, "seq_hashes": [key.hex() for key in keys]}).encode()
        eventually(lambda: second.node.encode() in first.http("/query_by_hash", body=query)[1])
        caches[0].match(keys, **WAIT)
        caches[0].get_into(keys, [bytearray(SIZE) for _ in keys], **WAIT)
        return first.metric("p2pkv_pool_borrowed_bytes")

    remote, deleted = store(caches[1], 8), store(caches[1], 8)
    eventually(borrow, 60)
    assert first.pulls() + second.pulls()
    before = here(first) | here(second)
    assert len(before) > 1.6 * BLOCKS
    for agent, other in (second, first), (first, second):
        stop(agent, other)
        resume(agent, other)
    assert before <= here(first) | here(second) and "handing no blocks to peers" in first.log()
    assert first.metric("p2pkv_pool_borrowed_bytes") and numbers(deleted) <= here(second)
    visible(cache := first.open(LAYOUT), remote)
    assert_served(cache, remote)

    wait_until_ready(first)
    stop(second, first)
    cache.delete(deleted, **WAIT)
    resume(second, first)
    assert here(second) and not here(second) & numbers(deleted)
    assert ask(first, "/v1/evict", OPERATOR, everything=True, cell=True)[1]["confirmed"] == 2
    restart(second)
    assert not here(second)
