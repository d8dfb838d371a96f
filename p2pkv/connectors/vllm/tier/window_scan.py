"""Limits how much of a long prompt vLLM's offloading scheduler scans in sliding-window KV cache groups while cache
lookups are pending.

vLLM scans a sliding-window group backward, chunk by chunk, and does not stop at a pending lookup. For DeepSeek-V4, a
prompt of a million tokens has 414,000 chunks, and scanning them stalls the engine for seconds.

vLLM allows a connector to defer any request to a later step. This module uses that to postpone a long scan until the
length of the cached full-attention prefix is known. It also stops the scan at the first range of chunks whose lookup is
pending.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

SCAN_KEYS: Final = 512
"""Maximum number of chunks, in addition to the attention window itself, that a sliding-window cache scan may cover
without being postponed to a later scheduler step. Scanning this many chunks takes about 10 ms, whereas postponing a
request costs one or two steps.
"""
GROWTH: Final = 8


class ScanLimiter:
    """Postpones long cache scans of sliding-window KV groups while lookups are pending.

    :meth:`prefix` and :meth:`window` wrap vLLM's scans of a full-attention group and of a sliding-window group.
    """

    def __init__(self, scan_prefix: Callable[..., int | None], scan_window: Callable[..., int | None]) -> None:
        self._scan_prefix, self._scan_window = scan_prefix, scan_window
        self._prefix_pending = False

    def begin(self) -> None:
        """Reset the per-request scan state. Call this before vLLM looks up a request's blocks."""
        self._prefix_pending = False

    def prefix(self, *arguments: Any, **named: Any) -> int | None:
        """Scan a full-attention group, and record whether its lookup is pending."""
        hits: int | None = self._scan_prefix(*arguments, **named)
        self._prefix_pending |= hits is None
        return hits

    def window(self, keys: Sequence[bytes], window: int, *arguments: Any, **named: Any) -> int | None:
        """Scan a sliding-window group, or return None to postpone the scan."""
        count = SCAN_KEYS + window
        if len(keys) > count and self._prefix_pending:
            return None
        while count < len(keys):
            if self._scan_window(keys[-count:], window, *arguments, **named) is None:
                return None
            count *= GROWTH
        hits: int | None = self._scan_window(keys, window, *arguments, **named)
        return hits
