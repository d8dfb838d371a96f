"""Keeps vLLM's offloading scheduler from scanning a long prompt's windowed groups while the result is still pending.

vLLM scans a windowed group backward, chunk by chunk, and goes on past pending lookups. DeepSeek-V4 has 414,000 such
chunks in a million tokens, which stalls the engine for seconds. Deferring a request is always allowed, so long scans
are put off until the full-attention hit has bounded them, and end at the first stretch that is pending.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

SCAN_KEYS: Final = 512
"""A scan of so many chunks takes about 10 ms. Shorter ones are left alone, since deferring costs a step or two."""
GROWTH: Final = 8


class ScanLimiter:
    """Wraps two private methods of an ``OffloadingConnectorScheduler``, if this vLLM has them. None means deferred."""

    def __init__(self, scheduler: Any) -> None:
        self._prefix_pending = False
        if hasattr(scheduler, "_maximal_prefix_lookup") and hasattr(scheduler, "_sliding_window_lookup"):
            self._scan_prefix, self._scan_window = scheduler._maximal_prefix_lookup, scheduler._sliding_window_lookup
            scheduler._maximal_prefix_lookup, scheduler._sliding_window_lookup = self._prefix, self._window

    def begin(self) -> None:
        """Start the lookup of a request."""
        self._prefix_pending = False

    def _prefix(self, *arguments: Any, **named: Any) -> int | None:
        hits: int | None = self._scan_prefix(*arguments, **named)
        self._prefix_pending |= hits is None
        return hits

    def _window(self, keys: Sequence[bytes], window: int, *arguments: Any, **named: Any) -> int | None:
        count = SCAN_KEYS + window
        if len(keys) > count and self._prefix_pending:
            return None
        while count < len(keys):
            if self._scan_window(keys[-count:], window, *arguments, **named) is None:
                return None
            count *= GROWTH
        hits: int | None = self._scan_window(keys, window, *arguments, **named)
        return hits
