"""Builds each released version from its commit."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.conftest import model, vllm_python  # noqa: F401

ROOT = Path(__file__).parents[2]
RELEASED = {"0.1.0": "b46ba25", "1.0.0": "80344df"}
since_1_0 = pytest.mark.parametrize("source", [name for name in RELEASED if name != "0.1.0"], indirect=True)
"""0.1.0 had no disk tier, no shared storage and no page connector, and shares no blocks with later agents."""


@pytest.fixture(scope="module", params=RELEASED)
def source(request):
    """The release's source tree, extracted once."""
    version, commit = request.param, RELEASED[request.param]
    tree = ROOT / ".cache" / "released" / version / "source"
    if not tree.exists():
        archive = shutil.which("git") and subprocess.run(
            ["git", "archive", commit], cwd=ROOT, capture_output=True, check=False
        )
        if not archive or archive.returncode:
            pytest.skip(f"NOT TESTED: {version} is built from commit {commit}, which needs git and a full clone")
        (partial := tree.with_suffix(".partial")).mkdir(parents=True, exist_ok=True)
        subprocess.run(["tar", "x"], cwd=partial, input=archive.stdout, check=True)
        partial.rename(tree)
    return tree


@pytest.fixture
def released(source):
    """The directory that the release is installed in, built once."""
    site = source.with_name("site")
    if not site.exists():
        install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--target", site, source]
        subprocess.run(install, check=True)
    return site
