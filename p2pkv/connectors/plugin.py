"""The ``vllm.general_plugins`` entry point, which vLLM calls in each of its processes if p2pkv is installed."""

from __future__ import annotations

import logging

from p2pkv.connectors.libraries import requests as library_requests
from p2pkv.connectors.vllm.common.connector_names import register_connectors


def register() -> None:
    """Register p2pkv's connectors with vLLM, and record the state of the model's files before vLLM reads them. Also
    register p2pkv as an L2 cache backend of AIBrix if ``AIBRIX_KV_CACHE_OL_L2_CACHE_BACKEND`` is set to ``P2PKV``.
    """
    register_connectors()
    try:
        from p2pkv.connectors.vllm.common import early_hooks

        early_hooks.install()
    except Exception as error:  # a changed vLLM may raise any type, and engines that do not use p2pkv run this too
        logging.getLogger("vllm.p2pkv").warning(
            "p2pkv: cannot record the model's files before vLLM reads them: %r", error
        )
    try:
        library_requests.install()
    except (ImportError, AttributeError) as error:
        logging.getLogger("vllm.p2pkv").warning("p2pkv: cannot add salts to the keys of LMCache and AIBrix: %r", error)
    if library_requests.aibrix_uses_p2pkv():
        import p2pkv.connectors.aibrix  # noqa: F401 (the import registers the backend)
