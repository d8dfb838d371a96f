"""Multi-threaded stress tests of the store's C++ core under sanitizers, with and without the lease guard."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.sanitize.once import once
from tests.sanitize.store_build import INCLUDE, SANITIZERS, SOURCES

pytestmark = pytest.mark.timeout(900)  # on a busy machine; most of it is the compiler

ROUNDS = 10_000


@pytest.fixture(scope="module", params=SANITIZERS)
def program(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the stress test with one of the sanitizers."""
    compiler = shutil.which(os.environ.get("CXX", "g++"))
    if compiler is None:
        pytest.skip("NO C++ COMPILER: the store core's sanitizer tests did not run")
    flags = [
        "-std=c++20",
        "-O1",
        "-g",
        f"-fsanitize={request.param}",
        "-fno-sanitize-recover=all",
        *INCLUDE,
        "-pthread",
    ]

    def make(directory: Path) -> None:
        command = [compiler, *flags, *INCLUDE, *map(str, SOURCES), "-o", str(directory / "threads")]
        subprocess.run(command, check=True, timeout=600)

    return once(tmp_path_factory, f"store-core-{request.param}", make) / "threads"


def run(program: Path, seed: int, leases: str = "hold") -> str:
    """Run the stress test. Return its failure output, or an empty string on success."""
    command = [str(program), str(seed), str(ROUNDS), leases]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=600, check=False)
    return "" if ended.returncode == 0 else ended.stderr[-4000:] or f"it ended with {ended.returncode}"


def test_store_stays_consistent_under_concurrent_use(program: Path) -> None:
    assert [run(program, seed) for seed in range(3)] == [""] * 3


def test_stress_test_detects_missing_lease_guard(program: Path) -> None:
    assert run(program, 0, "ignore") == "a slot changed under a lease"
