"""Engines and kept memory: no slot is reused under an engine, and the arena is registered once."""

import signal
from pathlib import Path

import pytest

from p2pkv.store.arena import MEMFD_NAME
from tests.cluster.agents import eventually
from tests.cluster.blocks import new_keys
from tests.cluster.transports import TCP
from tests.pages.fenced_engine import block_of
from tests.pages.restarts import (
    ACCESSES,
    FENCED,
    PATIENCE_S,
    PATIENT,
    SLOTS,
    Node,
    arena_descriptors,
    interrupt,
    kill_at_random,
    put,
)

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600)]


def test_accesses_that_outlast_a_shutdown_and_a_crash_are_safe(cluster):
    with Node(cluster) as node:
        node.call("fork")  # a child must not hold its parent's fence
        for access in ACCESSES:
            assert not interrupt(node, access, signal.SIGTERM, signal.SIGKILL), access
        assert node.call("counts").items() >= {"registrations": 1, "hold": 4, "load": 1}.items()


def test_every_access_is_unsafe_without_its_guard(cluster):
    with Node(cluster, "no-fence", "stale-directory") as node:
        for access in ACCESSES:
            assert interrupt(node, access, signal.SIGKILL, meanwhile=node.wait_unfenced), access


def test_lasting_hold_quarantines_only_its_own_slots(cluster):
    def hold(cache, keys):
        return cache.hold(put(cache, keys), **PATIENT)

    with Node(cluster) as node, node.cache() as cache, node.cache() as other:
        lasting = hold(cache, keys := new_keys(1))
        brief = [hold(other, new_keys(20)), hold(cache, new_keys(10))]
        for number, fenced in (signal.SIGTERM, 11), (signal.SIGKILL, 1):
            node.restart(number)
            brief.pop(0).release()
            eventually(lambda fenced=fenced: node.agent.metric(FENCED) == fenced, PATIENCE_S)
        cache.delete(keys, **PATIENT)
        put(cache, new_keys(2 * SLOTS))
        assert bytes(lasting.blocks[0]) == block_of(keys[0])
        lasting.release()
        node.wait_unfenced()


def test_an_idle_engine_frees_memory_that_is_no_longer_kept(cluster):
    def has_arena(pid):
        return arena_descriptors(pid) or MEMFD_NAME in Path(f"/proc/{pid}/maps").read_text()

    with Node(cluster) as node:
        child = node.call("fork")
        eventually(lambda: not has_arena(child), PATIENCE_S, why="a forked child does not keep the arena")
        node.agent.arguments[node.agent.arguments.index("--capacity") + 1] = "16MiB"
        node.restart()  # waits until the old arena is unmapped
        node.wait_reconnected()
        assert node.call("counts")["registrations"] == 2
        node.agent.kill()
        node.agent.keeper.kill()
        eventually(lambda: not has_arena(node.engine.pid), PATIENCE_S, why="the engine unmaps the arena")


def test_random_kills_give_no_wrong_byte(cluster):
    """``tests/scale/test_kills.py`` has more kills, also over NIXL."""
    assert kill_at_random(cluster, TCP, kills=2, seed=1)["fenced"]
