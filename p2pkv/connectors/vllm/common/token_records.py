"""Keeps cache hits consistent with the per-token records that only a forward pass writes, such as routed experts.

vLLM stores these "auxiliary outputs" by block hash, outside the KV cache, so a loaded block arrives without them.
Prompt log probabilities and pooling need nothing here, because vLLM marks their requests as unable to load.
"""

from __future__ import annotations

from typing import Any

from p2pkv.connectors.identity.format_items import digest
from p2pkv.connectors.link.checks import CheckFailed, checking


def token_record_items(config: Any) -> dict[str, str]:
    """Return the layout items that restrict an engine to blocks whose records it can find.

    Raises:
        CheckFailed: vLLM would accept a hit without having its records.
    """
    with checking("token_records"):
        outputs = config.aux_output_config
        if not outputs.enabled:
            return {}
        from vllm.distributed.aux_output_connector.connector import AuxOutputSchedulerConnector

    if not hasattr(AuxOutputSchedulerConnector, "cap_external_hit"):
        raise CheckFailed(
            "token_records",
            "with --enable-return-routed-experts, this vLLM fails on a loaded block, whose experts it has not "
            "recorded. Run vLLM 0.33 or later.",
        )
    # With an object store (from vLLM 0.36 on), vLLM assumes that the records of every hit exist under its own prefix.
    prefix = getattr(outputs, "object_key_prefix", None)
    return {} if prefix is None else {"object_key_prefix": digest(prefix)}
