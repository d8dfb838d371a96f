"""Check that a wheel contains the extensions, the type marker and the licenses, and no C++ sources or bytecode."""

from __future__ import annotations

import sys
import sysconfig
import zipfile
from pathlib import Path

NEEDED = (
    "p2pkv/__init__.py",
    "p2pkv/py.typed",
    "p2pkv/client",
    "p2pkv/demo/tiny_model.py",
    "p2pkv/agent/dashboard/static/index.html",
    "/licenses/LICENSE",
    "/licenses/NOTICE",
    "xxhash/LICENSE",
)
EXTENSIONS = ("p2pkv/_native", "p2pkv/index/_core", "p2pkv/gossip/_gossip")
UNWANTED = (".cpp", ".hpp", ".h", ".pyc", "CMakeLists.txt")
SIZE_MAX_BYTES = 8 << 20


def find_problems(wheel: Path) -> list[str]:
    """Return the problems with the wheel's contents and size."""
    suffix = sysconfig.get_config_var("EXT_SUFFIX")
    with zipfile.ZipFile(wheel) as archive:
        names = archive.namelist()
    needed = [*NEEDED, *(stem + suffix for stem in EXTENSIONS)]
    found = [f"{name} is missing" for name in needed if not any(name in entry for entry in names)]
    found += [f"{entry} must not be in the wheel" for entry in names if entry.endswith(UNWANTED)]
    found += [
        f"{entry} was built for another interpreter"
        for entry in names
        if entry.endswith(".so") and not entry.endswith(suffix)
    ]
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
