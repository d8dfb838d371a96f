"""The model matrix needs vLLM's CUDA build, and a process of its own: it replaces vLLM's platform."""

from __future__ import annotations

import os

os.environ |= {"VLLM_NO_USAGE_STATS": "1", "HF_HUB_OFFLINE": "1"}
