"""Manifests in the shapes of llm-d, KServe and production-stack, and what a kubelet would run for them."""

import json
import os
import re
import subprocess
from copy import deepcopy

IMAGE = "vllm/vllm-openai:v0.36.0"
POD_IP = "127.0.0.1"
NIXL = {"kv_connector": "NixlConnector", "kv_role": "kv_both"}
OURS = {"kv_connector": "P2PKVConnector", "kv_role": "kv_both"}

KSERVE_SCRIPT = """\
VERSION=$(vllm --version 2>/dev/null | tail -1)
STOP=""
if [[ "$VERSION" =~ ^[0-9]+\\.[0-9]+ ]]; then
  STOP="--shutdown-timeout 40"
fi
eval "exec vllm serve MODEL \\
  --served-model-name "demo" \\
  ${STOP} \\
  ${VLLM_ADDITIONAL_ARGS} \\
  $@"
"""


def from_field(name, path="status.podIP"):
    return {"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}}


def variables(**values):
    return [{"name": name, "value": value} for name, value in values.items()]


def workload(*containers, kind="Deployment", **pod):
    template = {"metadata": {"labels": {"app": "a"}}, "spec": {"containers": list(containers), **pod}}
    spec = {"selector": {"matchLabels": {"app": "a"}}, "template": template}
    if kind == "LeaderWorkerSet":
        spec = {"leaderWorkerTemplate": {"size": 2, "workerTemplate": template}}
    return {"kind": kind, "metadata": {"name": "a"}, "spec": spec}


def script_container(script, *arguments, env=()):
    return {"name": "main", "image": IMAGE, "command": ["bash", "-c", script, "--", *arguments], "env": list(env)}


def llm_d_decoder(model="m", options="", nixl=NIXL):
    """Return a decoder with a routing sidecar, whose script spreads NIXL's option over several lines."""
    script = f"""\
START_RANK=$(( ${{LWS_WORKER_INDEX:-0}} * 8 ))
EVENTS=""
if [ "${{ENABLE_EVENTS:-0}}" = "1" ]; then
  EVENTS="--kv-events-config {{\\"endpoint\\":\\"tcp://*:$((5557 - START_RANK))\\"}}"
fi
exec vllm serve {model} {options} \\
  --kv_transfer_config '{json.dumps(nixl, indent=2)}' \\
  $EVENTS ${{CACHE_BYTES:+--kv-cache-memory-bytes=$CACHE_BYTES}}"""
    engine = script_container(script, env=[from_field("VLLM_NIXL_SIDE_CHANNEL_HOST")])
    sidecar = {"name": "routing-proxy", "image": "sidecar", "args": ["--vllm-port=8200"], "restartPolicy": "Always"}
    return workload(engine, kind="LeaderWorkerSet", initContainers=[sidecar])


def production_stack(*options, model="m"):
    engine = {"name": "vllm", "image": IMAGE, "command": ["vllm", "serve", model, *options]}
    return workload(engine, {"name": "sidecar", "image": "lmcache/lmstack-sidecar"})


def kserve_resource(kind="LLMInferenceService", name="a", **spec):
    return {"kind": kind, "metadata": {"name": name}, "spec": spec}


def kserve_pod(**main):
    return {"containers": [{"name": "main", "image": IMAGE, **main}]}


def kserve_preset(model="m"):
    return kserve_pod(command=["bash", "-c", KSERVE_SCRIPT.replace("MODEL", model), "--"])


def kserve_container(*pods):
    """Return the main container as KServe's controller merges it. Later pod specs take precedence."""
    merged = {}
    for pod in deepcopy(pods):
        main = pod["containers"][0]
        env = {variable["name"]: variable for variable in [*merged.get("env", []), *main.get("env", [])]}
        merged |= main | {"env": list(env.values())}
    return merged


def started(container):
    """Return a container's command and environment after Kubernetes has expanded ``$(NAME)``."""
    environ = {}

    def expand(text):
        return re.sub(r"\$\$|\$\((\w+)\)", lambda match: environ.get(match[1], match[0]) if match[1] else "$", text)

    for variable in container.get("env") or []:
        environ[variable["name"]] = POD_IP if "valueFrom" in variable else expand(variable.get("value", ""))
    return [expand(word) for key in ("command", "args") for word in container.get(key) or []], environ


def received(container, directory):
    """Run a container's command, and return the arguments that a stand-in for ``vllm`` gets."""
    program = directory / "vllm"
    program.write_text('#!/bin/sh\nif [ "$1" = --version ]; then echo 0.36.0; else printf "%s\\0" "$@"; fi\n')
    program.chmod(0o755)
    command, environ = started(container)
    environ["PATH"] = f"{directory}:{os.environ['PATH']}"
    return subprocess.check_output(command, env=environ, cwd=directory, text=True).split("\0")[:-1]


def connectors(arguments):
    """Return the connectors of the last ``--kv-transfer-config``, which is the one that vLLM uses."""
    words = [part for word in arguments for part in (word.split("=", 1) if word.startswith("--") else [word])]
    positions = [at for at, word in enumerate(words) if word.replace("_", "-") == "--kv-transfer-config"]
    config = json.loads(words[positions[-1] + 1])
    return config["kv_connector_extra_config"]["connectors"] if config["kv_connector"] == "MultiConnector" else [config]
