"""Follow docs/guide/kubernetes.md and docs/kubernetes.md. Each test continues where the previous one ended."""

from __future__ import annotations

import contextlib
import functools
import os
import re
import tarfile
from collections.abc import Iterator

import pytest

from tests.helm.charts import ROOT
from tests.kubernetes import cpu_vllm
from tests.kubernetes.engines import Engines
from tests.kubernetes.guide import Guide
from tests.kubernetes.kube import Kube, in_pod, until, workload
from tests.kubernetes.nodes import Nodes
from tests.kubernetes.release import Release

VLLM = os.environ.get("TEST_NODE_VLLM", "")
needs_vllm = pytest.mark.skipif(not VLLM, reason="NO VLLM: only the built-in cluster's nodes have it")
HEALTH_CHECK = """
import grpc, sys
from grpc_health.v1 import health_pb2, health_pb2_grpc

stub = health_pb2_grpc.HealthStub(grpc.insecure_channel(sys.argv[1]))
sys.exit(stub.Check(health_pb2.HealthCheckRequest(), timeout=20).status != health_pb2.HealthCheckResponse.SERVING)
"""


@pytest.fixture(scope="module")
def guide(kube: Kube, release: Release, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Guide]:
    yield Guide(kube, tmp_path_factory.mktemp("guide"))
    kube.kubectl("delete", "deployment/vllm", "service/vllm", "service/vllm-pods", "--ignore-not-found")
    kube.kubectl("delete", "pods", "-l", "app=vllm", "--now")


@contextlib.contextmanager
def serving(kube: Kube, nodes: Nodes, address: str = "p2pkv-router") -> Iterator[None]:
    """Send requests from the second node during the body. Assert that none fails and that outputs stay equal."""
    if not VLLM:
        yield
        return
    container = {"image": f"{kube.registry}/engine:1", "command": [*in_pod("load"), f"http://{address}/v1/completions"]}
    kube.apply(workload("Deployment", "load", container, nodeName=nodes.names[1]))
    try:
        kube.wait_for_rollout("deployment/load")
        [pod] = kube.pods("app=load")

        def completed() -> int:
            report = kube.query(pod)
            assert not report["errors"]
            return report["completed"]

        until(lambda: completed() >= 4, "each prompt has an output")
        yield
        during = completed()
        until(lambda: completed() > during, "the last request has ended")
        print(f"{during} requests succeeded; the slowest took {kube.query(pod)['slowest_s']:.1f} s")
    finally:
        kube.kubectl("delete", "deployment/load")


def test_install_shows_a_hit(guide: Guide, nodes: Nodes) -> None:
    hit = re.search(r"Hit: (\S+) read a block from (\S+),", guide.follow("Install"))
    assert hit and sorted(hit.groups()) == nodes.names


def test_agents_and_keepers_are_unprivileged(kube: Kube, release: Release) -> None:
    for component in ("agent", "keeper"):
        status = kube.exec(release.pods(component)[0], "cat", "/proc/1/status")
        assert "Uid:\t7841\t7841" in status and f"CapBnd:\t{0:016}" in status and "NoNewPrivs:\t1" in status


def test_doctor_accepts_the_agents_memory_limit(kube: Kube, release: Release) -> None:
    agent = release.pods()[0]
    kube.exec(agent, "p2pkv", "doctor")
    assert "of memory are available" not in kube.exec(agent, "p2pkv", "status")


def test_restricted_engines_share_blocks(engines: Engines) -> None:
    engines.assert_sharing("restricted")


@needs_vllm
def test_vllm_replicas_pass_verify(kube: Kube, guide: Guide) -> None:
    example = "examples/kubernetes/vllm.yaml"
    (guide.directory / example).parent.mkdir(parents=True)
    (guide.directory / example).write_text(cpu_vllm.adapt((ROOT / example).read_text(), kube.registry, VLLM))
    guide.follow("Start engines")


@needs_vllm
def test_connecting_the_running_deployment(kube: Kube, guide: Guide) -> None:
    assert "deployment.apps/vllm" in guide.follow("Connect your own engines")
    kube.wait_for_rollout("deployment/vllm")


@needs_vllm
def test_routers_join_the_cell(kube: Kube, release: Release) -> None:
    router = {"replicas": 2, "engines": "vllm.llm.svc:8000", "resources.requests.cpu": "100m"}
    others = {"maxUnavailable": 2, "config.router.ext_proc": "0.0.0.0:9002", "config.router.health": "0.0.0.0:9003"}
    release.upgrade({f"router.{name}": value for name, value in router.items()} | others)
    release.upgrade({"maxUnavailable": 1})
    pod = release.pods("router")[0]
    kube.exec(pod, "python3", "-c", HEALTH_CHECK, f"{pod['status']['podIP']}:9003")
    until(lambda: pod["status"]["podIP"] in release.peers(release.pods()[0]), "an agent sees the router")


def test_keys(guide: Guide) -> None:
    guide.follow("Keys")
    assert (guide.directory / "cell.keys").read_text()
    guide.follow("Argo CD and `helm template`")


def test_node_drain_loses_no_block_or_request(
    kube: Kube, guide: Guide, release: Release, engines: Engines, nodes: Nodes
) -> None:
    stored = engines.call(0, "put", "drained", 640)
    assert len(stored) == 640
    [drain, undo] = guide.remaining["Remove or reboot a node"]
    guide.remaining["Remove or reboot a node"] = [drain.replace("# or your node", f"; NODE={nodes.names[0]}"), undo]
    try:
        with serving(kube, nodes):
            for pod in kube.pods("app=vllm"):
                served = f'p2pkv_router_requests_total{{endpoint="http://{pod["status"]["podIP"]}:8000"}}'
                until(functools.partial(release.total, served, "router"), "each engine gets requests")
            guide.follow("Remove or reboot a node")
        # A retry hides from the client that its request hung or was aborted.
        assert not release.total("p2pkv_router_retries_total", "router"), "a router chose an engine that had stopped"
        assert engines.call(1, "get_local", "drained", 640) == stored
        if VLLM:
            kube.kubectl("scale", "deployment/vllm", "--replicas=1")  # saves the start of another engine
        guide.follow("Remove or reboot a node")
    finally:
        kube.kubectl("uncordon", nodes.names[0])


def test_support_bundle(kube: Kube, guide: Guide, release: Release) -> None:
    guide.follow("Collect diagnostics")
    with tarfile.open(guide.directory / "bundle.tar.gz") as bundle:
        assert bundle.getnames()
    kube.exec(release.pods()[0], "p2pkv", "support-bundle")  # the working directory is read-only


def test_upgrade_and_rollback_fail_no_request(kube: Kube, guide: Guide, release: Release, nodes: Nodes) -> None:
    agents = release.containers()
    with serving(kube, nodes):
        guide.follow("Upgrade and roll back")
        kube.wait_for_rollout("daemonset/p2pkv")
    assert len(release.containers() - agents) == 2


def test_cell_is_quiet_after_the_rollout(kube: Kube, release: Release) -> None:
    def count(event: str) -> float:
        return release.total(f'p2pkv_cell_events_total{{event="{event}"}}')

    nacks, frames = count("nacks_out"), count("frames_sent")
    until(lambda: count("frames_sent") > frames + 50, "the agents have sent more datagrams")
    assert count("nacks_out") - nacks <= 2
    for agent in release.pods():
        report = kube.exec(agent, "p2pkv", "doctor", "--cluster")
        assert "firewall" not in report and "retransmission" not in report, report


def test_uninstall_and_cleanup_leave_nothing(kube: Kube, guide: Guide, release: Release, nodes: Nodes) -> None:
    disk = {"config.disk.path": "/var/lib/p2pkv/disk", "config.disk.capacity": "256MiB"}
    release.upgrade(disk | {"router.replicas": 0, "maxUnavailable": 2})
    with serving(kube, nodes, "vllm:8000"):
        guide.follow("Uninstall")
        nodes.wait_until_freed()
    assert nodes.list_files("p2pkv/disk")
    guide.follow("Uninstall")
    assert not nodes.list_files("p2pkv")
    assert "p2pkv" not in kube.kubectl("get", "secrets,jobs,daemonsets,priorityclasses", "-o", "name")


def test_every_block_of_the_guide_ran(guide: Guide) -> None:
    skipped = [] if VLLM else ["Start engines", "Connect your own engines"]
    skipped.append("Arm nodes")  # it needs Docker and a registry
    skipped.append("Pod Security")  # it needs the reader's manifest; Engines runs the command on its own
    assert [heading for heading, left in guide.remaining.items() if left] == skipped
