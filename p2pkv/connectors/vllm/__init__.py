"""p2pkv's connectors for vLLM 0.31 to 0.36.

    --kv-transfer-config '{"kv_connector": "P2PKVConnector", "kv_role": "kv_both"}'

``tier`` defines ``P2PKVOffloadingConnector`` and ``P2PKVTier``, ``paged`` defines ``P2PKVConnector``, and ``common``
contains their shared code. The classes are imported lazily, because other connectors import :mod:`.common` under vLLM
versions that lack tiered offloading.
"""

from __future__ import annotations

import importlib
import platform
from typing import TYPE_CHECKING, Final

from p2pkv.errors import ConfigError

if TYPE_CHECKING:
    from p2pkv.connectors.vllm.paged.connector import P2PKVConnector
    from p2pkv.connectors.vllm.tier.connector import P2PKVOffloadingConnector
    from p2pkv.connectors.vllm.tier.manager import P2PKVTier

__all__ = ["P2PKVConnector", "P2PKVOffloadingConnector", "P2PKVTier"]

_MODULES: Final = {
    "P2PKVConnector": ".paged.connector",
    "P2PKVOffloadingConnector": ".tier.connector",
    "P2PKVTier": ".tier.manager",
}


def __getattr__(name: str) -> type:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    try:
        exported: type = getattr(importlib.import_module(_MODULES[name], __name__), name)
    except ImportError as error:
        if (error.name or "").partition(".")[0] == "vllm":
            raise ConfigError(
                f"cannot load {name} with the installed vLLM: {error}", hint="Run vLLM 0.31 to 0.36, or a newer p2pkv."
            ) from error
        raise ConfigError(
            f"cannot load {name}, because p2pkv's installation is incomplete or built for another Python: {error}",
            hint=f"Install p2pkv's wheel for Python {platform.python_version()} in vLLM's environment.",
        ) from error
    importlib.import_module(".common.client_inputs", __name__).repair_without_plugin()
    importlib.import_module(".common.transfer_config", __name__).install()
    return exported
