"""Run a command and its children on the CUDA stand-in.

PYTHONPATH=.venv-cuda .venv-vllm/bin/python -m tests.cuda.standin COMMAND...
"""

import hashlib
import importlib.util
import os
import subprocess
import sys
from pathlib import Path

from p2pkv import gpu_costs

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
KERNEL = ROOT / "p2pkv/connectors/gpu/copy_ranges.cu"
LIBRARIES = {"libcuda.so.1": HERE / "cuda.cpp", "libnvidia-ml.so.1": HERE / "nvml.cpp"}


def build():
    """Compile the libraries unless they are up to date, and return their directory."""
    if (headers := importlib.util.find_spec("nvidia.cu13") if importlib.util.find_spec("nvidia") else None) is None:
        sys.exit("error: the CUDA headers are not on PYTHONPATH\nhint: `make test-cuda` installs them in .venv-cuda")
    inputs = [*LIBRARIES.values(), Path(gpu_costs.__file__), KERNEL]
    digest = hashlib.sha256(b"".join(each.read_bytes() for each in inputs)).hexdigest()[:16]
    directory = ROOT / ".cache" / "cuda-standin" / digest
    directory.mkdir(parents=True, exist_ok=True)
    flags = ["-std=c++20", "-O2", "-Wall", "-shared", "-fPIC", f"-I{ROOT}"]
    flags += [f"-D{name}={getattr(gpu_costs, name)}" for name in ("GPU_SHARE", "REGISTRATION_S_PER_BYTE")]
    flags += [f"-isystem{location}/include" for location in headers.submodule_search_locations]
    for name, source in LIBRARIES.items():
        if not (directory / name).exists():
            partial = directory / f"{name}.{os.getpid()}"
            subprocess.run(
                [os.environ.get("CXX", "g++"), *flags, f"-Wl,-soname,{name}", source, "-o", partial], check=True
            )
            partial.rename(directory / name)
    return directory


def main():
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    directory = build()
    os.environ |= {
        "LD_PRELOAD": str(directory / "libcuda.so.1"),
        "LD_LIBRARY_PATH": os.pathsep.join(filter(None, [str(directory), os.environ.get("LD_LIBRARY_PATH")])),
        "TRITON_LIBCUDA_PATH": str(directory),
        "TRITON_CACHE_DIR": str(directory / "triton"),
    }
    os.execvp(sys.argv[1], sys.argv[1:])


main()
