"""Fixtures for tests against vLLM's own classes, in the version that PYTHONPATH selects."""

from __future__ import annotations

import os

# Set before anything imports vLLM, since these engines are only tests.
os.environ |= {"VLLM_NO_USAGE_STATS": "1", "HF_HUB_OFFLINE": "1", "VLLM_CPU_KVCACHE_SPACE": "1"}
