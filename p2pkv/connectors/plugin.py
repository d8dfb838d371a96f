"""The ``vllm.general_plugins`` entry point, which vLLM calls in each of its processes if p2pkv is installed."""

from __future__ import annotations

import importlib
import os


def register() -> None:
    """Register p2pkv as an L2 cache backend of AIBrix if ``AIBRIX_KV_CACHE_OL_L2_CACHE_BACKEND`` is set
    to ``P2PKV``.
    """
    if os.environ.get("AIBRIX_KV_CACHE_OL_L2_CACHE_BACKEND", "").strip().upper() == "P2PKV":
        importlib.import_module("p2pkv.connectors.aibrix")
