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
from p2pkv.wire.causes import Cause

SALT_PREFIX: Final = "p2pkv-verify-"
_SALT_PREFIXES: Final = (SALT_PREFIX, f"dynamo-cache-salt:{SALT_PREFIX}")  # Dynamo's workers tag every salt


def is_from_verify(request: Any) -> bool:
    """Return whether ``p2pkv verify`` has sent a request of vLLM or SGLang."""
    return (getattr(request, "cache_salt", None) or "").startswith(_SALT_PREFIXES)


class VerifyReport(msgspec.Struct, frozen=True):
    """What a connector reports about one request."""

    local_tokens: int  # found in the engine's own prefix cache
    loaded_tokens: int
    block_tokens: int  # of the KV cache group with the largest blocks
    layout: dict[str, int]  # a short checksum per field, which shows where engines differ without publishing the values
    node: str | None = None  # the agent's ID, "" without an agent, or None if the connector does not say
    failed_check: str = ""
    miss_causes: tuple[str, ...] = ()
    foreign_tokens: int = 0  # loaded by another child of a MultiConnector
    is_kv_unused: bool = False  # the decode worker that forwarded this report did not answer from the prefill's KV


class _Hit(msgspec.Struct):
    local_tokens: int = 0
    external_tokens: int = 0
    is_own_load: bool = False
    causes: set[str] = msgspec.field(default_factory=set)


def report_failed_check(request: Any, check: str) -> dict[str, Any] | None:
    """Return the ``kv_transfer_params`` for a response of an engine whose connector did not start."""
    if not is_from_verify(request):
        return None
    return {"p2pkv": msgspec.to_builtins(VerifyReport(0, 0, 0, {}, failed_check=check))}


class VerifyReports:
    """Tracks the running requests of ``p2pkv verify``. Use it only on the scheduler's thread."""

    def __init__(self) -> None:
        self._hits: dict[str, _Hit] = {}

    def allocated(self, request: Any, own_tokens: int, reasons: Iterable[object] = ()) -> None:
        """Record a request's hit. Call this whenever vLLM has allocated pages for a waiting request.

        Args:
            own_tokens: the number of tokens that vLLM now asks this connector to load.
            reasons: why the request would compute the parts of its prompt.
        """
        if not is_from_verify(request):
            return
        try:
            stats = request.prefill_stats
            local, loaded = stats.num_local_cached_tokens, stats.num_external_cached_tokens
        except AttributeError:
            return  # the request was preempted, or vLLM has changed. Without a report, the command reads the metrics.
        hit = self._hits.setdefault(request.request_id, _Hit())
        hit.local_tokens = local
        hit.is_own_load |= own_tokens > 0
        hit.causes.update(reason.value for reason in reasons if isinstance(reason, Cause))
        # After a load, vLLM allocates again, and has taken the blocks that failed off the computed tokens.
        hit.external_tokens = max(0, min(loaded, request.num_computed_tokens - local))

    def finished(
        self, request: Any, layouts: Iterable[Layout], node: str | None = None, failed_check: str = ""
    ) -> dict[str, Any] | None:
        """Forget a request, and return the ``kv_transfer_params`` for its response, if it gets a report."""
        hit = self._hits.pop(request.request_id, None)
        if hit is None:
            return None
        loaded_tokens = hit.external_tokens if hit.is_own_load else 0
        foreign_tokens = hit.external_tokens - loaded_tokens
        handover = request.kv_transfer_params or {}
        if handover.get("remote_engine_id"):
            # The prefill worker did the lookup, but the client sees only this decode worker's response.
            prefill_report = handover.get("p2pkv")
            if not isinstance(prefill_report, dict):
                return None
            return {"p2pkv": prefill_report | {"is_kv_unused": hit.local_tokens > 0 or not foreign_tokens}}
        if hit.is_own_load and not loaded_tokens:
            hit.causes.add(Cause.FETCH_FAILED.value)
        layouts = list(layouts)
        checksums = {
            name: zlib.crc32(repr(sorted({getattr(each, name) for each in layouts})).encode()) & 0xFFFF
            for name in (Layout.__struct_fields__ if layouts else ())
        }
        report = VerifyReport(
            local_tokens=hit.local_tokens,
            loaded_tokens=loaded_tokens,
            block_tokens=max((layout.block_tokens for layout in layouts), default=0),
            layout=checksums,
            node=node,
            failed_check=failed_check,
            miss_causes=tuple(sorted(hit.causes)),
            foreign_tokens=foreign_tokens,
        )
        return {"p2pkv": msgspec.to_builtins(report)}
