"""``p2pkv connect`` on manifests as people write them. Patched scripts run in a real shell."""

import json
import os
import subprocess
from pathlib import Path

import pytest
import yaml

from p2pkv import __version__
from p2pkv.cli import main
from p2pkv.cli.manifests.images import OLDEST_VLLM
from p2pkv.cli.manifests.pods import DEFAULT_GRACE_S, PRE_STOP_S
from p2pkv.scheduler.engines.fleet import DNS_INTERVAL_S

EXAMPLES = Path(__file__).parents[3] / "examples" / "kubernetes"
OPTIONS = [
    "--shutdown-timeout",
    "25",
    "--kv-transfer-config",
    '{"kv_connector": "P2PKVConnector", "kv_role": "kv_both"}',
]


def deployment(pod=None, **container):
    containers = [{"name": "engine", "image": "vllm/vllm-openai:latest", **container}, {"name": "proxy", "image": "x"}]
    template = {"metadata": {"labels": {"app": "a"}}, "spec": {"containers": containers, **(pod or {})}}
    spec = {"selector": {"matchLabels": {"app": "a"}}, "template": template}
    return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "a"}, "spec": spec}


def pod_of(text):
    return next(each for each in yaml.safe_load_all(text) if each["kind"] == "Deployment")["spec"]["template"]["spec"]


@pytest.fixture
def connect(tmp_path, capsys):
    def run(manifest, *arguments, code=0, encoding="utf-8"):
        path = tmp_path / "manifest"
        path.write_text(manifest if isinstance(manifest, str) else yaml.safe_dump(manifest), encoding=encoding)
        with pytest.raises(SystemExit) as exited:
            main(["connect", str(path), "--image", f"p2pkv:{__version__}", *arguments])
        printed = capsys.readouterr()
        assert exited.value.code == code, printed.err
        assert not (code and printed.out), "kubectl must not receive a partial manifest"
        return printed

    return run


@pytest.mark.parametrize(
    "container",
    [
        {"args": ["--model", "m"]},
        {"command": ["/opt/bin/vllm", "serve", "m"], "image": "own", "env": None},
        {"command": ["python3"], "args": ["-m", "vllm.entrypoints.openai.api_server"], "image": "own"},
    ],
)
def test_only_the_engine_is_connected_and_only_once(connect, container):
    once = connect(deployment(**container)).out
    engine, proxy = pod_of(once)["containers"]
    assert engine["args"] == container.get("args", []) + OPTIONS
    assert {each["mountPath"] for each in engine["volumeMounts"]} == {"/run/p2pkv", "/p2pkv"}
    assert proxy == {"name": "proxy", "image": "x"}
    assert connect(once).out == once
    assert connect(once, "--image", "new:2").out == once.replace(f"p2pkv:{__version__}", "new:2")


@pytest.mark.parametrize(
    "script",
    [
        "vllm serve m --port 1",
        "set -e\n# don't use vllm serve\nexec vllm serve m \\\n  --port 1 # the port\n",
        "echo vllm serve >&2; A=1 vllm serve m --port 1 2>&1 | cat",
        'if false; then vllm serve x; else vllm serve "$(echo "m")" --port $((2 - 1)); fi',
        "vllm serve ${MODEL:-m} --port $(echo 1 | cat) &\nwait",
        "eval vllm serve m --port 1 $EXTRA",
        'eval "exec vllm serve m \\\n --port 1 $@"',
        "(vllm serve m --port 1) && true",
        "vllm serve m --port 1 \\\n",
    ],
)
def test_a_shell_passes_the_options_to_the_engine(connect, tmp_path, script):
    (tmp_path / "vllm").write_text('#!/bin/sh\nprintf "%s\\n" "$@"\n')
    (tmp_path / "vllm").chmod(0o755)
    once = connect(deployment(command=["/bin/sh", "-ec"], args=[script])).out
    engine, path = pod_of(once)["containers"][0], f"{tmp_path}:{os.environ['PATH']}"
    received = subprocess.check_output(engine["command"] + engine["args"], env={"PATH": path}, text=True)
    options = [*OPTIONS, "--port", "1"] if script.startswith("eval") else ["--port", "1", *OPTIONS]
    assert received.splitlines() == ["serve", "m", *options]
    assert connect(once).out == once


@pytest.mark.parametrize("name", ["vllm", "vllm-hbm", "vllm-llm-d", "vllm-lws", "sglang"])
def test_the_examples_lack_nothing(connect, name):
    text = (EXAMPLES / f"{name}.yaml").read_text()
    before = list(yaml.safe_load_all(text))
    assert list(yaml.safe_load_all(connect(text).out))[-len(before) :] == before


def test_the_users_settings_are_kept(connect):
    hook = {"preStop": {"sleep": {"seconds": 60}}}
    env = [{"name": "PYTHONPATH", "value": "/app"}, {"name": "VLLM_PLUGINS", "value": ""}]
    manifest = deployment(command=["sglang", "serve", "--page-size=16"], env=env, lifecycle=hook)
    engine = pod_of(connect(manifest).out)["containers"][0]
    assert [each["value"] for each in engine["env"][:2]] == ["/app:/p2pkv", "p2pkv"]
    assert engine["lifecycle"] == hook
    assert "--page-size" not in engine["args"] and "P2PKVLinker" in engine["args"][-1]


def sglang(flags):
    return deployment(command=["python3", "-m", "sglang.launch_server"], args=flags.split())


@pytest.mark.parametrize(
    ("flags", "connector", "message"),
    [
        ("--pp-size=1", "P2PKVLinker", "gets p2pkv's linker"),
        ("--dcp-size 2 --config a.yaml", "P2PKVLinker", "gets p2pkv's linker"),
        ("--pipeline-parallel-size 2", "P2PKVStorage", "does not support --pipeline-parallel-size"),
        ("--enable-unified-memory", "P2PKVStorage", "does not support --enable-unified-memory"),
        ("--enable-dsa-fp4-indexer", "P2PKVStorage", "does not support --enable-dsa-fp4-indexer"),
        ("--model-path MiniMaxAI/MiniMax-M3", "P2PKVStorage", "does not support this model"),
        ("--config a.yaml", "P2PKVStorage", "may enable HiCache"),
        ("--enable-hicache", "P2PKVStorage", "Without that option, it would get the linker"),
        ("--enable-hierarchical-cache --hicache-write-policy=write_back", "P2PKVStorage", "until the GPU evicts it"),
    ],
)
def test_sglang_gets_the_linker_unless_that_might_not_start(connect, flags, connector, message):
    printed = connect(sglang(flags))
    arguments = pod_of(printed.out)["containers"][0]["args"]
    assert connector in arguments[-1] and message in printed.err
    hicache_switches = [word for word in arguments if word in ("--enable-hierarchical-cache", "--enable-hicache")]
    assert len(hicache_switches) == (connector == "P2PKVStorage")
    assert connect(printed.out).out == printed.out


def test_sglang_that_was_connected_through_hicache_keeps_its_options(connect):
    backend = '{"backend_name":"p2pkv","module_path":"p2pkv.connectors.sglang","class_name":"P2PKVStorage"}'
    flags = "--enable-hierarchical-cache --hicache-storage-backend dynamic --hicache-storage-backend-extra-config"
    arguments = [*flags.split(), backend]
    assert pod_of(connect(sglang(" ".join(arguments))).out)["containers"][0]["args"] == arguments


@pytest.mark.parametrize("flags", ["--model-path MiniMaxAI/MiniMax-M3", "--mamba-radix-cache-strategy no_buffer"])
def test_sglang_gets_no_page_size_that_would_displace_its_own(connect, flags):
    assert "--page-size" not in pod_of(connect(sglang(flags)).out)["containers"][0]["args"]


@pytest.mark.parametrize(
    "flags",
    [
        "--dcp-size 2 --enable-hicache",
        "--enable-kv-cache-sharding",
        "--enable-int8-mamba-checkpoint",
        "--dllm-algorithm LowConfidence",
        "--kv-cache-dtype mxfp8",
    ],
)
def test_sglang_that_no_connector_supports_is_left_alone(connect, flags):
    assert flags.split()[0] in connect(sglang(flags), code=2).err


def test_values_keep_their_types_and_aliases_are_separated(connect):
    manifest = """
kind: Pod
metadata: {name: a, uid: u, annotations: {day: 2026-01-01, time: 1:30, sign: =, answer: "y", tp: "${N}", e: "1e3"}}
status: {}
spec:
  volumes: [{name: v, secret: {defaultMode: 0o400}}]
  containers:
    - {name: a, command: [vllm, serve], env: &env [{name: A, value: b}]}
    - {name: b, env: *env}
"""
    text = connect(manifest, encoding="utf-16").out
    assert all(each in text for each in ('"2026-01-01"', '"1:30"', '"y"', '"${N}"', '"1e3"', "defaultMode: 256"))
    as_json = connect(manifest, "--json").out
    [pod] = json.loads(as_json)["items"]
    assert len(pod["spec"]["containers"][1]["env"]) == 1 and "status" not in pod and "uid" not in pod["metadata"]
    assert connect(as_json).out == text


def test_restricted_pods_claim_the_directory(connect):
    manifest = deployment(volumeMounts=[{"name": "cache", "mountPath": "/root/.cache"}])
    once = connect(connect(manifest, "-n", "team").out, "--restricted", "-n", "team", "--directory", "/mnt/p2pkv")
    volume, claim, _, _ = yaml.safe_load_all(once.out)
    assert volume["spec"]["hostPath"]["path"] == "/mnt/p2pkv" and volume["spec"]["claimRef"] == claim["metadata"]
    assert not any("hostPath" in each for each in pod_of(once.out)["volumes"])
    assert "cannot use /root/.cache" in once.err
    assert connect(once.out, "--restricted", "-n", "team", "--directory", "/mnt/p2pkv").out == once.out


@pytest.mark.parametrize(("kind", "worker"), [("LeaderWorkerSet", {"command": ["ray", "start"]}), ("RayCluster", {})])
def test_ray_workers_get_the_package_but_no_options(connect, kind, worker):
    templates = [deployment(**each)["spec"]["template"] for each in ({"command": ["vllm", "serve"]}, worker)]
    patched = yaml.safe_load(connect({"kind": kind, "metadata": {}, "spec": {"templates": templates}}).out)
    leader, worker = (each["spec"]["containers"][0] for each in patched["spec"]["templates"])
    assert leader["args"] == OPTIONS and "args" not in worker and worker["volumeMounts"] == leader["volumeMounts"]


def test_a_named_container_gets_the_mounts_and_a_warning(connect):
    printed = connect(deployment(command=["/start.sh"]), "--container", "engine")
    engine = pod_of(printed.out)["containers"][0]
    assert "args" not in engine and engine["volumeMounts"] and "add the connector's options" in printed.err


@pytest.mark.parametrize(
    ("manifest", "arguments", "cause"),
    [
        (deployment(command=["/start.sh"]), [], "--container"),
        (deployment(), ["--container", "other"], "no container named other"),
        (deployment(args=["--kv_transfer_config.kv_connector=NixlConnector"]), [], "MultiConnector"),
        (deployment(args=["$(X)"], env=[{"name": "X", "value": "--kv-transfer-config={}"}]), [], "already has"),
        (deployment(command=["sh", "-c", "PYTHONPATH=/a vllm serve"]), [], "replaces PYTHONPATH"),
        (deployment(env=[{"name": "PYTHONPATH", "valueFrom": {"a": 1}}]), [], "valueFrom"),
        (deployment(env={"A": "b"}), [], "spec.template.spec.containers[0].env must be a list"),
        (deployment(env=["A=b"]), [], "env[0] must be a mapping"),
        (deployment(image=1), [], "image must be a string"),
        (deployment(volumeMounts=[{"name": "a"}]), [], "mountPath is missing"),
        (deployment({"terminationGracePeriodSeconds": "x"}), [], "terminationGracePeriodSeconds must be an integer"),
        (deployment(workingDir=b"a"), ["--json"], "!!binary value as JSON"),
        ("a: !!bool maybe", [], "not a valid !!bool"),
        ("a: !!int ''", [], "not a valid !!int"),
        ('a: "\\UFFFFFFFF"', [], "not a Unicode character"),
        ("a: b\x01", [], "U+0001 is not allowed"),
        ("a:\n\tb: c", [], "Indent with spaces"),
        pytest.param('{"a": ' + "9" * 5000 + "}", [], "more than 100 digits", id="long JSON integer"),
        pytest.param("a: 0x" + "f" * 5000, [], "more than 100 digits", id="long YAML integer"),
        (deployment(), ["--restricted"], "--namespace"),
        (deployment({"hostIPC": True}), ["--restricted", "-n", "a"], "forbids hostIPC"),
        ("name: {{ .Release.Name }}", [], "helm template"),
        ("{kind: ServingRuntime, metadata: {}, spec: {containers: [{name: a, args: [vllm, serve]}]}}", [], "template"),
        ("{kind: Runtime, metadata: {}, spec: {containers: [{name: a, args: [vllm, serve]}]}}", [], "template"),
        ("replicas: 2", [], "lacks kind"),
        pytest.param("{kind: A, metadata: {a: " + "[" * 300 + "]" * 300 + "}}", [], "within 100 levels", id="deep"),
        ("a: &a [*a]", [], "YAML nodes"),
    ],
)
def test_errors_name_the_cause(connect, manifest, arguments, cause):
    assert cause in connect(manifest, *arguments, code=2).err


def test_pre_stop_hooks_outlast_cached_dns():
    assert PRE_STOP_S > 30 + DNS_INTERVAL_S
    for example in EXAMPLES.glob("*.yaml"):
        text = example.read_text()
        grace = f"terminationGracePeriodSeconds: {PRE_STOP_S + DEFAULT_GRACE_S} "
        assert text.count("preStop:") == text.count(f'[sleep, "{PRE_STOP_S}"]') == text.count(grace), example.name


def test_a_config_file_keeps_its_shutdown_timeout(connect):
    printed = connect(deployment(args=["m", "--config", "/etc/vllm.yaml"]))
    engine, _ = pod_of(printed.out)["containers"]
    assert "set shutdown-timeout in its --config file" in printed.err
    assert "--kv-transfer-config" in engine["args"]
    assert "--shutdown-timeout" not in engine["args"]


def pre_stop(*command):
    return {"lifecycle": {"preStop": {"exec": {"command": list(command)}}}}


@pytest.mark.parametrize(
    ("container", "grace_s", "expected_s"),
    [
        ({}, None, 75),
        ({}, 10, 75),
        ({}, 600, 645),
        ({"args": ["--shutdown-timeout", "300"]}, None, 350),
        ({"args": ["--shutdown_timeout=300"]}, None, 350),
        ({"args": ["--shutdown-timeout", "$(T)"], "env": [{"name": "T", "value": "300"}]}, None, 350),
        ({"command": ["sh", "-c", 'vllm serve --shutdown-timeout \\\n "${T:-300}"']}, None, 350),
        ({"command": ["sh", "-c", "T=300; vllm serve --shutdown-timeout $T"]}, None, 350),
        ({"command": ["sh", "-c", "vllm serve # --shutdown-timeout 300"]}, None, 75),
        (pre_stop("sleep", "120"), 125, 150),
        (pre_stop("sleep", "120"), 600, 600),
        (pre_stop("/bin/sh", "-c", "sleep 2m"), None, 150),
        ({"lifecycle": {"preStop": {"sleep": {"seconds": 120}}}}, 125, 150),
        (pre_stop("sh", "-c", "/drain.sh; sleep 120"), 10, 10),
        ({"lifecycle": {"preStop": {"httpGet": {"path": "/drain"}}}}, 10, 10),
    ],
)
def test_the_grace_period_covers_the_hook_and_the_shutdown(connect, container, grace_s, expected_s):
    once = connect(deployment({"terminationGracePeriodSeconds": grace_s}, **container)).out
    assert pod_of(once)["terminationGracePeriodSeconds"] == expected_s
    assert connect(once).out == once


@pytest.mark.parametrize("command", [["vllm", "serve"], ["sh", "-c", "vllm serve"]])
@pytest.mark.parametrize(
    ("image", "is_unsupported"),
    [
        ("vllm/vllm-openai:v0.10.0", True),
        ("mirror:5000/vllm-cpu-release-repo:v0.9.2-x86@sha256:00", True),
        ("mirror:5000/vllm-arm64-cpu-release-repo:v0.16.0", True),
        ("vllm/vllm-openai:v0.30.0-aarch64", True),
        ("ghcr.io/llm-d/llm-d-cuda:v0.9.0", True),
        ("lmcache/vllm-openai:v0.5.0", False),
        ("vllm/vllm-openai:v0.31.0", False),
        ("vllm/vllm-openai:v1.0.0", False),
        ("team/server:v0.10.0", False),
    ],
)
def test_an_unsupported_vllm_is_refused(connect, command, image, is_unsupported):
    printed = connect(deployment(image=image, command=command), code=2 if is_unsupported else 0)
    assert ("Use an image with vLLM 0.31 or later" in printed.err) == is_unsupported


@pytest.mark.parametrize(
    "image",
    ["vllm/vllm-openai:v0.36.0-aarch64", "vllm/vllm-openai-cpu:latest-arm64", "mirror/vllm-arm64-cpu-release-repo"],
)
def test_an_arm_image_is_connected_like_its_x86_counterpart(connect, image):
    x86_image = "vllm/vllm-openai:v0.36.0"
    on_arm = connect(deployment(image=image, command=None)).out
    on_x86 = connect(deployment(image=x86_image, command=None)).out
    assert on_arm.replace(image, x86_image) == on_x86


def test_the_oldest_vllm_is_that_of_the_connectors():
    versions = Path(__file__).parents[3] / "p2pkv/connectors/vllm/common/versions.py"
    assert f"OLDEST: Final = {OLDEST_VLLM}" in versions.read_text()
