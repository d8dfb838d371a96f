"""Turns this node's cumulative counts of computed and saved tokens into those of a recent window."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from p2pkv.wire.causes import MissTotals
from p2pkv.wire.peer import RecentMisses
from p2pkv.wire.saved import SavedPrefill

WINDOW_S: Final = 900.0
"""Long enough to span the pauses in most sessions, and short enough to show the effect of a change."""
STEP_S: Final = 10.0


class MissWindow:
    """Samples of the counters of both callbacks, over the last ``WINDOW_S``. Runs on the event loop thread."""

    def __init__(
        self, totals: Callable[[], MissTotals], saved: Callable[[], SavedPrefill], clock: Callable[[], float]
    ) -> None:
        self.totals = totals
        self._saved = saved
        self._clock = clock
        self._samples = deque([(clock(), totals(), saved())])

    def tick(self) -> None:
        """Sample the counters if ``STEP_S`` has elapsed, and drop old samples. Call this about once a second."""
        if (now := self._clock()) - self._samples[-1][0] >= STEP_S:
            self._samples.append((now, self.totals(), self._saved()))
            while now - self._samples[1][0] >= WINDOW_S:
                self._samples.popleft()

    def recent(self) -> RecentMisses:
        """Return the counters' increase during the window, or since the agent started if that is more recent."""
        (since, first, saved_before), last = self._samples[0], self.totals()
        return RecentMisses(
            window_s=int(self._clock() - since),
            prompt_tokens=last.prompt_tokens - first.prompt_tokens,
            computed={
                cause: more for cause, tokens in last.computed.items() if (more := tokens - first.computed[cause])
            },
            evicted_by_age=[now - then for now, then in zip(last.evicted_by_age, first.evicted_by_age, strict=True)],
            history_s=int(last.history_s),
            saved=self._saved() - saved_before,
            sources={
                source: tokens - first.sources[source]
                for source, tokens in last.sources.items()
                if tokens > first.sources[source]
            },
            unreported_tokens=last.unreported_tokens - first.unreported_tokens,
        )
