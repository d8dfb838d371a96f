"""Check the presets' sizes, moves between presets, and the presets of released charts."""

from __future__ import annotations

from pathlib import Path

import pytest

from p2pkv.config import load, parse_size
from tests.helm.charts import PRESETS, Object, one, render
from tests.upgrade.releases import extract

GIB = 1 << 30
OWN_SECRETS = {"keys.secret": "keys", "tokens.secret": "tokens"}


def requested_bytes(objects: list[Object]) -> int:
    """Return the memory and the huge pages that the chart requests on each node."""
    pods = [manifest["spec"]["template"]["spec"] for manifest in objects if manifest["kind"] == "DaemonSet"]
    requests = [pod["containers"][0]["resources"]["requests"] for pod in pods]
    return sum(int(request["memory"]) + int(request.get("hugepages-2Mi", 0)) for request in requests)


@pytest.mark.parametrize(
    ("old", "new"),
    [("minimal", "vllm"), ("minimal", "sglang"), ("minimal", "vllm-nvme"), ("rdma", "rdma-dra"), ("rdma-dra", "rdma")],
)
def test_a_preset_replaces_the_one_before(old: str, new: str) -> None:
    assert render(OWN_SECRETS, files=PRESETS[old] + PRESETS[new]) == render(OWN_SECRETS, files=PRESETS[new])


@pytest.mark.parametrize(("arena", "pages"), [(64 * GIB, "auto"), (1100 * GIB, "auto"), (2048 * GIB, "huge")])
def test_the_drivers_memory_follows_the_capacity(arena: int, pages: str) -> None:
    objects = render({"config.store.capacity": arena, "config.store.huge_pages": pages}, files=PRESETS["vllm"])
    page_tables = 0 if pages == "huge" else arena // 256
    assert requested_bytes(objects) == arena + page_tables + 8 * arena // 128 + 2 * GIB


def test_an_explicit_overhead_includes_the_drivers_memory() -> None:
    assert requested_bytes(render({"memoryOverhead": "10GiB"}, files=PRESETS["vllm"])) == (256 + 1 + 10) * GIB


def test_the_nvme_preset_follows_the_sizing_guide(tmp_path: Path) -> None:
    objects = render(files=PRESETS["vllm-nvme"])
    path = tmp_path / "p2pkv.yaml"
    path.write_text(one(objects, "ConfigMap")["data"]["p2pkv.yaml"])
    config = load(path, environ={})
    gpu_caches = 550 * GIB
    eight_hours_of_kv = 2_000 * (320 << 10) * 8 * 3_600
    assert parse_size(config.store.capacity) == 2 * gpu_caches
    assert len(config.disk.path) * parse_size(config.disk.capacity) == pytest.approx(eight_hours_of_kv, rel=0.01)
    assert requested_bytes(objects) // GIB == 1_175
    volumes = one(objects, "DaemonSet")["spec"]["template"]["spec"]["volumes"]
    assert set(config.disk.path) <= {volume["hostPath"]["path"] for volume in volumes if "hostPath" in volume}


@pytest.mark.parametrize("version", ["1.2.0", "1.3.0"])
def test_released_values_files_request_as_much_as_before(version: str) -> None:
    released = extract(version) / "helm" / "p2pkv"
    for preset in ("minimal", "vllm", "sglang"):
        files = [str(released / "values.yaml"), str(released / "presets" / f"{preset}.yaml")]
        assert requested_bytes(render(files=files)) == requested_bytes(render(files=files, chart=released))


def test_the_trial_with_a_large_arena_renders_as_released() -> None:
    released = extract("1.3.0") / "helm" / "p2pkv"
    large = {"config.store.capacity": "240GiB"}
    before = render(large, files=PRESETS["minimal"], chart=released)
    assert requested_bytes(render(large, files=PRESETS["minimal"])) == requested_bytes(before)


def trial_resources(values: Object) -> Object:
    pod = one(render(values, files=PRESETS["minimal"]), "DaemonSet")["spec"]["template"]["spec"]
    return dict(pod["containers"][0]["resources"])


def test_the_memory_limit_covers_an_object_stores_buffers() -> None:
    plain = trial_resources({})
    with_bucket = trial_resources({"config.shared.url": "s3://kv"})
    assert with_bucket["requests"] == plain["requests"]  # so that an upgrade fits on a full node
    assert int(with_bucket["limits"]["memory"]) - int(plain["limits"]["memory"]) > 1.2 * GIB


def test_the_gke_arm_preset_adds_one_toleration_to_every_pod() -> None:
    arm = {"key": "kubernetes.io/arch", "value": "arm64", "effect": "NoSchedule"}
    values = {"router.replicas": 1, "router.engines": "vllm:8000"}
    plain = pod_specs(render(values, tests=True))
    on_arm = pod_specs(render(values, files=PRESETS["gke-arm"], tests=True))
    assert len(on_arm) == 6
    assert [pod["tolerations"] for pod in on_arm] == [[*pod.get("tolerations", []), arm] for pod in plain]


def test_the_chart_pins_no_architecture_and_its_test_follows_the_agents() -> None:
    assert "kubernetes.io/arch" not in str(render(tests=True))
    selector = {"kubernetes.io/arch": "amd64"}
    pods = pod_specs(render({"nodeSelector": selector}, tests=True))
    assert [pod.get("nodeSelector") for pod in pods] == [selector] * 5


def pod_specs(objects: list[Object]) -> list[Object]:
    workloads = [each["spec"]["template"] for each in objects if each["kind"] in ("DaemonSet", "Deployment", "Job")]
    return [each["spec"] for each in (*workloads, *(each for each in objects if each["kind"] == "Pod"))]
