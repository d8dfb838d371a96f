"""Builds each released version from its commit, and runs code with it."""

import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
MEMFD_SHIM = HERE / "memfd_shim.py"
RELEASED = {
    "0.1.0": "b46ba25",
    "1.0.0": "80344df",
    "1.1.0": "b0e1631",
    "1.2.0": "387f9c8f",
    "1.3.0": "009f2e1e",
    "1.4.0": "b0cfd414",
    "1.5.0": "4faad22c",
}
QUICK_BUILD = ("--config-settings", "cmake.define.CMAKE_CXX_FLAGS_RELEASE=-Og -DNDEBUG")
"""Optimizing would take most of the compile time, and these tests need no speed."""


def extract(version):
    """Return a release's source tree, extracted once."""
    commit, tree = RELEASED[version], ROOT / ".cache" / "released" / version / "source"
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


def build(source, python=sys.executable):
    """Return the directory that a release is installed in, built once for each version of Python."""
    tag = subprocess.check_output([python, "-c", "import sys; print(sys.implementation.cache_tag)"], text=True)
    site = source.with_name(f"site-{tag.strip()}")
    if not site.exists():
        install = [python, "-m", "pip", "install", "--quiet", "--no-deps", *QUICK_BUILD, "--target", site, source]
        subprocess.run(install, check=True)
        shutil.copy(MEMFD_SHIM, site / "sitecustomize.py")
    return site


def running_in(site, code):
    """Return interpreter arguments that run ``code`` with the p2pkv in ``site``. Site hooks would import this tree."""
    paths = [str(site), sysconfig.get_path("purelib")]
    shim = f"runpy.run_path({str(MEMFD_SHIM)!r})"
    check = f"import p2pkv; assert p2pkv.__file__.startswith({str(site / 'p2pkv')!r})"
    return [
        "-S",
        "-c",
        f"import runpy, sys; sys.path = {paths!r} + sys.path[1:]; {shim}; {check}; {code}",
    ]


def script_in(site, name):
    return [sys.executable, *running_in(site, f"runpy.run_path({str(HERE / name)!r}, run_name='__main__')")]


def agent_of(site):
    """Return the arguments that run the agent in ``site``. Its child processes must not import this tree either."""
    variables = {"PYTHONSAFEPATH": "1", "PYTHONPATH": f"{site}:{sysconfig.get_path('purelib')}"}
    children = f"import os; os.environ.update({variables!r}); sys.executable = sys._base_executable"
    return running_in(site, f"{children}; from p2pkv.cli import main; main(['agent', *sys.argv[1:]])")
