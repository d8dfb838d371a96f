"""Finds vLLM, and builds the environment and connector configuration of a local replica."""

from __future__ import annotations

import importlib.util
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

import p2pkv
from p2pkv.bench.fleet.names import Connector
from p2pkv.errors import ConfigError

CHUNK_TOKENS: Final = 256
ENGINE_MODULES: Final = ("vllm", "p2pkv")
"""Python modules that must be installed in the vLLM engine's environment. The script that generates the demo model
needs only packages that vLLM already depends on.
"""
API_SERVER: Final = "vllm.entrypoints.launchers.api_server.entry"
"""The module that runs one API server. vLLM 0.37 removes its alias ``vllm.entrypoints.openai.api_server``."""
PROBE_TIMEOUT_S: Final = 60.0
IN_PROCESS_WORKER: Final = {"VLLM_ENABLE_V1_MULTIPROCESSING": "0"}
"""Makes a CPU engine run its only worker in the scheduler's process, as a GPU engine does. Otherwise each of the two
processes busy-waits for the other, on cores that the cache needs.
"""


def kv_transfer_config(
    socket: str | None, engine_id: str, *, gpu: bool, connector: Connector = Connector.TIER, cost_aware: bool = True
) -> dict[str, object]:
    """Return vLLM's ``--kv-transfer-config`` for a replica.

    Args:
        socket: the agent's socket, or None if the replica finds it in its environment.
        engine_id: vLLM engine ID, which is part of the name of the replica's offloading file in /dev/shm.
        gpu: whether the engine runs on a GPU. If True, cached blocks are fetched even if recomputing is faster.
    """
    # A GPU recomputes the demo's small model faster than any pull, so the cost model would rightly refuse to pull.
    options = {**({"socket": socket} if socket else {}), **({"cost_aware": False} if gpu or not cost_aware else {})}
    config: dict[str, object] = {"kv_connector": "P2PKVConnector", "kv_role": "kv_both"}
    if connector is Connector.TIER:
        config |= {"kv_connector": "P2PKVOffloadingConnector", "engine_id": engine_id}
    return config | ({"kv_connector_extra_config": options} if options else {})


def engine_environment() -> dict[str, str]:
    """Return the environment variables that run vLLM offline and deterministically."""
    return {
        "HF_HUB_OFFLINE": "1",
        "TRANSFORMERS_OFFLINE": "1",
        "VLLM_NO_USAGE_STATS": "1",
        "DO_NOT_TRACK": "1",
        "VLLM_LOGGING_LEVEL": "WARNING",
        "PYTHONHASHSEED": "0",
        "PYTHONDONTWRITEBYTECODE": "",  # keep bytecode, or every start compiles 250 MB of sources
    }


def cpu_environment(threads: int) -> dict[str, str]:
    """Return the environment variables that vLLM needs on a machine without a GPU."""
    return {
        "VLLM_CPU_OMP_THREADS_BIND": "nobind",
        "OMP_NUM_THREADS": str(threads),
        "VLLM_CPU_KVCACHE_SPACE": "1",
    }


def gpus() -> int:
    """Return the number of NVIDIA GPUs that ``nvidia-smi`` lists, as ``scripts/setup-vllm.sh`` does. Return 0 if the
    environment variable ``SETUP_VLLM`` is ``cpu``.
    """
    if os.environ.get("SETUP_VLLM") == "cpu" or not (tool := shutil.which("nvidia-smi")):
        return 0
    try:
        listed = subprocess.run([tool, "-L"], capture_output=True, text=True, timeout=30)
    except (OSError, subprocess.TimeoutExpired):
        return 0
    return sum(line.startswith("GPU ") for line in listed.stdout.splitlines()) if listed.returncode == 0 else 0


def find_vllm_python() -> Path:
    """Return the path of a Python interpreter that has vLLM and p2pkv installed.

    Uses ``P2PKV_VLLM_PYTHON`` if it is set. Otherwise tries the ``.venv-vllm`` environment and then the current
    interpreter.

    Raises:
        ConfigError: no interpreter was found, or the interpreter lacks a required module.
    """
    named = os.environ.get("P2PKV_VLLM_PYTHON")
    environments = [Path.cwd() / ".venv-vllm", Path(p2pkv.__file__).resolve().parents[1] / ".venv-vllm"]
    candidates = [Path(named)] if named else [environment / "bin/python" for environment in environments]
    if not named and importlib.util.find_spec("vllm"):
        candidates.append(Path(sys.executable))
    for python in candidates:
        if python.exists():
            if lacks := missing_modules(python):
                raise ConfigError(
                    f"the Python interpreter for vLLM lacks {', '.join(lacks)}", python=python,
                    hint=f"Run: {python} -m pip install {' '.join(lacks)}",
                )  # fmt: skip
            return python
    if named:
        raise ConfigError("P2PKV_VLLM_PYTHON points to a file that does not exist", python=named)
    raise ConfigError(
        "no vLLM was found",
        hint="Install vLLM in p2pkv's environment (pip install vllm), or set P2PKV_VLLM_PYTHON to a Python interpreter "
        "that has both installed. In a source checkout, `make vllm` creates such an environment.",
    )


def missing_modules(python: Path) -> list[str]:
    """Return the names of the required modules (:data:`ENGINE_MODULES`) that are not installed for a Python
    interpreter. The modules are not imported, because importing them takes seconds.

    Raises:
        ConfigError: the interpreter cannot be run.
    """
    probe = "import importlib.util, sys; print(*[name for name in sys.argv[1:] if not importlib.util.find_spec(name)])"
    try:
        result = subprocess.run(
            [str(python), "-c", probe, *ENGINE_MODULES],
            capture_output=True,
            text=True,
            timeout=PROBE_TIMEOUT_S,
            check=True,
        )
    except (OSError, subprocess.SubprocessError) as error:
        raise ConfigError("cannot run the Python interpreter for vLLM", python=python, hint=str(error)) from error
    return result.stdout.split()
