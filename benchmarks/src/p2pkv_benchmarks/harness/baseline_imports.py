"""Makes a process import p2pkv from another installation, and only the benchmark and its GPU from this one.

It runs as ``sitecustomize``, and must not import p2pkv. ``PYTHONPATH`` alone would lose to an editable installation.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from typing import Final

DIRECTORY_VARIABLE: Final = "BENCH_BASELINE_DIRECTORY"
OWN_PACKAGE_VARIABLE: Final = "BENCH_OWN_PACKAGE"


class _Finder:
    def __init__(self, directory: str, own_package: str) -> None:
        self._paths = {"p2pkv": [directory], "p2pkv.bench": [own_package], "p2pkv.gpu_costs": [own_package]}

    def find_spec(self, name: str, path: Sequence[str] | None, _target: object = None) -> ModuleSpec | None:
        if name.partition(".")[0] != "p2pkv":
            return None
        spec = PathFinder.find_spec(name, self._paths.get(name, path))
        if spec is None:
            # The next finder could supply this version's module.
            raise ModuleNotFoundError(f"the baseline has no module {name} for this Python", name=name)
        return spec


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, _Finder(os.environ[DIRECTORY_VARIABLE], os.environ[OWN_PACKAGE_VARIABLE]))
