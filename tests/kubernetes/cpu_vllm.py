"""Adapts the vLLM example to nodes without a GPU or a registry.

``python -m tests.kubernetes.cpu_vllm DIRECTORY`` puts the vLLM environment and a small model where the nodes see them.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import yaml

from p2pkv_benchmarks.replicas.engine import cpu_environment, engine_environment, find_vllm_python
from p2pkv_benchmarks.replicas.model import make_model
from tests.helm.charts import ROOT, one

SMALL = ["--served-model-name=demo", "--dtype=float32", "--enforce-eager", "--max-model-len=4096", "--max-num-seqs=4"]
SMALL += [f"--kv-cache-memory-bytes={128 << 20}", "--max-num-batched-tokens=512"]


def adapt(manifest: str, registry: str, directory: str) -> str:
    """Replace the image, the model and the GPU. ``directory`` is the nodes' path of what :func:`prepare` wrote."""
    objects = list(yaml.safe_load_all(manifest))
    spec = one(objects, "Deployment")["spec"]["template"]["spec"]
    [container] = spec["containers"]
    assert container["command"][:2] == ["vllm", "serve"]
    command = ["/vllm/bin/python", "-m", "vllm.entrypoints.cli.main", "serve", "/vllm/model", *SMALL]
    container.update(image=f"{registry}/engine:1", command=command, resources={})
    variables = engine_environment() | cpu_environment(1) | {"TORCHDYNAMO_DISABLE": "1"}  # the image has no compiler
    del variables["VLLM_CPU_KVCACHE_SPACE"]  # it would override --kv-cache-memory-bytes
    container["env"] += [{"name": name, "value": value} for name, value in variables.items()]
    container["volumeMounts"].append({"name": "vllm", "mountPath": "/vllm", "readOnly": True})
    spec["volumes"].append({"name": "vllm", "hostPath": {"path": directory, "type": "Directory"}})
    spec["topologySpreadConstraints"][0]["whenUnsatisfiable"] = "DoNotSchedule"  # as with one GPU per node
    return yaml.safe_dump_all(objects)


def prepare(directory: Path) -> None:
    """Create a virtual environment for the engine image's Python, with vLLM and without p2pkv."""
    python = find_vllm_python()
    shutil.rmtree(directory, ignore_errors=True)
    (directory / "bin").mkdir(parents=True)
    (directory / "bin" / "python").symlink_to("/usr/bin/python3")
    (directory / "pyvenv.cfg").write_text("home = /usr/bin\ninclude-system-site-packages = false\n")
    libraries = python.absolute().parents[1] / "lib"
    can_link = libraries.stat().st_dev == directory.stat().st_dev
    subprocess.run(["cp", "-al" if can_link else "-a", libraries, directory], check=True)
    subprocess.run(["rm", "-rf", *directory.glob("lib/*/site-packages/p2pkv*")], check=True)
    model = make_model(python, ROOT / ".cache" / "demo-model")
    shutil.copytree(model, directory / "model", copy_function=shutil.copyfile)  # the original is private to its owner


if __name__ == "__main__":
    prepare(Path(sys.argv[1]))
