"""Check the hash test vectors, and thereby p2pkv's hash recipes, against a real vLLM."""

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
LAYOUTS = ROOT / "tests" / "unit" / "query" / "vectors" / "vllm_layouts.json"
VLLM_PYTHON = Path(os.environ.get("P2PKV_VLLM_PYTHON", ROOT / ".venv-vllm" / "bin" / "python"))
SOURCES = Path(os.environ.get("P2PKV_VLLM_SOURCES", ROOT / ".vllm-sources"))
VERSIONS = pytest.mark.parametrize(
    "sources", [pytest.param("", marks=pytest.mark.long), "0.36.0"], ids=["installed", "0.36.0"]
)


def run_oracle(oracle: str, cases: list[Any], sources: str) -> dict[str, Any]:
    """Run an oracle script on the cases under vLLM's interpreter and return its JSON output."""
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
    result: dict[str, Any] = json.loads(answer.stdout)
    sys.stderr.write(f"compared {len(cases)} vectors with vLLM {result['vllm']}\n")
    return result


def differing(cases: list[Any], field: str, vllm_results: list[Any]) -> list[str]:
    """Return the names of the cases where vLLM's result differs. Unsupported cases (null) are skipped."""
    assert 2 * vllm_results.count(None) < len(cases)
    both = zip(cases, vllm_results, strict=True)
    return [case["name"] for case, value in both if value is not None and case[field] != value]


@pytest.mark.timeout(300)
@VERSIONS
def test_hash_vectors_match_vllm(sources: str) -> None:
    cases = json.loads(HASHES.read_text(encoding="utf-8"))["cases"]
    vllm_results = run_oracle("vllm_hash_oracle.py", cases, sources)["hashes"]
    assert differing(cases, "hashes", vllm_results) == []


@pytest.mark.timeout(300)
@VERSIONS
def test_layout_vectors_match_vllm_offload_keys(sources: str) -> None:
    vectors = json.loads(LAYOUTS.read_text(encoding="utf-8"))
    inputs = [case | {"tokens": vectors["tokens"]} for case in vectors["cases"]]
    vllm_results = run_oracle("vllm_keys_oracle.py", inputs, sources)["keys"]
    assert differing(vectors["cases"], "keys", vllm_results) == []
