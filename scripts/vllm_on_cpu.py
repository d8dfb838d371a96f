"""Build .venv-vllm-newest, in which a vLLM version without a CPU wheel serves dense models on a CPU.

    .venv-vllm/bin/python scripts/vllm_on_cpu.py VERSION

The new environment has that version's Python sources, and takes all other packages from the environment that runs this
script, including the older vLLM's attention and GEMM kernels. vLLM's x86 model runner needs triton-cpu, which is not
on the package index. So the script selects the runner for other CPUs, and compiles that runner's kernels from the
source archive. The scheduler, the block pool and the connector API are unchanged. MoE and recurrent models do not run.
"""

from __future__ import annotations

import argparse
import hashlib
import importlib.metadata
import os
import platform
import re
import shlex
import subprocess
import sys
import sysconfig
import tempfile
import venv
from pathlib import Path
from typing import Final

from vllm_sources import ROOT, download, extract, unpack

ENVIRONMENT: Final = ROOT / ".venv-vllm-newest"
REQUIREMENTS: Final = ROOT / "requirements" / "vllm-newest.txt"
BASE_PACKAGES: Final = Path(sysconfig.get_path("purelib"))
PACKAGES: Final = ENVIRONMENT / BASE_PACKAGES.relative_to(sys.prefix)
KERNEL_SOURCES: Final = ("input_batch.cpp", "block_table.cpp", "sampling_kernels.cpp")
"""The files in ``csrc/cpu`` that define the model runner's operators, whose names contain ``cpu``."""
SAMPLER_SOURCE: Final = {"x86_64": "topk_topp_exact.cpp", "aarch64": "topk_topp_sampler.cpp"}
INSTRUCTION_FLAGS: Final = {"x86_64": ("-mavx2", "-mfma", "-mf16c"), "aarch64": ("-march=armv8.2-a+dotprod+fp16",)}


def replace_once(path: Path, old: str, new: str) -> None:
    """Replace a text that must occur exactly once in a file of vLLM."""
    text = path.read_text()
    if text.count(old) != 1:
        raise SystemExit(f"error: {path} does not contain {old!r} exactly once: adapt {Path(__file__).name}")
    path.write_text(text.replace(old, new))


def library_source(kernels: Path) -> str:
    """Return a C++ file that adds the runner's operators to vLLM's library, with vLLM's own schemas."""
    sources = (*KERNEL_SOURCES, SAMPLER_SOURCE[platform.machine()])
    code = "".join((kernels / name).read_text() for name in sources)
    operators = "|".join(re.findall(r"^\S+ (\w*cpu\w*)\(", code, re.MULTILINE))
    bindings = re.findall(rf'ops\.\w+\(\s*"(?:{operators})\b[^;]*;', (kernels / "torch_bindings.cpp").read_text())
    includes = [f'#include "{name}"' for name in (*sources, "torch/library.h")]
    return "\n".join([*includes, "TORCH_LIBRARY_FRAGMENT(_C, ops) {", *bindings, "}"])


def compile_kernels(csrc: Path, library: Path) -> None:
    """Compile the runner's operators against the installed PyTorch."""
    source, torch = csrc / "cpu" / "runner_library.cpp", BASE_PACKAGES / "torch"
    source.write_text(library_source(source.parent))
    includes = [f"-I{each}" for each in (csrc, torch / "include", torch / "include/torch/csrc/api/include")]
    flags = ["-std=c++20", "-O1", "-w", "-shared", "-fPIC", "-fopenmp", *INSTRUCTION_FLAGS[platform.machine()]]
    libraries = [f"-L{torch / 'lib'}", "-lc10", "-ltorch_cpu"]
    compiler = shlex.split(os.environ.get("CXX", "g++"))
    subprocess.run([*compiler, *flags, *includes, source, "-o", library, *libraries], check=True)


def install_vllm(version: str) -> None:
    """Install a vLLM version's Python sources and kernels in the new environment."""
    archive, package = download(version), PACKAGES / "vllm"
    with tempfile.TemporaryDirectory(dir=ENVIRONMENT) as scratch:
        unpack(archive, version, Path(scratch))
        Path(scratch, version, "vllm").rename(package)
        extract(archive, version, "csrc", Path(scratch))
        compile_kernels(Path(scratch, "csrc"), package / "_runner_ops.so")
    for library in (BASE_PACKAGES / "vllm").glob("_C*.so"):
        (package / library.name).symlink_to(library)

    cpu_platform = package / "platforms" / "cpu.py"
    replace_once(cpu_platform, "cls.get_cpu_architecture() == CpuArchEnum.X86 and not HAS_TRITON", "False")
    replace_once(cpu_platform, "not HAS_TRITON and cls.get_cpu_architecture() != CpuArchEnum.X86", "True")
    imports = "current_platform.import_kernels()\n"
    load = f"torch.ops.load_library({str(package / '_runner_ops.so')!r})\n"
    replace_once(package / "_cpu_ops.py", imports, imports + load)

    metadata = PACKAGES / f"vllm-{version}+cpu.dist-info"  # vLLM selects its platform by this version's suffix
    metadata.mkdir()
    (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: vllm\nVersion: {version}+cpu\n")
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--only-binary", ":all:"]
    subprocess.run([*pip, "--target", PACKAGES, "-r", REQUIREMENTS], check=True)
    subprocess.run([sys.executable, "-m", "compileall", "-q", "-x", "/models/", package], check=True)


def main() -> None:
    """Build the environment, unless it is up to date."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("version")
    version, installed = parser.parse_args().version, importlib.metadata.version("vllm")
    if installed != version and not installed.endswith("+cpu"):
        raise SystemExit(f"error: {sys.prefix} has vLLM {installed} for GPUs: install vllm=={version} there")
    inputs = [version, installed, sys.prefix, REQUIREMENTS.read_text(), Path(__file__).read_text()]
    stamp = ENVIRONMENT / f".stamp-{hashlib.sha256(repr(inputs).encode()).hexdigest()[:32]}"
    if stamp.exists():
        return
    print(f"setup: building {ENVIRONMENT.name} with vLLM {version}; this takes a minute, once", flush=True)
    venv.create(ENVIRONMENT, clear=True, symlinks=True)
    (PACKAGES / "base.pth").write_text(f"import site; site.addsitedir({str(BASE_PACKAGES)!r})\n")
    if installed != version:
        install_vllm(version)
    stamp.touch()


if __name__ == "__main__":
    main()
