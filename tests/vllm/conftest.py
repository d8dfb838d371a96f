"""Fixtures for tests against vLLM's own classes, in the version that PYTHONPATH selects."""

from __future__ import annotations

import os
import warnings

import pytest

# By default, pytest shows the operands of a failed assertion only in test files.
pytest.register_assert_rewrite(
    "tests.vllm.connector_suite", "tests.vllm.offloading_cell", "tests.vllm.paged_fleet", "tests.vllm.sharded_fleet"
)

# Set before anything imports vLLM, since these engines are only tests.
os.environ |= {"VLLM_NO_USAGE_STATS": "1", "HF_HUB_OFFLINE": "1", "VLLM_CPU_KVCACHE_SPACE": "1"}

# The tests skip themselves without vLLM, and would use the installed version if the requested sources were missing.
if requested := os.environ.get("TEST_VLLM_VERSION"):
    with warnings.catch_warnings(action="ignore"):
        import vllm

    assert vllm.__version__ == requested, f"vLLM {requested} was requested, but {vllm.__version__} was imported"


@pytest.fixture
def deletions_are_losses(monkeypatch):
    """Keep deletions from the engines that start later, so that a test can make the cell lose given blocks."""
    monkeypatch.setattr("p2pkv.connectors.link.deletions.DeletionWatch.start", lambda watch: None)
