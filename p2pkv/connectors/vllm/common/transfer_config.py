"""Lets vLLM start with ``P2PKVConnector`` where its defaults for KV connectors do not suit this one."""

from __future__ import annotations

import functools
import logging
from typing import Any, Final

from vllm.config import VllmConfig

from p2pkv.connectors.vllm.common.options import configured_connectors, paged_connector_options

logger = logging.getLogger("vllm.p2pkv")

_PATCHED: Final = "p2pkv_patched"


def install() -> None:
    """Adapt every ``VllmConfig`` that this process builds from now on. Idempotent."""
    verify = getattr(VllmConfig, "_verify_kv_transfer_compat", None)  # other connectors run in older versions
    if verify is None or hasattr(verify, _PATCHED):
        return

    @functools.wraps(verify)
    def verify_with_fallbacks(config: VllmConfig) -> None:
        if paged_connector_options(config) is None:
            verify(config)
            return
        _recompute_failed_loads(config.kv_transfer_config)
        try:
            verify(config)
        except ValueError as error:
            # vLLM assumes that every connector registers the KV cache with a NIC. With this option, ours does not.
            is_safe = "expandable_segments" in str(error) and _has_no_other_connector(config.kv_transfer_config)
            if not is_safe:
                raise

    setattr(verify_with_fallbacks, _PATCHED, True)
    VllmConfig._verify_kv_transfer_compat = verify_with_fallbacks


def _recompute_failed_loads(transfer: Any) -> None:
    """Replace vLLM's default policy, which would fail a request because a peer has evicted a block."""
    if transfer.kv_load_failure_policy == "recompute":
        return
    transfer.kv_load_failure_policy = "recompute"
    if not _has_no_other_connector(transfer):
        logger.warning(
            "p2pkv: kv_load_failure_policy is set to recompute, because a block that is evicted during a load would "
            "otherwise fail its request. The policy also applies to the other connectors."
        )


def _has_no_other_connector(transfer: Any) -> bool:
    names = {name for name, _ in configured_connectors(vars(transfer))}
    return names <= {"P2PKVConnector", "MultiConnector"}
