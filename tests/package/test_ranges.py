"""Both ends of the dependency ranges in ``pyproject.toml``: all extras, installed without the lock file."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tomllib
from collections import defaultdict
from importlib import metadata
from pathlib import Path

import pytest

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1800)]

ROOT = Path(__file__).resolve().parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS = PROJECT["optional-dependencies"]
WITHOUT_COMPILING = ("wheel.cmake=false", "wheel.py-api=py3", "editable.mode=inplace")
QUICK_TESTS = (
    "unit/agent/http", "unit/cli", "unit/config", "unit/query", "unit/scheduler/server", "unit/test_tracing.py",
    "unit/gossip/auth/test_sealed.py", "unit/gossip/test_discovery.py",
    "unit/web", "unit/wire", "cluster/test_bad_http.py", "cluster/test_gets_over_nixl.py",
    "cluster/test_http_queries.py", "cluster/test_kv_events.py", "cluster/test_metrics.py", "router/test_envoy.py",
    "router/test_proxy.py", "router/test_transparency.py", "storage/test_redis.py", "storage/test_shared_store.py",
)  # fmt: skip
"""Tests that together use every runtime dependency."""


def lower_bounds() -> list[str]:
    """Return constraints that pin each direct dependency to its oldest allowed version."""
    declared = " ".join(each for group in (PROJECT["dependencies"], *EXTRAS.values()) for each in group)
    return [f"{name}=={version}" for name, version in re.findall(r"([\w-]+)>=([\d.]+)", declared)]


def install(directory: Path, constraints: list[str]) -> Path:
    """Create an environment with the checkout and all extras, and return its interpreter."""
    subprocess.run([sys.executable, "-m", "venv", directory], check=True)
    python = directory / "bin" / "python"
    (pins := directory / "constraints.txt").write_text("\n".join(constraints))
    pip = [python, "-m", "pip", "install", "--quiet", "--no-compile", "--prefer-binary", "--constraint", pins]
    settings = [f"--config-settings={each}" for each in WITHOUT_COMPILING]
    subprocess.run([*pip, *settings, "--editable", f"{ROOT}[{','.join(EXTRAS.keys() - {'nixl'})}]"], check=True)
    subprocess.run([*pip, "--no-deps", *EXTRAS["nixl"]], check=True)  # without the CUDA build of torch
    return python


def overwriting_packages(directory: Path) -> set[tuple[str, ...]]:
    """Return the groups of an environment's packages that install different contents under one path."""
    owners = defaultdict[str, dict[str, str]](dict)
    for package in metadata.distributions(path=list(map(str, directory.glob("lib/*/site-packages")))):
        for file in package.files or ():
            if file.hash:
                owners[str(file)][file.hash.value] = package.name
    return {tuple(names.values()) for names in owners.values() if len(names) > 1}


@pytest.mark.parametrize("versions", ["newest", "oldest"])
def test_quick_tests_pass_with_all_extras(versions: str, tmp_path: Path) -> None:
    if versions == "oldest" and sys.version_info >= (3, 13):
        pytest.skip("the oldest versions have no wheels for this Python")
    python = install(tmp_path, lower_bounds() if versions == "oldest" else [])
    assert not overwriting_packages(tmp_path)
    options = ["-q", "--tb=short", "-p", "no:cacheprovider", "-m", "not e2e and not long and not deep"]
    options += ["-W", "ignore::DeprecationWarning"]  # unpinned packages warn about each other
    options += ["-W", "ignore::ResourceWarning"]  # older versions of pytest-asyncio leave an event loop open
    command = [python, "-m", "pytest", *options, *(f"tests/{each}" for each in QUICK_TESTS)]
    subprocess.run(command, cwd=ROOT, env=os.environ | {"TEST_SHORT": "1"}, check=True)
