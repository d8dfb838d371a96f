"""The names of p2pkv's connectors in vLLM. This module can be imported with any version of vLLM."""

from __future__ import annotations

import contextlib
import logging
from typing import Final

CONNECTORS: Final = ("P2PKVConnector", "P2PKVOffloadingConnector")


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
