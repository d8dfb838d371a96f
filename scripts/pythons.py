"""Find the Python interpreters that wheels are built and tested with."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
INSTALL_TIMEOUT_S = 600
CAN_BUILD = """
import ensurepip, os, sys, sysconfig
assert "%d.%d" % sys.version_info[:2] == sys.argv[1] and not sysconfig.get_config_var("Py_GIL_DISABLED")
assert os.path.exists(sysconfig.get_path("include") + "/Python.h")
print(sys.executable)
"""


def installed(version: str) -> Path | None:
    """Return this machine's Python of a version such as "3.12", if it has venv and the headers to build extensions."""
    environment = os.environ | {"PYENV_VERSION": version}  # pyenv hides every version but that of .python-version
    for candidate in filter(None, (sys.executable, shutil.which(f"python{version}"))):
        command = [candidate, "-c", CAN_BUILD, version]
        probe = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)
        if probe.returncode == 0:
            return Path(probe.stdout.strip())
    return None


def from_conda_forge(version: str) -> Path | None:
    """Return conda-forge's Python of a version, installing it in ``.cache`` once. Return None without micromamba."""
    prefix = ROOT / ".cache" / f"python{version}"
    if not (prefix / ".stamp").exists():
        if not shutil.which("micromamba"):
            return None
        shutil.rmtree(prefix, ignore_errors=True)
        create = ["micromamba", "create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge"]
        packages = [f"python={version}", f"python_abi={version}=*_cp{version.replace('.', '')}"]  # not free-threaded
        subprocess.run([*create, "--prefix", prefix, *packages], check=True, timeout=INSTALL_TIMEOUT_S)
        (prefix / ".stamp").touch()
    return prefix / "bin" / "python"


def create_environment(python: Path, directory: Path, *requirements: str | Path) -> Path:
    """Create a virtual environment with the locked versions of the requirements, and return its interpreter."""
    subprocess.run([python, "-m", "venv", directory], check=True, timeout=INSTALL_TIMEOUT_S)
    lock = (ROOT / "requirements" / "lock.txt").read_text().splitlines()
    constraints = directory / "constraints.txt"
    constraints.write_text("\n".join(line.rstrip(" \\") for line in lock if "--hash" not in line))
    created = directory / "bin" / "python"
    install = [*pip(created), "install", "--no-compile", "--constraint", constraints, *requirements]
    subprocess.run(install, check=True, timeout=INSTALL_TIMEOUT_S)
    return created


def pip(python: Path) -> list[str | Path]:
    """Return the command that runs an environment's pip."""
    return [python, "-m", "pip", "--quiet", "--disable-pip-version-check", "--no-input"]
