"""Python only warns if ``sitecustomize`` fails, so check that the patches in without_guards.py still apply."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

BENCHMARKS = Path(__file__).resolve().parents[2] / "benchmarks"


def test_patches_apply() -> None:
    code = "import without_guards\nfor _, patch, _ in without_guards.RUNS: exec(patch, {})"
    subprocess.run([sys.executable, "-B", "-c", code], cwd=BENCHMARKS, check=True)
