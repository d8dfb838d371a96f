"""Divides a request's prompt by the source of its KV, as ``vllm:prompt_tokens_by_source_total`` does."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

from p2pkv.connectors.vllm.common.options import configured_connectors
from p2pkv.wire.token_sources import TokenSource


def is_prefilled_remotely(transfer_params: Mapping[str, Any] | None) -> bool:
    """Return whether another engine has prefilled a request, and has therefore counted its prompt.

    Call this when the request arrives. The connector that fetches its KV clears the flag before it is scheduled.
    """
    return bool((transfer_params or {}).get("do_remote_prefill"))


class RemoteKV:
    """Tells which requests can get KV from another engine. ``config`` is the engine's own ``VllmConfig``, or None."""

    def __init__(self, config: Any) -> None:
        transfer = getattr(config, "kv_transfer_config", None)
        self._has_other_connectors = transfer is None or len(list(configured_connectors(vars(transfer)))) > 1

    def is_named_by(self, transfer_params: Mapping[str, Any] | None) -> bool:
        """Return whether a new request names a prefiller's KV, or the KV that a decoder has kept from the last turn."""
        if not transfer_params or not self._has_other_connectors:
            return False
        return is_prefilled_remotely(transfer_params) or bool(transfer_params.get("remote_block_ids"))


def prompt_sources(request: Any, loaded: Mapping[TokenSource, int]) -> Counter[TokenSource]:
    """Return a prompt's tokens by source, given those that p2pkv has loaded for it.

    Call this when vLLM first schedules the request, and before it advances the request.
    """
    cached_tokens = min(request.num_computed_tokens, request.num_prompt_tokens)
    stats = getattr(request, "prefill_stats", None)
    not_loaded_tokens = max(0, cached_tokens - sum(loaded.values()))
    own_tokens = not_loaded_tokens if stats is None else stats.num_local_cached_tokens
    hit_parts = {TokenSource.ENGINE: own_tokens, **loaded}
    sources = Counter({TokenSource.COMPUTED: request.num_prompt_tokens - cached_tokens})
    # Some models compute the end of a hit again, so the parts may add up to more than the request starts with.
    left_tokens = cached_tokens
    for source, tokens in hit_parts.items():
        sources[source] = min(tokens, left_tokens)
        left_tokens -= sources[source]
    sources[TokenSource.OTHER] = left_tokens
    return +sources
