"""Check that a wheel has the right files, and that its extensions load on every system that its tags name."""

from __future__ import annotations

import platform
import re
import subprocess
import sys
import tempfile
import zipfile
from dataclasses import dataclass
from pathlib import Path

NEEDED = (
    "p2pkv/__init__.py",
    "p2pkv/py.typed",
    "p2pkv/client",
    "p2pkv/launch/tiny_model.py",
    "p2pkv/agent/dashboard/static/index.html",
    "/licenses/LICENSE",
    "/licenses/NOTICE",
    *(f"/licenses/third_party/{name}/LICENSE" for name in ("nanobind", "robin_map", "xxhash")),
    "xxhash/LICENSE",
)
EXTENSIONS = ("p2pkv/_native", "p2pkv/index/_core", "p2pkv/gossip/_gossip")
UNWANTED = (".cpp", ".hpp", ".h", ".pyc", "CMakeLists.txt")
SIZE_MAX_BYTES = 8 << 20
GLIBC_FLOOR = 34
"""The minor version of the oldest supported glibc, which is that of RHEL 9."""
SYSTEM_LIBRARY = re.compile(r"(libc|libm|libdl|librt|libpthread|libgcc_s|ld-linux[\w-]*)\.so\.\d")
ARCHITECTURES = {"Advanced Micro Devices X86-64": "x86_64", "AArch64": "aarch64"}
"""The architecture in a wheel's tag, for each of readelf's machine names."""
ARM_PAGE_BYTES_MAX = 64 << 10


@dataclass(frozen=True)
class Linkage:
    """What an extension needs from the dynamic linker, and what it exports."""

    libraries: list[str]
    exports: list[str]
    glibc: int
    """The minor version of the oldest glibc that can load the extension."""
    architecture: str
    alignment_bytes: int
    """The alignment of the extension's segments, which is the largest page size with which it loads."""

    @classmethod
    def read(cls, extension: bytes) -> Linkage:
        """Inspect an extension with readelf, which is installed with the compiler."""
        with tempfile.NamedTemporaryFile() as file:
            Path(file.name).write_bytes(extension)
            parts = ["--file-header", "--segments", "--dynamic", "--dyn-syms", "--version-info"]
            command = ["env", "LC_ALL=C", "readelf", "--wide", *parts, file.name]
            text = subprocess.check_output(command, text=True, timeout=60)
        minors = re.findall(r"GLIBC_2\.(\d+)", text)
        if "GLIBC_ABI_" in text:  # a feature without a version number, which only this host is known to have
            minors.append(platform.libc_ver()[1].split(".")[1])
        [machine] = re.findall(r"^ +Machine: +(.+)", text, re.MULTILINE)
        alignments = re.findall(r"^ +LOAD .* (0x\w+)$", text, re.MULTILINE)
        return cls(
            libraries=re.findall(r"\(NEEDED\).*\[(.+)\]", text),
            exports=re.findall(r"(?:GLOBAL|WEAK|UNIQUE) +(?:DEFAULT|PROTECTED) +\d+ (\S+)", text),
            glibc=max(map(int, minors), default=0),
            architecture=ARCHITECTURES.get(machine, machine),
            alignment_bytes=min(int(each, 16) for each in alignments),
        )

    def problems(self) -> list[str]:
        """Return the ways in which the extension depends on, or could interfere with, a host's other libraries."""
        found = [f"needs the host's {name}" for name in self.libraries if not SYSTEM_LIBRARY.fullmatch(name)]
        if extra := [name for name in self.exports if not name.startswith("PyInit_")]:
            found.append(f"exports {len(extra)} symbols besides its entry point, such as {extra[0]}")
        if self.architecture == "aarch64" and self.alignment_bytes < ARM_PAGE_BYTES_MAX:
            found.append("does not load with 64 KiB pages; link it with -z max-page-size=65536")
        return found


def linkages(wheel: Path) -> dict[str, Linkage]:
    """Return the linkage of each extension in a wheel."""
    with zipfile.ZipFile(wheel) as archive:
        return {name: Linkage.read(archive.read(name)) for name in archive.namelist() if name.endswith(".so")}


def required_glibc(wheel: Path) -> int:
    """Return the minor version of the oldest glibc that can load all of a wheel's extensions."""
    return max(linkage.glibc for linkage in linkages(wheel).values())


def find_problems(wheel: Path) -> list[str]:
    """Return the problems with the wheel's contents, linkage and size."""
    *_, abi, system = wheel.stem.split("-")
    suffix = ".abi3.so" if abi == "abi3" else f".cpython-{abi.removeprefix('cp')}-"
    with zipfile.ZipFile(wheel) as archive:
        names = archive.namelist()
    needed = [*NEEDED, *(stem + suffix for stem in EXTENSIONS)]
    found = [f"{name} is missing" for name in needed if not any(name in entry for entry in names)]
    found += [f"{entry} must not be in the wheel" for entry in names if entry.endswith(UNWANTED)]
    tagged = re.match(r"manylinux_2_(\d+)_", system)
    for name, linkage in linkages(wheel).items():
        found += [f"{name} {problem}" for problem in linkage.problems()]
        if suffix not in name:
            found.append(f"{name} was built for another interpreter")
        if not system.endswith(linkage.architecture):
            found.append(f"{name} was built for {linkage.architecture}")
        if tagged and linkage.glibc > int(tagged[1]):
            found.append(f"{name} needs glibc 2.{linkage.glibc}, which is newer than the wheel's tag")
    if wheel.stat().st_size > SIZE_MAX_BYTES:
        found.append(f"the wheel is larger than {SIZE_MAX_BYTES >> 20} MiB")
    return found


def main() -> int:
    """Check the wheels named on the command line, and return 1 if any has a problem."""
    bad = 0
    for argument in sys.argv[1:]:
        wheel = Path(argument)
        found = find_problems(wheel)
        for line in found:
            print(f"{wheel.name}: {line}", file=sys.stderr)
        print(f"{wheel.name}: {wheel.stat().st_size / 1024:.0f} KiB" + ("" if found else ", contents OK"))
        bad += bool(found)
    return 1 if bad else 0


if __name__ == "__main__":
    sys.exit(main())
