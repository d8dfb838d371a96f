"""Another installed version of p2pkv, whose agent, connector and router run with this version's paced engines."""

from __future__ import annotations

import contextlib
import importlib.metadata
import os
import re
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

import p2pkv
from p2pkv.errors import InvalidArgument
from p2pkv_benchmarks.harness import baseline_imports

OLDEST_RELEASE: Final = (1, 5)
"""Earlier ones have other constants to scale, and other interfaces to simulate."""


class Baseline(NamedTuple):
    """An installation. ``directory`` contains the package."""

    directory: Path
    version: str

    @contextlib.contextmanager
    def environment(self, variables: Mapping[str, str]) -> Iterator[dict[str, str]]:
        """Yield ``variables`` with those that make a Python process import this installation."""
        with tempfile.TemporaryDirectory(prefix="p2pkv-baseline-") as hooks:
            Path(hooks, "sitecustomize.py").symlink_to(baseline_imports.__file__)
            path = os.pathsep.join(filter(None, [hooks, variables.get("PYTHONPATH")]))
            yield {
                **variables,
                "PYTHONPATH": path,
                baseline_imports.DIRECTORY_VARIABLE: str(self.directory),
                baseline_imports.OWN_PACKAGE_VARIABLE: str(Path(p2pkv.__file__).parent),
            }


def find_baseline(directory: Path) -> Baseline:
    """Return the installation in a directory.

    Raises:
        InvalidArgument: the directory does not have exactly one, or its release is too old.
    """
    installed = list(importlib.metadata.distributions(name="p2pkv", path=[str(directory)]))
    has_sources = os.path.isfile(directory / "p2pkv" / "__init__.py")
    if len(installed) != 1 or not has_sources:
        hint = "Unpack each of a release's wheels into one new directory: `python -m zipfile -e WHEEL DIRECTORY`."
        raise InvalidArgument("--baseline must contain one installed p2pkv", path=directory, hint=hint)
    version = installed[0].version
    release = tuple(int(number) for number in re.findall(r"\d+", version)[:2])
    if release < OLDEST_RELEASE:
        oldest = ".".join(map(str, OLDEST_RELEASE))
        raise InvalidArgument(f"--baseline must be p2pkv {oldest} or later", path=directory, version=version)
    return Baseline(directory.absolute(), version)
