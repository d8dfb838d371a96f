"""Full arenas without a disk survive upgrades, rollbacks and crashes. The tests share one release."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator

import pytest

from tests.kubernetes.engines import Engines
from tests.kubernetes.kube import MIB, Kube, name_of, until
from tests.kubernetes.nodes import SMALL_FILES_BYTES, Nodes
from tests.kubernetes.release import CAPACITY_BLOCKS, Release


@pytest.fixture(scope="module", autouse=True)
def installed(release: Release) -> None:
    release.install()
    until(release.is_joined, "the agents have joined")


@pytest.fixture(autouse=True)
def within_memory_requests(nodes: Nodes) -> Iterator[None]:
    with nodes.watch_memory():
        yield


@contextlib.contextmanager
def keeping_blocks(release: Release, engines: Engines, nodes: Nodes) -> Iterator[None]:
    """Fill the arenas. Assert that the body restarts both agents, keeps 99 % of the blocks, and needs one arena."""
    before, agents = engines.fill(), release.containers()
    yield
    until(lambda: len(release.containers() - agents) == 2, "both agents have restarted")
    assert release.is_joined(), "an agent is ready without its peer, whose address the DNS cache hides"
    kept = len(before & engines.read_filled())
    print(f"kept {kept} of {len(before)} blocks")
    assert kept >= 0.99 * len(before)
    assert nodes.shared_bytes(peak=True) == pytest.approx([CAPACITY_BLOCKS * MIB] * 2, abs=SMALL_FILES_BYTES)


def test_upgrade_and_rollback_keep_blocks(release: Release, engines: Engines, nodes: Nodes) -> None:
    keepers = release.containers("keeper")
    with keeping_blocks(release, engines, nodes):
        release.upgrade({"image.tag": "next", "config.peer.index_budget": "96MiB"})
    with keeping_blocks(release, engines, nodes):
        release.rollback()
    assert release.containers("keeper") == keepers


def test_displaced_agents_preempt_no_pod_and_keep_their_blocks(
    kube: Kube, release: Release, engines: Engines, nodes: Nodes
) -> None:
    old_agents = release.containers()

    def is_decided() -> bool:
        conditions = [each for pod in release.pods() for each in pod["status"].get("conditions", [])]
        is_displaced = any(each.get("reason") == "Unschedulable" for each in conditions)
        return is_displaced or len(release.containers() - old_agents) == 2

    with keeping_blocks(release, engines, nodes):
        with nodes.reserve_memory("pending", spare_bytes=-64 * MIB):
            kube.kubectl("rollout", "restart", "daemonset/p2pkv")
            until(is_decided, "a waiting pod has taken an agent's memory, or both agents have restarted")
            assert not any(pod["status"].get("nominatedNodeName") for pod in release.pods())
        kube.wait_for_rollout("daemonset/p2pkv")


def test_upgrade_that_replaces_keepers_keeps_blocks(release: Release, engines: Engines, nodes: Nodes) -> None:
    keepers = release.containers("keeper")
    with keeping_blocks(release, engines, nodes):
        release.upgrade({"image.tag": "next", "tolerations": [{"key": "example", "operator": "Exists"}]})
    assert not release.containers("keeper") & keepers


def test_killed_agents_keep_blocks_and_holds(release: Release, engines: Engines, nodes: Nodes) -> None:
    with keeping_blocks(release, engines, nodes):
        held = engines.call(0, "hold", "fill0")
        for agent in release.pods():
            nodes.kill(agent)
    assert len(engines.call(0, "put", "overwrite", CAPACITY_BLOCKS)) > CAPACITY_BLOCKS // 2
    assert engines.call(0, "release", "fill0") == held and len(held) == 8


def test_changed_capacity_starts_cold(kube: Kube, release: Release, engines: Engines, nodes: Nodes) -> None:
    engines.assert_sharing("before")
    release.upgrade({"config.store.capacity": "1280MiB"})
    for agent in release.pods():
        assert 'p2pkv_memory_cold_start{cause="new"} 1' in release.http(agent, "/metrics")
        assert re.search("cold start.*capacity", kube.kubectl("logs", name_of(agent)))
    engines.assert_sharing("resized")
    assert nodes.shared_bytes(peak=True) == pytest.approx([1280 * MIB] * 2, abs=SMALL_FILES_BYTES)


def test_uninstall_frees_memory_while_engines_run(release: Release, engines: Engines, nodes: Nodes) -> None:
    engines.assert_sharing("uninstall")
    assert min(nodes.shared_bytes()) > 0.9 * CAPACITY_BLOCKS * MIB
    release.uninstall()
    nodes.wait_until_freed()
