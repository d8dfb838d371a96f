"""The ``vllm.general_plugins`` entry point, which vLLM calls in each of its processes if p2pkv is installed."""

from __future__ import annotations

import contextlib
import importlib
import logging
from typing import Final

CONNECTORS: Final = ("P2PKVConnector", "P2PKVOffloadingConnector")


def register() -> None:
    """Register p2pkv's connectors with vLLM, and record the state of the model's files before vLLM reads them. Also
    register p2pkv as an L2 cache backend of AIBrix if ``AIBRIX_KV_CACHE_OL_L2_CACHE_BACKEND`` is set to ``P2PKV``.
    """
    register_connectors()
    try:
        importlib.import_module("p2pkv.connectors.vllm.common.early_hooks").install()
    except Exception as error:  # a changed vLLM may raise any type, and engines that do not use p2pkv run this too
        logging.getLogger("vllm.p2pkv").warning(
            "p2pkv: cannot record the model's files before vLLM reads them: %r", error
        )
    library_requests = importlib.import_module("p2pkv.connectors.libraries.requests")
    try:
        library_requests.install()
    except (ImportError, AttributeError) as error:
        logging.getLogger("vllm.p2pkv").warning("p2pkv: cannot add salts to the keys of LMCache and AIBrix: %r", error)
    if library_requests.aibrix_uses_p2pkv():
        importlib.import_module("p2pkv.connectors.aibrix")


def register_connectors() -> None:
    """Make the connectors' names valid in ``kv_connector``, without importing the connectors. Idempotent."""
    try:
        from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

        for name in CONNECTORS:
            with contextlib.suppress(ValueError):  # it is registered already
                KVConnectorFactory.register_connector(name, "p2pkv.connectors.vllm", name)
    except (ImportError, AttributeError, TypeError) as error:  # engines that do not use p2pkv run this too
        logging.getLogger("vllm.p2pkv").warning(
            "p2pkv: cannot register its connectors with this vLLM (%s). To use one, add "
            '"kv_connector_module_path": "p2pkv.connectors.vllm" to --kv-transfer-config.',
            error,
        )
