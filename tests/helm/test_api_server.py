"""Install and upgrade the chart against a real API server, which must accept every object and keep the cell key."""

from __future__ import annotations

import base64
import runpy
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
import yaml

from p2pkv.agent.http.auth import Tokens
from p2pkv.gossip.auth import keyfile
from tests.helm.api_server import ApiServer
from tests.helm.charts import CHART, PATH, PRESETS, PRODUCTION_ROUTER, ROOT, ROUTER, flags, helm, one, program, render
from tests.unit.docs.fences import blocks
from tests.upgrade.releases import extract


@pytest.fixture(scope="module")
def server() -> Iterator[ApiServer]:
    for name in ("helm", "etcd", "kube-apiserver"):
        program(name)
    with ApiServer() as made:
        yield made


def release(server: ApiServer, command: str, *words: str, files: Sequence[str] = (), **values: Any) -> str:
    done = helm(command, "--namespace", "llm", *words, *flags([*files], values), env=server.environment)
    assert done.returncode == 0, done.stderr + done.stdout
    return done.stdout


@pytest.mark.parametrize("preset", PRESETS)
def test_preset_installs_and_prints_notes(server: ApiServer, preset: str) -> None:
    name = f"try-{preset.replace('+', '-')}"
    notes = release(server, "install", name, str(CHART), "--create-namespace", files=PRESETS[preset])
    assert f"rollout status daemonset/{name}" in notes and "examples/kubernetes/vllm.yaml" in notes
    assert "DRANET" not in notes
    if preset == "rdma-dra":
        assert "DRANET" in release(server, "upgrade", name, str(CHART), files=PRESETS[preset], hostNetwork=True)
    release(server, "uninstall", name)


def test_upgrade_from_the_trial_gives_the_production_preset(server: ApiServer) -> None:
    release(server, "install", "p2pkv", str(CHART), "--create-namespace", files=PRESETS["minimal"])
    notes = release(server, "upgrade", "p2pkv", str(CHART), "--reset-then-reuse-values", files=PRESETS["vllm-nvme"])
    upgraded = server.get("/apis/apps/v1/namespaces/llm/daemonsets/p2pkv")["spec"]["template"]
    release(server, "uninstall", "p2pkv")
    fresh = one(render(files=PRESETS["vllm-nvme"]), "DaemonSet")["spec"]["template"]
    assert upgraded["spec"]["affinity"] == fresh["spec"]["affinity"]
    assert upgraded["metadata"]["annotations"] == fresh["metadata"]["annotations"]
    assert "WARNING" not in notes


def test_a_released_trial_with_a_large_arena_can_still_be_upgraded(server: ApiServer) -> None:
    released = extract("1.3.0") / "helm" / "p2pkv"
    large = {"config.store.capacity": "240GiB"}
    release(server, "install", "grown", str(released), "--create-namespace", files=PRESETS["minimal"], **large)
    notes = release(server, "upgrade", "grown", str(CHART), "--reset-then-reuse-values")
    assert "memoryOverhead=auto" in notes
    assert "240GiB on every node" in notes
    release(server, "uninstall", "grown")


def test_notes_warn_about_values_that_work_only_on_some_clusters(server: ApiServer) -> None:
    values = {"rdma.resource": "rdma/a", "config.shared.url": "s3://kv", "diskVolume": {"emptyDir": {}}}
    values |= {"config.peer.host": "127.0.0.1", "memoryOverhead": "1MiB"}
    notes = release(server, "install", "doubtful", str(CHART), "--create-namespace", **values)
    repairs = {"memlock": True, "networkPolicy.egress": [{}], "config.disk.path": "/data/p2pkv"}
    repairs |= {"config.peer.host": "0.0.0.0", "memoryOverhead": "auto"}
    assert "the agent's own process" in notes
    assert [field for field in repairs if field not in notes] == []
    assert "WARNING" not in release(server, "upgrade", "doubtful", str(CHART), **values | repairs)
    release(server, "uninstall", "doubtful")


def test_a_production_router_is_accepted(server: ApiServer) -> None:
    release(server, "install", "routed", str(CHART), "--create-namespace", **ROUTER)
    release(server, "upgrade", "routed", str(CHART), **PRODUCTION_ROUTER)
    assert server.get("/api/v1/namespaces/llm/services/routed-p2pkv-router")["spec"]["type"] == "LoadBalancer"
    release(server, "uninstall", "routed")


def test_notes_warn_about_non_headless_service(server: ApiServer, tmp_path: Path) -> None:
    program("kubectl")
    release(server, "install", "warned", str(CHART), "--create-namespace")
    run_script(server, tmp_path, "kubectl -n llm create service clusterip virtual --tcp=8000")
    run_script(server, tmp_path, "kubectl -n llm create service clusterip headless --clusterip=None")
    for engines, warns in (("virtual.llm.svc:8000", True), ("virtual:1-8", True), ("headless.llm.svc:8000", False)):
        notes = release(server, "upgrade", "warned", str(CHART), **ROUTER | {"router.engines": engines})
        assert ("is not headless" in notes) == warns
    release(server, "uninstall", "warned")


def secrets(server: ApiServer, namespace: str = "llm") -> list[dict[str, str]]:
    return [server.get(f"/api/v1/namespaces/{namespace}/secrets/p2pkv-{name}")["data"] for name in ("keys", "tokens")]


def assert_valid(made: list[dict[str, str]], folder: Path) -> None:
    """Assert that an agent accepts the contents of the two Secrets."""
    keys, tokens = made
    (folder / "keys").write_bytes(base64.b64decode(keys["keys"]))
    assert len(keyfile.read(folder / "keys")) == 1
    (folder / "tokens").write_bytes(base64.b64decode(tokens["tokens"]))
    Tokens(str(folder / "tokens"))
    assert (folder / "tokens").read_text().startswith("operator kubectl ")


def test_repeated_syncs_keep_the_keys(server: ApiServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program("kubectl")
    run_script(server, tmp_path, "kubectl create namespace synced")
    made = []
    for tag in "a", "b":
        objects = render({"image.tag": tag})
        hooks = [each for each in objects if "helm.sh/hook" in each["metadata"].get("annotations", {})]
        (tmp_path / "hooks.yaml").write_text(yaml.safe_dump_all(hooks))
        run_script(server, tmp_path, "kubectl -n synced apply -f hooks.yaml")
        # The server runs no pods, so the test runs the Job's program with its service account.
        [pod] = [each["spec"]["template"]["spec"] for each in hooks if each["kind"] == "Job"]
        run_script(server, tmp_path, f"kubectl -n synced create token {pod['serviceAccountName']} > token")
        (tmp_path / "namespace").write_text("synced")
        shutil.copy(server.directory / "certificates" / "apiserver.crt", tmp_path / "ca.crt")
        monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
        monkeypatch.setenv("KUBERNETES_SERVICE_PORT", server.url.rpartition(":")[2])
        create_secrets = runpy.run_path(str(CHART / "files" / "create_secrets.py"))["main"]
        arguments = pod["containers"][0]["args"]
        create_secrets(arguments, tmp_path)
        made.append(secrets(server, "synced"))
    assert made[0] == made[1]
    assert_valid(made[0], tmp_path)
    (tmp_path / "namespace").write_text("default")
    with pytest.raises(SystemExit, match="HTTP 403"):
        create_secrets(arguments, tmp_path)


def test_upgrade_replaces_a_priority_class_that_preempts(server: ApiServer) -> None:
    release(server, "install", "modest", str(extract("1.3.0") / "helm" / "p2pkv"), "--create-namespace")
    release(server, "upgrade", "modest", str(CHART), "--reset-then-reuse-values")
    pod = server.get("/apis/apps/v1/namespaces/llm/daemonsets/modest-p2pkv")["spec"]["template"]["spec"]
    priority_class = server.get(f"/apis/scheduling.k8s.io/v1/priorityclasses/{pod['priorityClassName']}")
    release(server, "uninstall", "modest")
    assert priority_class["preemptionPolicy"] == "Never"


def test_keys_survive_upgrade_and_reinstall(server: ApiServer, tmp_path: Path) -> None:
    release(server, "install", "p2pkv", str(CHART), "--create-namespace")
    made = secrets(server)
    assert_valid(made, tmp_path)
    daemons = "/apis/apps/v1/namespaces/llm/daemonsets/p2pkv"
    release(server, "upgrade", "p2pkv", str(CHART), **{"metrics.dashboards.enabled": True})
    assert secrets(server) == made
    assert server.get(daemons)["metadata"]["generation"] == 1, "an unrelated upgrade restarted the agents"
    release(server, "upgrade", "p2pkv", str(CHART), **{"config.store.capacity": "2GiB", "config.peer.port": 7999})
    assert secrets(server) == made
    (agent,) = server.get(daemons)["spec"]["template"]["spec"]["containers"]
    assert {port["name"]: port["containerPort"] for port in agent["ports"]} == {"http": 7840, "peer": 7999}
    release(server, "uninstall", "p2pkv")
    release(server, "install", "p2pkv", str(CHART))
    assert secrets(server) == made
    release(server, "uninstall", "p2pkv")


@pytest.mark.long
def test_working_keepers_retain_their_image(server: ApiServer, tmp_path: Path) -> None:
    def keepers(command: str, target: str = str(CHART), **values: Any) -> tuple[str, int]:
        release(server, command, "kept", target, **values)
        found = server.get("/apis/apps/v1/namespaces/llm/daemonsets/kept-p2pkv-keeper")
        return found["spec"]["template"]["spec"]["containers"][0]["image"], found["metadata"]["generation"]

    program("kubectl")
    release(server, "install", "kept", str(CHART), "--create-namespace", **{"image.tag": "typo"})
    assert keepers("upgrade", **{"image.tag": "a"}) == ("p2pkv:a", 2), "no keeper was ready"
    ready = """--subresource status -p '{"status": {"numberReady": 1}}'"""
    run_script(server, tmp_path, f"kubectl -n llm patch daemonset kept-p2pkv-keeper {ready}")
    assert keepers("upgrade", **{"image.tag": "b", "image.pullPolicy": "Always"}) == ("p2pkv:a", 2)
    assert keepers("rollback", "2") == ("p2pkv:a", 2)
    larger = {"image.tag": "b", "config.store.capacity": "64GiB"}
    assert keepers("upgrade", **larger) == ("p2pkv:b", 3)
    assert keepers("upgrade", **larger | {"keeper.image": "p2pkv:c"}) == ("p2pkv:c", 4)
    release(server, "uninstall", "kept")


def run_script(server: ApiServer, folder: Path, script: str) -> None:
    """Run shell commands against the server."""
    done = subprocess.run(
        ["bash", "-euo", "pipefail", "-c", script],
        cwd=folder, capture_output=True, text=True, check=False, timeout=100,
        env=server.environment | {"PATH": f"{Path(sys.executable).parent}:{PATH}"},
    )  # fmt: skip
    assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"


@pytest.mark.long
def test_documented_key_rotation(server: ApiServer, tmp_path: Path) -> None:
    program("kubectl")
    take_key, own_secrets = [block for block in blocks(ROOT / "docs" / "kubernetes.md") if ".keys" in block.text]
    release(server, "install", "p2pkv", str(CHART), "--create-namespace")

    run_script(server, tmp_path, own_secrets.commands())
    for name in ("keys", "tokens"):
        assert server.get(f"/api/v1/namespaces/llm/secrets/my-{name}")["data"][name]

    before = secrets(server)[0]["keys"]
    security = (ROOT / "docs" / "security.md").read_text()
    rotation = security.partition("{#rotate-in-kubernetes}")[2].partition("\n##")[0]
    page = tmp_path / "rotation.md"
    page.write_text(rotation)
    run_script(server, tmp_path, "\n".join([take_key.commands(), *(block.commands() for block in blocks(page))]))
    after = base64.b64decode(secrets(server)[0]["keys"])
    assert after == (tmp_path / "cell.keys").read_bytes() and len(after.split()) == 1
    assert after.split() != base64.b64decode(before).split()
    release(server, "upgrade", "p2pkv", str(CHART))
    assert base64.b64decode(secrets(server)[0]["keys"]) == after
    release(server, "rollback", "p2pkv", "1")
    assert base64.b64decode(secrets(server)[0]["keys"]) == after, "the rollback restored a retired key"
    release(server, "uninstall", "p2pkv")
