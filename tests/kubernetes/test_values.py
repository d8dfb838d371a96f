"""Releases with other values. Each test combines several, because an installation takes a while."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from tests.helm.charts import CHART, ROOT, flags, one
from tests.kubernetes.engines import Engines
from tests.kubernetes.kube import Kube, in_pod, name_of, until
from tests.kubernetes.nodes import Nodes
from tests.kubernetes.release import Release
from tests.unit.gossip.certificates import Authority

SMALL = {"config.store.capacity": "128MiB", "drainSeconds": 0}
CONSUME = """
import sys
with Consumer(f"{sys.argv[1]}:5557", f"{sys.argv[1]}:5558", topic="kv@p2pkv@Qwen/Qwen3-8B") as consumer:
    consumer.replay()
    if not (consumer.blocks["GPU"] == consumer.blocks["CPU"] == {77} and 77 in consumer.tokens):
        sys.exit()
    from p2pkv.client import AgentClient, Layout
    layout = Layout(
        model="Qwen/Qwen3-8B", revision="r", kv_dtype="float16", block_tokens=16, block_bytes=4096, hash_algo="sha256"
    )
    cache, key = AgentClient().open(layout, deadline_ms=20_000), (77).to_bytes(32, "big")
    for _ in range(60):  # events are lost until the subscription has reached the agent
        cache.delete([key], deadline_ms=20_000)
        cache.put([key], [bytes(4096)], deadline_ms=20_000)
        if consumer.sub.poll(1000):
            print("relayed")
            break
    else:
        sys.exit("no live event arrived")
"""


@pytest.fixture(autouse=True)
def uninstalled(release: Release) -> Iterator[None]:
    yield
    release.uninstall()


def test_helm_test_needs_an_agent(kube: Kube, release: Release, nodes: Nodes) -> None:
    release.install(SMALL | {"nodeSelector": {"kubernetes.io/hostname": "none"}})
    assert kube.attempt("helm", "test", "p2pkv", "-n", "llm").returncode != 0
    assert "no agent" in kube.kubectl("logs", "p2pkv-test").lower()
    release.upgrade({"nodeSelector": kube.get("node", nodes.names[0])["metadata"]["labels"]})
    kube.run("helm", "test", "p2pkv", "-n", "llm", "--logs")


def test_nixl_with_memlock_on_the_host_network(kube: Kube, release: Release, engines: Engines) -> None:
    release.install(SMALL | {"maxUnavailable": 2})  # the upgrade changes the user of agents and keepers
    node_ids, unrelated = release.node_ids(), "/var/lib/p2pkv/of-others"
    kube.exec(release.pods()[0], "touch", unrelated)
    release.upgrade({"config.transport.kind": "nixl", "memlock": True, "hostNetwork": True})
    agent = release.pods()[0]
    assert release.node_ids() == node_ids
    assert kube.exec(agent, "stat", "--format=%u", "/var/lib/p2pkv/identity.json", unrelated).split() == ["0", "7841"]
    assert f"CapEff:\t{1 << 14:016x}" in kube.exec(agent, "cat", "/proc/1/status"), "expected only CAP_IPC_LOCK"
    log = kube.kubectl("logs", name_of(agent))
    assert "NIXL process" in log and "is ready" in log
    engines.assert_sharing("nixl")


def test_lock_memory_locks_the_arena_or_names_the_cause(kube: Kube, release: Release) -> None:
    """The arena fits the usual limit of 8 MiB, because CAP_IPC_LOCK has no effect in a user namespace."""
    release.install(SMALL | {"config.store.capacity": "8MiB", "config.store.lock_memory": True})
    agent = release.pods()[0]
    assert re.search(r"VmLck:\s+8192 kB", kube.exec(agent, "cat", "/proc/1/status"))
    if (limit := kube.exec(agent, "sh", "-c", "ulimit -l").strip()) == "unlimited" or int(limit) >= 128 << 10:
        return
    kube.run("helm", "upgrade", "p2pkv", str(CHART), "-n", "llm", "--reuse-values", *flags([], SMALL))
    logs = "kubectl", "-n", "llm", "logs", "-l", "app.kubernetes.io/component=agent", "--ignore-errors"
    until(lambda: "CAP_IPC_LOCK" in kube.attempt(*logs).stdout, "an agent refuses to start")


def test_tls_without_keepers(kube: Kube, release: Release, engines: Engines, tmp_path: Path) -> None:
    authority = Authority(tmp_path, "authority")
    certificate, key = authority.issue("p2pkv-peers.llm.svc")
    files = f"--from-file=tls.crt={certificate},tls.key={key},ca.crt={authority.path}"
    kube.kubectl("create", "secret", "generic", "mine", files)
    release.install(SMALL | {"tls.secret": "mine", "tls.http": True, "keeper.enabled": False})
    kube.exec(release.pods()[0], "p2pkv", "status")
    engines.assert_sharing("tls")


def test_llm_d_example_relays_events_and_needs_the_group(kube: Kube, release: Release) -> None:
    release.install(SMALL, presets=("llm-d",))
    example = (ROOT / "examples" / "kubernetes" / "vllm-llm-d-relay.yaml").read_text()
    objects = yaml.safe_load_all(example.replace("image: p2pkv:", f"image: {kube.registry}/p2pkv:"))
    spec = one(list(objects), "Deployment")["spec"]["template"]["spec"] | {"terminationGracePeriodSeconds": 0}
    engine, image = spec["containers"][0], f"{kube.registry}/p2pkv:next"
    at = engine["command"].index("vllm")
    engine["command"][at : at + 1] = in_pod("kv_events")
    engine.update(image=image, resources=None, startupProbe=None, readinessProbe=None)
    kube.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "llm-d"}, "spec": spec})
    kube.kubectl("wait", "pod/llm-d", "--for=condition=Ready", "--timeout=5m")
    pod = kube.get("pod/llm-d")
    consumer = (ROOT / "tests" / "cluster" / "kv_consumer.py").read_text() + CONSUME
    address = f"tcp://{pod['status']['podIP']}"
    until(lambda: "relayed" in kube.exec(pod, "python3", "-c", consumer, address), "the block is in both tiers")

    stranger = "setpriv", "--reuid=2000", "--regid=2000", "--clear-groups"
    with pytest.raises(AssertionError, match=r"group 7841 .* supplementalGroups"):
        kube.exec(pod, *stranger, *in_pod("kv_events"), "serve", "model", "--kv-events-config", "{}")
    kube.kubectl("delete", "pod/llm-d")
