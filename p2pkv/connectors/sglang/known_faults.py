"""Keeps the faults that SGLang 1.0 has fixed from spreading wrong KV through a cell of an older version.

Before 1.0, SGLang identifies an image, a video or a sound by the client's ``mm_hashes``, or else by its values without
their shape. Different media can then have equal keys, so p2pkv loads only the text before a prompt's first media.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Sequence
from typing import Any, Final

import numpy as np
from sglang.version import __version__

from p2pkv.connectors.store import log
from p2pkv.connectors.vllm.common.checks import CheckFailed, checking

CONFUSES_MEDIA: Final = __version__.startswith("0.")

Arguments = dict[str, Any]


def guard_known_faults() -> None:
    """Limit the lookups of this process's linker or storage backend. Idempotent.

    Raises:
        CheckFailed: this SGLang has a fault, and lacks a method that the guard needs.
    """
    if CONFUSES_MEDIA:
        with checking("known_faults"):
            _end_lookups_before_media()


@functools.cache
def _end_lookups_before_media() -> None:
    from sglang.srt.managers.schedule_batch import MM_PAD_SHIFT_VALUE
    from sglang.srt.mem_cache.unified_cache.unified_cache_linker import UnifiedCacheLinkerWrapper
    from sglang.srt.mem_cache.unified_radix_cache import UnifiedRadixCache

    def first_media(tokens: Sequence[int]) -> int | None:
        """SGLang replaces the placeholders of media with numbers above any vocabulary."""
        positions = np.flatnonzero(np.asarray(tokens) >= MM_PAD_SHIFT_VALUE)
        if not len(positions):
            return None
        _warn_once()
        return int(positions[0])

    def on_match(given: Arguments) -> None:
        key = given["key"]
        position = first_media(key.token_ids)
        if position is not None:
            end = position - 1 if key.is_bigram else position  # a bigram covers the next token too
            given["key"] = key[: max(0, end)]

    def on_query(given: Arguments) -> None:
        follows_media = first_media(given.get("matched_prefix_tokens") or ()) is not None
        end = 0 if follows_media else first_media(given["new_input_tokens"])
        if end is not None:
            given["new_input_tokens"] = given["new_input_tokens"][:end]

    _change_arguments(UnifiedCacheLinkerWrapper, "match", {"key"}, on_match)
    _change_arguments(UnifiedRadixCache, "query_storage_hit_length", {"new_input_tokens"}, on_query)
    _change_arguments(
        UnifiedRadixCache, "prefetch_from_storage", {"new_input_tokens", "matched_prefix_tokens"}, on_query
    )


def _change_arguments(owner: type, name: str, needs: set[str], change: Callable[[Arguments], None]) -> None:
    method = getattr(owner, name)
    signature = inspect.signature(method)
    if not needs <= signature.parameters.keys():
        detail = f"this SGLang can confuse different images, and p2pkv cannot guard its {owner.__name__}.{name}"
        raise CheckFailed("known_faults", f"{detail}. Run SGLang 1.0 or later.")

    @functools.wraps(method)
    def hooked(*arguments: Any, **named: Any) -> Any:
        bound = signature.bind(*arguments, **named)
        change(bound.arguments)
        return method(*bound.args, **bound.kwargs)

    setattr(owner, name, hooked)


@functools.cache
def _warn_once() -> None:
    log.warning(
        "p2pkv: SGLang %s can give different images the same cache keys, so a prompt is loaded only up to its first "
        "image, video or sound. Run SGLang 1.0 or later to share the rest.",
        __version__,
    )
