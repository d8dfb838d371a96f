"""The limit on vLLM's scans of windowed groups. ``tests/models`` runs it under vLLM's own scheduler."""

from __future__ import annotations

from collections.abc import Sequence

from p2pkv.connectors.vllm.tier.window_scan import SCAN_KEYS, ScanLimiter

WINDOW = 2
KEYS = [b"%d" % n for n in range(100_000)]


class Scheduler:
    def __init__(self, prefix: int | None, window: int | None) -> None:
        self.prefix, self.window = prefix, window
        self.scanned: list[int] = []
        self.limiter = ScanLimiter(self._maximal_prefix_lookup, self._sliding_window_lookup)

    def _maximal_prefix_lookup(self) -> int | None:
        return self.prefix

    def _sliding_window_lookup(self, keys: Sequence[bytes], window: int) -> int | None:
        self.scanned.append(len(keys))
        return self.window


def test_only_a_long_scan_waits_for_the_full_attention_hit() -> None:
    limiter = (scheduler := Scheduler(prefix=None, window=7)).limiter
    assert limiter.prefix() is None
    assert limiter.window(KEYS, WINDOW) is None
    assert limiter.window(KEYS[:100], WINDOW) == 7
    assert scheduler.scanned == [100]
    limiter.begin()
    assert limiter.window(KEYS, WINDOW) == 7
    assert scheduler.scanned[-1] == len(KEYS), "the result is that of vLLM's whole scan"


def test_long_scan_stops_at_the_first_pending_range() -> None:
    limiter = (scheduler := Scheduler(prefix=5, window=None)).limiter
    assert limiter.prefix() == 5
    assert limiter.window(KEYS, WINDOW) is None
    assert scheduler.scanned == [SCAN_KEYS + WINDOW]
