"""Check the manifests that the chart renders, and its validation of values."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

import p2pkv
from p2pkv.agent.deletions import files as deletion_files
from p2pkv.agent.deletions import shared_writes
from p2pkv.agent.retention import saved
from p2pkv.agent.tiers import write_budget_file
from p2pkv.config import Config, Peer, load, parse_size
from p2pkv.fetch import estimates_file
from p2pkv.gossip import identity, roster
from p2pkv.transport.nixl.supervisor import REGISTER_BYTES_PER_S
from tests.helm.charts import (
    CHART,
    PRESETS,
    PRODUCTION_ROUTER,
    ROOT,
    TOOLS,
    flags,
    helm,
    one,
    program,
    render,
    render_error,
)

MINORS = 4
EVERYTHING = {
    "tls.issuer": {"name": "ca", "kind": "ClusterIssuer"}, "tls.http": True, "rdma.claimTemplate": "nics",
    "priorityClassName": "high", "seLinuxOptions": {"type": "spc_t"},
    "imagePullSecrets": [{"name": "registry"}], "nodeSelector": {"pool": "gpu"}, "podLabels": {"team": "llm"},
    "metrics.serviceMonitor.enabled": True, "metrics.rules.enabled": True, "metrics.dashboards.enabled": True,
    "extraEnv": [{"name": "UCX_LOG_LEVEL", "value": "info"}], "extraVolumes": [{"name": "m", "emptyDir": {}}],
    "extraVolumeMounts": [{"name": "m", "mountPath": "/models"}], "podAnnotations": {"a/b": "c"},
    "networkPolicy.egress": [{"ports": [{"port": 443}]}], "networkPolicy.eventsFrom": [{"podSelector": {}}],
    "router.replicas": 2, "router.engines": "vllm:8000", "router.pool.selector": {"app": "vllm"},
    "router.apiKey.secret": "vllm", "router.nodeSelector": {"a": "b"}, "router.tolerations": [{"operator": "Exists"}],
    "router.podLabels": {"a": "b"}, "router.podAnnotations": {"a/b": "c"}, "router.extraEnv": [{"name": "A"}],
    "router.extraVolumes": [{"name": "m", "emptyDir": {}}],
    "router.extraVolumeMounts": [{"name": "m", "mountPath": "/models"}],
    "config.events": {"publish": "tcp://*:5557", "replay": "tcp://*:5558"}, "image.digest": "sha256:" + 64 * "0",
}  # fmt: skip
"""Values that enable the chart's optional features."""


def settings(objects: list[dict[str, Any]], folder: Path) -> Config:
    """Load the rendered configuration file as an agent would."""
    path = folder / "p2pkv.yaml"
    path.write_text(one(objects, "ConfigMap", "p2pkv")["data"]["p2pkv.yaml"])
    return load(path, environ={})


def container(objects: list[dict[str, Any]]) -> dict[str, Any]:
    (found,) = one(objects, "DaemonSet")["spec"]["template"]["spec"]["containers"]
    return found


@pytest.mark.parametrize("preset", PRESETS)
def test_helm_lint_passes(preset: str) -> None:
    done = helm("lint", "--strict", str(CHART), *flags(PRESETS[preset]))
    assert done.returncode == 0, done.stdout + done.stderr


def test_presets_match_kubernetes_schemas() -> None:
    program("kubernetes-validate")
    releases = {name: render(files=files) for name, files in PRESETS.items()} | {"all": render(EVERYTHING, tests=True)}
    releases["production-router"] = render(PRODUCTION_ROUTER)
    for example in (ROOT / "examples" / "kubernetes").glob("*.yaml"):
        releases[f"example-{example.stem}"] = list(yaml.safe_load_all(example.read_text()))
    objects = [(name, each) for name, release in releases.items() for each in release]
    done = subprocess.run(
        [f"{TOOLS}/bin/python", Path(__file__).with_name("schemas.py"), str(MINORS)],
        input=json.dumps(objects), capture_output=True, text=True, check=False, timeout=100,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count(" 1.") == MINORS


@pytest.mark.parametrize(
    ("values", "field"),
    [
        ({"hostnetwork": True}, "hostnetwork"),
        ({"config.store.capcity": "1GiB"}, "capcity"),
        ({"config.store.capacity": "25%"}, "/config/store/capacity"),
        ({"config.peer.port": 70_000}, "/config/peer/port"),
        ({"config.peer.keys": "/keys"}, "'keys'"),
        ({"config.peer.silence_ms": "soon"}, "/config/peer/silence_ms"),
        ({"config.http.host": "127.0.0.1"}, "config.http.host"),
        ({"engines.group": "llm"}, "/engines/group"),
        ({"resources.requests": {"memory": "1Gi"}}, "/resources/requests"),
        ({"metrics.serviceMonitor.interval": "often"}, "/metrics/serviceMonitor/interval"),
        ({"tls.issuer": {"kind": "Isuer"}}, "/tls/issuer/kind"),
        ({"tls.http": True}, "tls.http"),
        ({"stateDirectory": "/data"}, "stateDirectory"),
        ({"stateDirectory": "/run/p2pkv"}, "must differ"),
        ({"config.disk": {"path": "/data"}}, "config.disk.path"),
        ({"engines.directory": "/run"}, "engines.directory"),
    ],
    ids=str,
)
def test_invalid_value_error_names_the_field(values: dict[str, Any], field: str) -> None:
    assert field in render_error(values)


@pytest.mark.parametrize("field", ["user", "engines.group", "memoryOverhead", "config.store", "config.peer.port"])
def test_blank_value_is_rejected(field: str) -> None:
    error = render_error({field: None})
    assert field in error and "is null or blank" in error


def test_selinux_options_are_applied() -> None:
    pod = one(render(EVERYTHING), "DaemonSet")["spec"]["template"]["spec"]
    assert pod["securityContext"]["seLinuxOptions"] == {"type": "spc_t"}


@pytest.mark.parametrize("preset", PRESETS)
def test_rendered_config_loads(preset: str, tmp_path: Path) -> None:
    config = settings(render(files=PRESETS[preset]), tmp_path)
    assert config.peer.dns == "p2pkv-peers:7841" and config.engine.socket == "/run/p2pkv/agent.sock"


def test_large_numbers_render_exactly(tmp_path: Path) -> None:
    config = settings(render({"config.store.leases_max": 10_000_000, "config.store.extent": 1 << 24}), tmp_path)
    assert (config.store.leases_max, config.store.extent) == (10_000_000, str(1 << 24))


@pytest.mark.parametrize("capacity", ["1GiB", "1.5GiB", "64G", "3TiB", "700MB", 1 << 30])
def test_memory_limit_follows_capacity(capacity: str | int) -> None:
    resources = container(render({"config.store.capacity": capacity, "keeper.enabled": False}))["resources"]
    page_tables = parse_size(capacity) // 256
    assert int(resources["requests"]["memory"]) == parse_size(capacity) + page_tables + parse_size("2GiB")
    tables = parse_size(Peer().index_budget) + parse_size(capacity) // 256
    assert int(resources["limits"]["memory"]) == int(resources["requests"]["memory"]) + tables


@pytest.mark.parametrize("budget", ["64MiB", "10GB", "8gib", "8gb", 1 << 34])
def test_memory_limit_follows_index_budget(budget: str | int) -> None:
    resources = container(render({"config.peer.index_budget": budget, "keeper.enabled": False}))["resources"]
    tables = parse_size(budget) + parse_size("32GiB") // 256
    assert int(resources["limits"]["memory"]) == int(resources["requests"]["memory"]) + tables


def test_huge_pages_are_requested() -> None:
    values = {"config.store.capacity": "3G", "config.store.huge_pages": "huge", "keeper.enabled": False}
    limits = container(render(values))["resources"]["limits"]
    assert limits == {"hugepages-2Mi": str(3 << 30), "memory": str((9 << 30) + (3 << 22) + (3 << 16))}


def test_disk_tier_uses_host_path_or_disk_volume() -> None:
    def disk_volume(**values: Any) -> tuple[dict[str, Any], list[str]]:
        pod = next(each for each in render(values) if each["kind"] == "DaemonSet")["spec"]["template"]["spec"]
        volumes = {volume.pop("name"): volume for volume in pod["volumes"]}
        containers = [*pod["containers"], *pod["initContainers"]]
        mounts = [mount for each in containers for mount in each["volumeMounts"] if "disk" in mount["name"]]
        return volumes.get("disk-0", {}), [mount["mountPath"] for mount in mounts]

    nvme = {"config.disk": {"path": "/nvme/p2pkv", "capacity": "1TiB"}}
    assert disk_volume() == ({}, [])
    assert disk_volume(**{"config.disk.path": ["/a/p2pkv", "/b/p2pkv"]})[1] == ["/a/p2pkv", "/b/p2pkv"] * 2
    assert disk_volume(**nvme) == (
        {"hostPath": {"path": "/nvme/p2pkv", "type": "DirectoryOrCreate"}},
        ["/nvme/p2pkv"] * 2,
    )
    assert disk_volume(**nvme, diskVolume={"emptyDir": {}}) == ({"emptyDir": {}}, ["/nvme/p2pkv"] * 2)


def test_state_files_follow_a_change_of_the_agents_user() -> None:
    agents = next(manifest for manifest in render({"memlock": True}) if manifest["kind"] == "DaemonSet")
    [directories] = agents["spec"]["template"]["spec"]["initContainers"]
    for module in deletion_files, shared_writes, saved, estimates_file, identity, roster, write_budget_file:
        assert f"/var/lib/p2pkv/{module.FILE}" in directories["command"]


def test_cloud_role_affinity_and_parent_chart_values() -> None:
    role, near = {"eks.amazonaws.com/role-arn": "arn"}, {"podAntiAffinity": {}}
    objects = render({"serviceAccount.annotations": role, "affinity": near, "enabled": True, "global": {"a": 1}})
    assert one(objects, "ServiceAccount")["metadata"]["annotations"] == role
    assert one(objects, "DaemonSet")["spec"]["template"]["spec"]["affinity"] == near


def test_shared_directory_mounts_shared_volume() -> None:
    def pod(**values: Any) -> dict[str, Any]:
        spec: dict[str, Any] = one(render(values), "DaemonSet")["spec"]["template"]["spec"]
        return spec

    claim = {"persistentVolumeClaim": {"claimName": "kv"}}
    there = pod(**{"config.shared": {"url": "/kv/p2pkv"}}, sharedVolume=claim)
    assert {"name": "shared", **claim} in there["volumes"]
    assert {"name": "shared", "mountPath": "/kv/p2pkv"} in there["containers"][0]["volumeMounts"]
    assert there["terminationGracePeriodSeconds"] == pod()["terminationGracePeriodSeconds"] + 5
    bucket = pod(**{"config.shared": {"url": "s3://kv/blocks"}})
    assert "shared" not in [volume["name"] for volume in bucket["volumes"]]
    assert "set sharedVolume to the volume to mount at /kv" in render_error({"config.shared": {"url": "/kv"}})


def test_the_router_finds_the_agents_and_the_engines() -> None:
    objects = render({"router.replicas": 2, "router.engines": "vllm.llm.svc:8000"})
    deployment = one(objects, "Deployment")
    pod = deployment["spec"]["template"]
    [router] = pod["spec"]["containers"]
    assert {"name": "P2PKV_ROUTER_DNS", "value": "vllm.llm.svc:8000"} in router["env"]
    assert pod["spec"]["terminationGracePeriodSeconds"] == 615, "in-flight responses need time to finish"
    service = one(objects, "Service", "p2pkv-router")["spec"]
    assert service["selector"].items() <= pod["metadata"]["labels"].items()
    policy = one(objects, "NetworkPolicy")["spec"]
    assert any(
        each["podSelector"]["matchLabels"] == service["selector"] for each in policy["ingress"][0]["from"]
    ) and any(each["podSelector"]["matchLabels"] == service["selector"] for each in policy["egress"][0]["to"])
    assert "must be set to the engines' headless Service" in render_error({"router.replicas": 1})
    assert not [each for each in render() if each["kind"] == "Deployment"]


def test_the_router_finds_and_may_reach_the_prefillers() -> None:
    allowed = {"networkPolicy.routerFrom": [{"podSelector": {}}]}
    objects = render({"router.replicas": 1, "router.engines": "d:8000", "router.prefillers": "p:8100"} | allowed)
    [router] = one(objects, "Deployment")["spec"]["template"]["spec"]["containers"]
    assert {"name": "P2PKV_ROUTER_PREFILL_DNS", "value": "p:8100"} in router["env"]
    assert {"port": 8100} in one(objects, "NetworkPolicy", "p2pkv-router")["spec"]["egress"][0]["ports"]


def test_router_policy_api_key_and_service_monitor() -> None:
    policy = {"apiVersion": "llm-d.ai/v1", "kind": "EndpointPickerConfig", "plugins": [{"type": "queue-scorer"}]}
    objects = render(EVERYTHING | {"router.policy": policy})
    pod = one(objects, "Deployment")["spec"]["template"]["spec"]
    env = {each["name"]: each.get("value") for each in pod["containers"][0]["env"]}
    mounted = {each["name"]: each["mountPath"] for each in pod["containers"][0]["volumeMounts"]}
    volumes = {each["name"]: each for each in pod["volumes"]}
    files = one(objects, "ConfigMap", volumes["config"]["configMap"]["name"])["data"]
    assert yaml.safe_load(files[env["P2PKV_ROUTER_POLICY"].removeprefix(mounted["config"] + "/")]) == policy
    secret = volumes["api-key"]["secret"]
    assert secret["secretName"] == "vllm"
    assert env["P2PKV_ROUTER_API_KEY_FILE"] == f"{mounted['api-key']}/{secret['items'][0]['path']}"
    name = one(objects, "Deployment")["metadata"]["name"]
    scraped = one(objects, "ServiceMonitor", name)["spec"]["selector"]["matchLabels"]
    assert scraped.items() <= one(objects, "Service", name)["metadata"]["labels"].items()


def test_inference_pool_points_to_router() -> None:
    values = {"router.replicas": 2, "router.engines": "vllm:8000", "router.pool.selector": {"app": "vllm"}}
    objects = render(values)
    pool = one(objects, "InferencePool")["spec"]
    picker = pool.pop("endpointPickerRef")
    assert pool == {"selector": {"matchLabels": {"app": "vllm"}}, "targetPorts": [{"number": 8000}]}
    [port] = [each for each in one(objects, "Service", picker["name"])["spec"]["ports"] if each["port"] == 9002]
    [router] = one(objects, "Deployment")["spec"]["template"]["spec"]["containers"]
    assert picker["port"] == {"number": 9002} and port["targetPort"] in [each["name"] for each in router["ports"]]
    env = {each["name"]: each.get("value") for each in router["env"]}
    assert env["P2PKV_ROUTER_EXT_PROC"] == "0.0.0.0:9002" and env["P2PKV_ROUTER_EXT_PROC_TLS"] == "true"
    there = one(render(values | {"config.peer.host": "::"}), "Deployment")["spec"]["template"]["spec"]["containers"][0]
    assert {"name": "P2PKV_ROUTER_EXT_PROC", "value": "[::]:9002"} in there["env"]


def test_the_startup_probe_outlasts_the_registration_of_a_large_arena() -> None:
    def seconds(values: dict[str, Any]) -> int:
        probe = container(render(values))["startupProbe"]
        return int(probe["periodSeconds"] * probe["failureThreshold"])

    assert seconds({}) == 1800
    locking_and_eight_ports = 9 * parse_size("3TiB") / REGISTER_BYTES_PER_S
    assert seconds({"config.store.capacity": "3TiB"}) > 60 + locking_and_eight_ports
    assert seconds({"config.store.capacity": "3TiB", "startupSeconds": 600}) == 600


def test_service_and_network_policy_select_agents() -> None:
    objects = render()
    pods = one(objects, "DaemonSet")["spec"]["template"]
    ports = {port["name"]: port["containerPort"] for port in container(objects)["ports"]}
    service, policy = one(objects, "Service")["spec"], one(objects, "NetworkPolicy")["spec"]
    selected = [
        each["podSelector"]["matchLabels"]
        for each in (policy, *policy["ingress"][0]["from"], *policy["egress"][0]["to"])
    ]
    for labels in (service["selector"], *selected):
        assert labels and labels.items() <= pods["metadata"]["labels"].items()
    assert service["publishNotReadyAddresses"] is True, "agents find each other before they are ready"
    assert {port["targetPort"]: port["port"] for port in service["ports"]} == ports
    assert policy["ingress"][1]["ports"] == [{"port": ports["http"]}]
    dns = {(port.get("protocol", "TCP"), port["port"]) for port in policy["egress"][1]["ports"]}
    assert dns == {(protocol, port) for protocol in ("UDP", "TCP") for port in (53, 5353)}


def test_only_memlock_runs_as_root() -> None:
    usual, locking = (
        one(render(values), "DaemonSet")["spec"]["template"]["spec"] for values in ({}, {"memlock": True})
    )
    assert usual["securityContext"]["runAsNonRoot"] is True
    assert usual["containers"][0]["securityContext"]["capabilities"] == {"drop": ["ALL"]}
    assert locking["securityContext"]["runAsUser"] == 0
    assert locking["containers"][0]["securityContext"]["capabilities"] == {"drop": ["ALL"], "add": ["IPC_LOCK"]}
    assert not any("hostIPC" in spec or "hostPID" in spec for spec in (usual, locking))


def test_rendering_without_cluster_access_generates_no_secret() -> None:
    objects = render()
    assert objects == render()
    assert not [each for each in objects if each["kind"] == "Secret"]
    brought = render({"keys.secret": "mine", "tokens.secret": "mine"})
    assert not [each for each in brought if each["kind"] in ("Secret", "Job", "Role")]


def test_rules_and_dashboards_match_chart_files() -> None:
    objects = render(EVERYTHING)
    files = [yaml.safe_load((CHART / "files" / name).read_text()) for name in ("alerts.yaml", "recording-rules.yaml")]
    assert one(objects, "PrometheusRule")["spec"] == {"groups": [group for file in files for group in file["groups"]]}
    dashboards = {path.name: json.loads(path.read_text()) for path in (CHART / "files" / "dashboards").glob("*.json")}
    maps = [each["data"] for each in objects if "grafana_dashboard" in each["metadata"]["labels"]]
    assert dashboards and {name: json.loads(text) for data in maps for name, text in data.items()} == dashboards


@pytest.mark.parametrize("kind", ["DaemonSet", "Deployment"])
def test_pods_restart_on_config_change_not_chart_version(kind: str, tmp_path: Path) -> None:
    def pods(values: dict[str, Any], chart: Path = CHART) -> Any:
        return one(render(EVERYTHING | values, chart=chart), kind)["spec"]["template"]

    newer = tmp_path / "p2pkv"
    shutil.copytree(CHART, newer)
    (newer / "Chart.yaml").write_text((CHART / "Chart.yaml").read_text().replace("\nversion: ", "\nversion: 9"))
    assert pods({}, newer) == pods({})
    assert pods({"config.log.level": "debug"}) != pods({})


def test_values_and_schema_name_the_same_fields() -> None:
    values = yaml.safe_load((CHART / "values.yaml").read_text())
    schema = json.loads((CHART / "values.schema.json").read_text())

    def differ(value: Any, node: dict[str, Any], path: str) -> list[str]:
        if "properties" not in node or path.endswith((".config", ".tls.issuer", ".requests", ".limits")):
            return []
        found = [f"{path}.{name}" for name in value.keys() ^ node["properties"].keys()]
        return found + [
            each for name in value for each in differ(value[name], node["properties"][name], f"{path}.{name}")
        ]

    assert sorted(differ(values, schema, "")) == [".enabled", ".global"]  # set by parent charts


def test_the_example_fits_the_charts_defaults() -> None:
    values = yaml.safe_load((CHART / "values.yaml").read_text())
    example = list(yaml.safe_load_all((ROOT / "examples" / "kubernetes" / "vllm.yaml").read_text()))
    spec = one(example, "Deployment")["spec"]["template"]["spec"]
    assert spec["initContainers"][0]["image"] == f"{values['image']['repository']}:{p2pkv.__version__}"
    assert spec["securityContext"]["supplementalGroups"] == [values["engines"]["group"]]
    assert values["engines"]["directory"] in [each.get("hostPath", {}).get("path") for each in spec["volumes"]]


def test_app_version_matches_package() -> None:
    assert yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"] == p2pkv.__version__


def test_events_from_opens_only_event_ports() -> None:
    [rule] = [
        rule["ports"]
        for rule in one(render(EVERYTHING), "NetworkPolicy")["spec"]["ingress"]
        if {"podSelector": {}} in rule["from"]
    ]
    assert rule == [{"port": 5557}, {"port": 5558}]
    assert "config.events.publish" in render_error({"networkPolicy.eventsFrom": [{"podSelector": {}}]})
