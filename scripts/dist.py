"""Build the source archive, the chart package and the wheels: python -m scripts.dist [--wheel ABI] [--out DIRECTORY]

The wheels are built from the source archive, so they also show that it is complete.
"""

from __future__ import annotations

import argparse
import base64
import contextlib
import hashlib
import os
import subprocess
import sys
import tarfile
import tempfile
import zipfile
from pathlib import Path

import yaml
from scikit_build_core.build import build_sdist

from scripts import pythons
from scripts.check_wheel import GLIBC_FLOOR, find_problems, required_glibc
from scripts.pythons import ROOT

BUILT_WITH = {"abi3": ("3.14", "3.15", "3.13", "3.12"), "cp311": ("3.11",)}
"""The Python versions that can build each wheel, in order of preference."""
BUILD_TIMEOUT_S = 3600


def build_source(out: Path) -> Path:
    """Build the source archive."""
    with contextlib.chdir(ROOT):
        return out / build_sdist(str(out))


def build_chart(out: Path) -> Path:
    """Build the chart package. The chart has no dependencies, so this is an archive of its directory."""
    chart = ROOT / "helm" / "p2pkv"
    package = out / "{name}-{version}.tgz".format_map(yaml.safe_load((chart / "Chart.yaml").read_text()))
    ignored = (chart / ".helmignore").read_text().split()
    with tarfile.open(package, "w:gz", dereference=True) as archive:
        for path in sorted(chart.rglob("*")):
            if path.is_file() and not any(map(path.match, ignored)):
                archive.add(path, path.relative_to(chart.parent))
    return package


def python_for(abi: str) -> Path | None:
    """Return an interpreter that can build the wheel for an ABI."""
    versions = BUILT_WITH[abi]
    return next(filter(None, map(pythons.installed, versions)), None) or pythons.from_conda_forge(versions[0])


def build_wheel(python: Path, source: Path, out: Path) -> Path:
    """Build a wheel with the locked build tools, tag it and check it. Exit if the check fails."""
    with tempfile.TemporaryDirectory() as directory:
        scratch = Path(directory)
        builder = pythons.create_environment(python, scratch / "tools", "-r", ROOT / "requirements" / "build.in")
        options = ["--no-build-isolation", "--no-deps", "--no-cache-dir", "--wheel-dir", scratch]
        environment = os.environ | {"PATH": f"{builder.parent}{os.pathsep}{os.environ['PATH']}"}
        command = [*pythons.pip(builder), "wheel", *options, source]
        subprocess.run(command, env=environment, check=True, timeout=BUILD_TIMEOUT_S)
        [built] = scratch.glob("*.whl")
        wheel = tag_manylinux(built, out)
    if problems := find_problems(wheel):
        wheel.unlink()
        sys.exit("\n".join(f"error: {wheel.name}: {problem}" for problem in problems))
    return wheel


def tag_manylinux(wheel: Path, out: Path) -> Path:
    """Copy a wheel to ``out``, with the glibc version that its extensions require in its platform tag."""
    glibc = required_glibc(wheel)
    if glibc > GLIBC_FLOOR:
        warn(f"this wheel requires glibc 2.{glibc}; build it on Debian 12 for systems with glibc 2.{GLIBC_FLOOR}")
    old, new = "-linux_", f"-manylinux_2_{glibc}_"
    tagged = out / wheel.name.replace(old, new)
    with zipfile.ZipFile(wheel) as source, zipfile.ZipFile(tagged, "w") as target:
        [metadata] = [name for name in source.namelist() if name.endswith(".dist-info/WHEEL")]
        record = metadata.removesuffix("WHEEL") + "RECORD"
        before = source.read(metadata)
        after = before.replace(old.encode(), new.encode())
        changed = {metadata: after, record: source.read(record).replace(_recorded(before), _recorded(after))}
        for entry in source.infolist():
            target.writestr(entry, changed.get(entry.filename) or source.read(entry))
    return tagged


def _recorded(content: bytes) -> bytes:
    """Return a file's hash and size as they appear in a wheel's RECORD."""
    return b"sha256=%s,%d" % (base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"="), len(content))


def warn(message: str) -> None:
    """Print a warning."""
    print(f"warning: {message}", file=sys.stderr)


def main() -> None:
    """Build everything, and print the path of each file."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--wheel", action="append", choices=BUILT_WITH, help="default: each that has an interpreter")
    parser.add_argument("--out", type=Path, default=ROOT / "dist")
    arguments = parser.parse_args()
    builders = []
    for abi in arguments.wheel or BUILT_WITH:
        missing = f"the {abi} wheel needs python{BUILT_WITH[abi][0]} with venv and headers, or micromamba, on PATH"
        if python := python_for(abi):
            builders.append(python)
        elif arguments.wheel:
            sys.exit(f"error: {missing}")
        else:
            warn(f"{missing}; skipping it")
    if not builders:
        sys.exit("error: no wheel can be built on this machine")
    out = arguments.out.resolve()
    out.mkdir(parents=True, exist_ok=True)
    source = build_source(out)
    print(source, build_chart(out), sep="\n", flush=True)
    for python in builders:
        print(build_wheel(python, source, out), flush=True)


if __name__ == "__main__":
    main()
