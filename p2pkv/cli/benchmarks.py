"""Finds p2pkv-benchmarks, the distribution in the repository's ``benchmarks/``, and loads its entry points."""

from __future__ import annotations

import importlib.metadata
import shlex
import sys
from typing import Any, Final

import p2pkv
from p2pkv.errors import ConfigError

DISTRIBUTION: Final = "p2pkv-benchmarks"
GROUP: Final = "p2pkv.benchmarks"


def _installed_version() -> str | None:
    try:
        return importlib.metadata.version(DISTRIBUTION)
    except importlib.metadata.PackageNotFoundError:
        return None


def is_installed() -> bool:
    """Return whether this version's benchmarks are installed. They import p2pkv's internals, so no other will do."""
    return _installed_version() == p2pkv.__version__


def require() -> None:
    """Check that this version's benchmarks are installed.

    Raises:
        ConfigError: they are not.
    """
    if is_installed():
        return
    install = shlex.join([sys.executable, "-m", "pip", "install", "./benchmarks"])
    raise ConfigError(
        f"the demo and all benchmarks but `bench fleet --engines` need {DISTRIBUTION} {p2pkv.__version__}",
        installed=_installed_version() or "none",
        hint=f"In p2pkv's source tree, run `{install}`. Or install its git URL with #subdirectory=benchmarks.",
    )


def load(name: str) -> Any:
    """Return the object that one of the benchmarks' entry points names.

    Raises:
        ConfigError: this version's benchmarks are not installed.
    """
    require()
    return importlib.metadata.distribution(DISTRIBUTION).entry_points.select(group=GROUP)[name].load()
