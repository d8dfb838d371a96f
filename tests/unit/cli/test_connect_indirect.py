"""``p2pkv connect`` on options and variables that reach an engine indirectly."""

import json
from copy import deepcopy

import pytest

from p2pkv.cli.manifests.documents import pod_specs
from p2pkv.cli.manifests.workloads import Options, connect_all
from p2pkv.errors import InvalidArgument
from tests.unit.cli.stacks import (
    IMAGE,
    NIXL,
    OURS,
    connectors,
    kserve_pod,
    kserve_resource,
    received,
    script_container,
    variables,
    workload,
)

WITH_NIXL = "--kv-transfer-config " + json.dumps(NIXL).replace(" ", "")
WITH_OURS = f"--kv-transfer-config '{json.dumps(OURS)}'"
NO_CACHE = "--no-enable-prefix-caching"
ENV_FROM = {"envFrom": [{"configMapRef": {"name": "engine"}}]}
FROM_KEY = {"env": [{"name": "A", "valueFrom": {"configMapKeyRef": {"name": "engine", "key": "A"}}}]}
EXPANDABLE = "PYTORCH_CUDA_ALLOC_CONF=expandable_segments:True"


def config_map(**entries):
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "engine"}, "data": entries}


def script(text, fields=None, **environ):
    return workload(script_container(text, env=variables(**environ)) | (fields or {}))


def command(*words):
    return workload({"name": "vllm", "image": IMAGE, "command": list(words)})


def mounting(text):
    manifest = script(text, {"volumeMounts": [{"name": "files", "mountPath": "/files"}]})
    next(pod_specs(manifest))["volumes"] = [{"name": "files", "configMap": {"name": "engine"}}]
    return manifest


def connect(objects):
    """Return the last object's pod spec after the change, and the warnings."""
    options = Options(image="p2pkv", container="", namespace="", directory="/run/p2pkv", group=7841, restricted=False)
    notes = []
    changed = connect_all(deepcopy(objects), options, notes.append)
    assert changed[-len(objects) : -1] == objects[:-1]
    return next(pod_specs(changed[-1])), [note for note in notes if note.startswith("warning")]


@pytest.mark.parametrize(
    ("objects", "cause"),
    [
        ([config_map(A=WITH_NIXL), script("vllm serve m $A", FROM_KEY)], "come from the ConfigMap engine"),
        ([config_map(A=WITH_NIXL), script("vllm serve m ${A:-}", ENV_FROM)], "come from the ConfigMap engine"),
        ([config_map(A=NO_CACHE), script("vllm serve m $A", ENV_FROM)], NO_CACHE),
        ([config_map(A="--kv-offloading-size 8"), script("vllm serve m $A", FROM_KEY)], "--kv-offloading-size"),
        ([config_map(a=WITH_NIXL), mounting("vllm serve m $(cat /files/a)")], "ConfigMap engine has --kv-transfer"),
        ([script('read -ra B <<< "$A"; vllm serve m "${B[@]}"', A=WITH_NIXL)], "variable A has --kv-transfer"),
        ([script('echo "$A" | xargs vllm serve m', A=NO_CACHE)], f"variable A has {NO_CACHE}"),
        ([script(f'start() {{ vllm serve m "$@"; }}\nstart {NO_CACHE}')], "may pass it on"),
        ([config_map(VLLM_ADDITIONAL_ARGS="--seed 1"), kserve_resource(template=kserve_pod(**ENV_FROM))], "envFrom"),
        ([kserve_resource(template=kserve_pod(**ENV_FROM))], "ConfigMap engine, which the manifest lacks"),
        ([config_map(PYTHONPATH="/a"), script("vllm serve m", ENV_FROM)], "PYTHONPATH comes from envFrom"),
        ([config_map(VLLM_PLUGINS="a"), script("vllm serve m", ENV_FROM)], "VLLM_PLUGINS comes from envFrom"),
        ([script('eval "$A | tee log"', A=f"vllm serve m {WITH_OURS}")], "Add --shutdown-timeout"),
        ([command("env", "PYTHONPATH=/a", "vllm", "serve")], "replaces PYTHONPATH"),
        ([command("/usr/bin/env", "VLLM_PLUGINS=a", "sh", "-c", "vllm serve")], "replaces VLLM_PLUGINS"),
        ([script("unset PYTHONPATH; vllm serve")], "unsets PYTHONPATH"),
        ([script("exec env -u PYTHONPATH vllm serve")], "unsets PYTHONPATH"),
        ([script("env -i A=b vllm serve")], "unsets PYTHONPATH"),
        ([script("export VLLM_PLUGINS=${VLLM_PLUGINS:-a}; vllm serve")], "replaces VLLM_PLUGINS"),
        ([command("vllm", "serve", "--pooler-config", '{"pooling_type": "MEAN"}')], "MEAN, CLS or STEP"),
        ([script(f"vllm serve --enable-prefix-caching {NO_CACHE}")], NO_CACHE),
        ([script(f"[ -d /a ] && A=--enable-prefix-caching; vllm serve {NO_CACHE} $A")], NO_CACHE),
        ([script('bash -c "$A"', A="vllm serve m")], "nested shell"),
        ([script("vllm serve m\r\n")], "carriage returns"),
        ([script("bash <<EOF\nvllm serve m\nEOF")], "cannot be read"),
    ],
)
def test_a_refusal_names_the_cause(objects, cause):
    with pytest.raises(InvalidArgument, match=cause):
        connect(objects)


@pytest.mark.parametrize(
    ("manifest", "cause"),
    [
        (script("vllm serve m $A", FROM_KEY), "A uses valueFrom"),
        (script("vllm serve m ${A:-}", ENV_FROM), "lacks the ConfigMap engine"),
        (script('read -ra A < /a; vllm serve m --enforce-eager "${A[@]}"'), "A is only known in the pod"),
        (script('if [ -d /a ]; then vllm serve a; else bash -c "vllm serve b"; fi'), "nested shell"),
        (script(f"{EXPANDABLE} vllm serve m $A", A=WITH_NIXL), "refuses to start"),
        (script("vllm serve m --runner pooling"), "pooling model"),
    ],
)
def test_a_pod_that_may_not_share_gets_a_warning(manifest, cause):
    _, [warning] = connect([manifest])
    assert cause in warning


@pytest.mark.parametrize(
    "objects",
    [
        [config_map(A="--seed 1", UNUSED=WITH_NIXL), script("vllm serve m $A", ENV_FROM)],
        [config_map(PYTHONPATH="/a"), script("vllm serve m", ENV_FROM, PYTHONPATH="/a")],
        [script(f"vllm serve m {NO_CACHE} --enable-prefix-caching")],
        [script("export VLLM_PLUGINS=${VLLM_PLUGINS:-a}; vllm serve m", VLLM_PLUGINS="b")],
        [script("env -i true; env PYTHONPATH=/a:$PYTHONPATH vllm serve m")],
    ],
)
def test_harmless_indirection_connects_without_a_warning(objects):
    pod, warnings = connect(objects)
    assert "P2PKVConnector" in pod["containers"][0]["command"][2]
    assert not warnings


def test_a_variable_that_ends_the_command_keeps_its_value(tmp_path):
    pod, _ = connect([script("vllm serve m --port $(PORT)", PORT="8000")])
    [container] = pod["containers"]
    assert container["env"][0] == {"name": "PORT", "value": "8000"}
    assert connectors(received(container, tmp_path)) == [OURS]


def test_a_shutdown_timeout_in_a_config_map_counts():
    pod, _ = connect([config_map(A="--shutdown-timeout 100"), script("vllm serve m $A", FROM_KEY)])
    assert "--shutdown-timeout" not in pod["containers"][0]["command"][2]
    assert pod["terminationGracePeriodSeconds"] == 150
