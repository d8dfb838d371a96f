"""Helpers that render the chart with helm."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

ROOT = Path(__file__).resolve().parents[2]
CHART = ROOT / "helm" / "p2pkv"
PRESETS = {"defaults": [], **{path.stem: [str(path)] for path in sorted((CHART / "presets").glob("*.yaml"))}}
"""Values files by preset name. The RDMA preset is also tested on top of the vLLM preset, as documented."""
PRESETS["vllm+rdma"] = [*PRESETS["vllm"], *PRESETS["rdma"]]
TOOLS = ROOT / os.environ.get("VENV_HELM", ".venv-helm")

Object = dict[str, Any]

ROUTER: Object = {"router.replicas": 2, "router.engines": "vllm.llm.svc:8000"}
PRODUCTION_ROUTER: Object = ROUTER | {
    "router.autoscaling.maxReplicas": 6, "router.priorityClassName": "high", "router.serviceAccountName": "routers",
    "router.affinity": {"nodeAffinity": {}}, "router.disruptionBudget.maxUnavailable": "25%",
    "router.service": {
        "type": "LoadBalancer", "port": 8080, "nodePort": 30_080, "annotations": {"a/b": "c"},
        "externalTrafficPolicy": "Local", "loadBalancerClass": "a/b", "loadBalancerSourceRanges": ["192.0.2.0/24"],
    },
    "networkPolicy.routerFrom": [{"podSelector": {}}], "config.router.ext_proc": "0.0.0.0:9100",
}  # fmt: skip
"""Every router value that needs no custom resource."""


PATH = f"{os.environ.get('PATH', '')}:{TOOLS}/programs/bin:{TOOLS}/bin"


def program(name: str) -> str:
    """Return a program's path. If it is missing, skip the test, or fail it in CI."""
    found = shutil.which(name, path=PATH)
    if found is None:
        complain = pytest.fail if os.environ.get("CI") == "true" else pytest.skip
        complain(f"NO {name.upper()}: `make helm-test` installs it if micromamba is available")
    return str(found)


def helm(*arguments: str, **options: Any) -> subprocess.CompletedProcess[str]:
    """Run helm."""
    return subprocess.run(
        [program("helm"), *arguments], capture_output=True, text=True, check=False, timeout=60, **options
    )


def flags(files: list[str], values: Object | None = None) -> list[str]:
    """Return helm's flags for the given values files and for individual values, keyed by dotted path."""
    found = [word for file in files for word in ("--values", file)]
    for path, value in (values or {}).items():
        found += ["--set-json", f"{path}={json.dumps(value)}"]
    return found


def render(
    values: Object | None = None, *, files: list[str] = PRESETS["defaults"], chart: Path = CHART, tests: bool = False
) -> list[Object]:
    """Render the release ``p2pkv`` in the namespace ``llm``, and return its objects. ``tests`` adds test hooks."""
    done = helm(
        "template", "p2pkv", str(chart), "--namespace", "llm", f"--skip-tests={not tests}", *flags(files, values)
    )
    assert done.returncode == 0, done.stderr
    return [found for found in yaml.safe_load_all(done.stdout) if found]


def render_error(values: Object, *, files: list[str] = PRESETS["defaults"]) -> str:
    """Assert that the chart rejects the values, and return helm's error output."""
    done = helm("template", "p2pkv", str(CHART), *flags(files, values))
    assert done.returncode != 0, f"the chart accepted {values}"
    return done.stderr


def one(objects: list[Object], kind: str, name: str = "") -> Object:
    """Return the only object of the given kind and, optionally, name. Those of keepers and hooks must be named."""
    named = [(each["metadata"]["name"], each) for each in objects if each["kind"] == kind]
    (found,) = [each for own, each in named if (own == name if name else not re.search("-keeper$|-secrets", own))]
    return found
