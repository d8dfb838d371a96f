"""Keeps the faults that SGLang 1.0 has fixed from spreading wrong KV through a cell of an older version.

Before 1.0, SGLang identifies an image, a video or a sound by the client's ``mm_hashes``, or else by its values without
their shape. Different media can then have equal keys, so p2pkv shares only the text before a prompt's first media.
"""

from __future__ import annotations

import copy
import functools
import inspect
from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Any, Final

import numpy as np
from sglang.version import __version__

from p2pkv.connectors.link.checks import CheckFailed, checking
from p2pkv.connectors.link.store import count_leading

CONFUSES_MEDIA: Final = __version__.startswith("0.")
MEDIA_DETAIL: Final = (
    f"SGLang {__version__} can give different images the same cache keys, so a prompt is shared only up to its first "
    "image, video or sound. Run SGLang 1.0 or later to share the rest."
)
MEDIA_PAGES_MAX: Final = 1 << 18
"""The number of pages after media that are remembered. An older one may be stored, but is still never loaded."""

Arguments = dict[str, Any]


_pages_after_media: OrderedDict[str, None] = OrderedDict()  # by key, oldest first; only the scheduler's thread writes


def guard_known_faults(on_media: Callable[[], None]) -> None:
    """Limit the lookups and stores of this process's connector, and call ``on_media`` each time. Idempotent.

    Raises:
        CheckFailed: this SGLang has a fault, and lacks a method that the guard needs.
    """
    if CONFUSES_MEDIA:
        with checking("known_faults"):
            _end_prompts_before_media(on_media)


def storable_pages(keys: Sequence[str]) -> int:
    """Return how many of a prompt's consecutive pages may be stored, given their keys."""
    return count_leading(key not in _pages_after_media for key in keys) if _pages_after_media else len(keys)


@functools.cache
def _end_prompts_before_media(on_media: Callable[[], None]) -> None:
    from sglang.srt.managers.schedule_batch import MM_PAD_SHIFT_VALUE
    from sglang.srt.mem_cache.unified_cache.unified_cache_linker import UnifiedCacheLinkerWrapper
    from sglang.srt.mem_cache.unified_radix_cache import UnifiedRadixCache
    from sglang.srt.mem_cache.utils import get_storage_hash_str

    def first_media(tokens: Sequence[int]) -> int | None:
        """SGLang replaces the placeholders of media with numbers above any vocabulary."""
        positions = np.flatnonzero(np.asarray(tokens) >= MM_PAD_SHIFT_VALUE)
        if not len(positions):
            return None
        on_media()
        return int(positions[0])

    def text_length(key: Any) -> int | None:
        position = first_media(key.token_ids)
        if position is None:
            return None
        return max(0, position - 1) if key.is_bigram else position  # a bigram covers the next token too

    def on_match(given: Arguments) -> None:
        end = text_length(given["key"])
        if end is not None:
            given["key"] = given["key"][:end]

    def on_insert(given: Arguments) -> None:
        tree = given["self"]
        if given["params"].key is None:
            return
        key, _ = copy.copy(given["params"].key).maybe_to_bigram_view(tree.tree_core.is_eagle)  # it works in place
        end = text_length(key)
        if end is None:
            return
        key = key.page_aligned(tree.page_size)
        pages = get_storage_hash_str(key, page_size=tree.page_size) if len(key) else []
        for page in pages[end // tree.page_size :]:
            _pages_after_media[page] = None
        while len(_pages_after_media) > MEDIA_PAGES_MAX:
            _pages_after_media.popitem(last=False)

    def on_query(given: Arguments) -> None:
        follows_media = first_media(given.get("matched_prefix_tokens") or ()) is not None
        end = 0 if follows_media else first_media(given["new_input_tokens"])
        if end is not None:
            given["new_input_tokens"] = given["new_input_tokens"][:end]

    _change_arguments(UnifiedRadixCache, "insert", {"params"}, on_insert)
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
