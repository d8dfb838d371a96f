"""Tells ``p2pkv verify`` how much of its prompts came from the cache, in the ``kv_transfer_params`` of vLLM's response.

By default vLLM reports cached tokens only as totals in its metrics, where a busy engine mixes them with those of other
requests. Only requests with a reserved cache salt get a report, so it reveals nothing about other clients' prompts.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable
from typing import Any, Final

import msgspec

from p2pkv.types import Layout

SALT_PREFIX: Final = "p2pkv-verify-"


def is_from_verify(request: Any) -> bool:
    """Return whether ``p2pkv verify`` has sent a vLLM request."""
    return (getattr(request, "cache_salt", None) or "").startswith(SALT_PREFIX)


class VerifyReport(msgspec.Struct, frozen=True):
    """What a connector reports about one request."""

    local_tokens: int  # found in the engine's own prefix cache
    loaded_tokens: int
    block_tokens: int  # of the KV cache group with the largest blocks
    layout: dict[str, int]  # a short checksum per field, which shows where engines differ without publishing the values


class VerifyReports:
    """Tracks the running requests of ``p2pkv verify``. Use it only on the scheduler's thread."""

    def __init__(self) -> None:
        self._tokens: dict[str, tuple[int, int]] = {}

    def allocated(self, request: Any) -> None:
        """Record a request's hit. Call this whenever vLLM has allocated pages for a waiting request."""
        if not is_from_verify(request):
            return
        try:
            stats = request.prefill_stats
            local, loaded = stats.num_local_cached_tokens, stats.num_external_cached_tokens
        except AttributeError:
            return  # the request was preempted, or vLLM has changed. Without a report, the command reads the metrics.
        # After a load, vLLM allocates again, and has taken the blocks that failed off the computed tokens.
        self._tokens[request.request_id] = local, max(0, min(loaded, request.num_computed_tokens - local))

    def finished(self, request: Any, layouts: Iterable[Layout]) -> dict[str, Any] | None:
        """Forget a request, and return the ``kv_transfer_params`` for its response, if it gets a report."""
        if (tokens := self._tokens.pop(request.request_id, None)) is None:
            return None
        layouts = list(layouts)
        checksums = {
            name: zlib.crc32(repr(sorted({getattr(each, name) for each in layouts})).encode()) & 0xFFFF
            for name in (Layout.__struct_fields__ if layouts else ())
        }
        report = VerifyReport(*tokens, max((each.block_tokens for each in layouts), default=0), checksums)
        return {"p2pkv": msgspec.to_builtins(report)}
