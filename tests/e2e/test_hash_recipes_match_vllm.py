"""The hash vectors, and with them our recipes, against a real vLLM in an environment of its own."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

pytestmark = pytest.mark.e2e

ROOT = Path(__file__).resolve().parents[2]
HASHES = ROOT / "tests" / "unit" / "index" / "vectors" / "vllm_hashes.json"
LAYOUTS = ROOT / "tests" / "unit" / "agent" / "vectors" / "vllm_layouts.json"
VLLM_PYTHON = Path(os.environ.get("P2PKV_VLLM_PYTHON", ROOT / ".venv-vllm" / "bin" / "python"))
SOURCES = Path(os.environ.get("P2PKV_VLLM_SOURCES", ROOT / ".vllm-sources"))
VERSIONS = pytest.mark.parametrize(
    "sources", [pytest.param("", marks=pytest.mark.long), "0.35.0"], ids=["installed", "0.35.0"]
)


def told_by_vllm(oracle: str, cases: list[Any], sources: str) -> dict[str, Any]:
    """What a program that imports vLLM answers to these cases."""
    if not VLLM_PYTHON.exists():
        pytest.skip(f"NO VLLM at {VLLM_PYTHON}: run scripts/setup-vllm.sh, or set P2PKV_VLLM_PYTHON")
    if sources and not (SOURCES / sources).is_dir():
        pytest.skip(f"NO SOURCES of vLLM {sources}: run scripts/vllm_sources.py, or set P2PKV_VLLM_SOURCES")
    environment = {k: v for k, v in os.environ.items() if not k.startswith("PYTHON")} | {
        "HF_HUB_OFFLINE": "1",
        "VLLM_NO_USAGE_STATS": "1",
    }
    if sources:
        environment["PYTHONPATH"] = str(SOURCES / sources)
    answer = subprocess.run(
        [str(VLLM_PYTHON), str(Path(__file__).with_name(oracle))], input=json.dumps(cases), text=True,
        stdout=subprocess.PIPE, check=True, timeout=280, env=environment,
    )  # fmt: skip
    told: dict[str, Any] = json.loads(answer.stdout)
    sys.stderr.write(f"compared {len(cases)} vectors with vLLM {told['vllm']}\n")
    return told


def differing(cases: list[Any], field: str, theirs: list[Any]) -> list[str]:
    """Names of the cases that vLLM answers otherwise. It answers null to what its version does not have."""
    assert 2 * theirs.count(None) < len(cases)
    both = zip(cases, theirs, strict=True)
    return [case["name"] for case, value in both if value is not None and case[field] != value]


@pytest.mark.timeout(300)
@VERSIONS
def test_vectors_of_hashes_are_what_vllm_computes_now(sources: str) -> None:
    cases = json.loads(HASHES.read_text(encoding="utf-8"))["cases"]
    theirs = told_by_vllm("vllm_hash_oracle.py", cases, sources)["hashes"]
    assert differing(cases, "hashes", theirs) == []


@pytest.mark.timeout(300)
@VERSIONS
def test_vectors_of_layouts_are_the_keys_that_vllm_offloads_under(sources: str) -> None:
    vectors = json.loads(LAYOUTS.read_text(encoding="utf-8"))
    asked = [case | {"tokens": vectors["tokens"]} for case in vectors["cases"]]
    theirs = told_by_vllm("vllm_keys_oracle.py", asked, sources)["keys"]
    assert differing(vectors["cases"], "keys", theirs) == []
