"""Divides a request's prompt by the source of its KV, as ``vllm:prompt_tokens_by_source_total`` does."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

from p2pkv.connectors.verify_reports import is_from_verify
from p2pkv.wire.token_sources import TokenSource


def prompt_sources(request: Any, loaded: Mapping[TokenSource, int]) -> Counter[TokenSource]:
    """Return a prompt's tokens by source, given those that p2pkv has loaded for it.

    Call this when vLLM first schedules the request, and before it advances the request.
    """
    is_counted_by_prefiller = (request.kv_transfer_params or {}).get("do_remote_prefill")
    if is_counted_by_prefiller or is_from_verify(request):
        return Counter()
    cached_tokens = min(request.num_computed_tokens, request.num_prompt_tokens)
    stats = getattr(request, "prefill_stats", None)
    own_tokens = max(0, cached_tokens - sum(loaded.values())) if stats is None else stats.num_local_cached_tokens
    sources = Counter({TokenSource.COMPUTED: request.num_prompt_tokens - cached_tokens})
    # Some models compute the end of a hit again, so the parts may add up to more than the request starts with.
    left_tokens = cached_tokens
    for source, tokens in ({TokenSource.ENGINE: own_tokens} | dict(loaded)).items():
        sources[source] = min(tokens, left_tokens)
        left_tokens -= sources[source]
    sources[TokenSource.OTHER] = left_tokens
    return +sources
