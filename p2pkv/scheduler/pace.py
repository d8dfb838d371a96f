"""What a request's first token will take at an engine: the queue, and its own prefill, at the pace that was seen. Pure.

The queue is what this scheduler has sent there and has had no first token of, at the pace that prefills have had. What
others have sent shows in the engine's own count of waiting requests.

Only streamed answers show their first token. The others come when all has been generated, which says nothing of
prefills: they are taken for computed when they should be. The pace is learnt from streamed answers that had the engine
to themselves, and from the engine's own sums of prefill times.
"""

from __future__ import annotations

import itertools
from typing import Final, NamedTuple

from p2pkv.scheduler.load import Prefills

START_S: Final = 1e-4
"""For a token, until one has been seen: 10,000 a second."""
NEW: Final = 0.2
"""Weight of the latest request."""
ALIKE: Final = 2.0
"""Paces within this factor of the usual one count as equal: lengths and batches make as much of a difference."""
SAMPLES_MIN: Final = 10
"""An engine is taken for a usual one until so many prefills have shown otherwise."""
OLD_S: Final = 60.0
"""An engine that was slow so long ago gets another chance."""
TOKENS_MIN: Final = 256
"""Shorter prefills say little of the pace."""
STEP_S: Final = 0.05
"""A request's TTFT includes up to this much besides its prefill: tokenizing, and waiting for the running step. On a GPU
that exceeds the prefill of a few hundred tokens, so it is not taken as evidence of a slower engine."""
REST_TOKENS: Final = 16
"""A request computes the end of its prompt at least."""


class _Sent(NamedTuple):
    at: float
    expected_s: float
    over_at: float  # it counts no longer


class Pace:
    """Of one engine."""

    def __init__(self) -> None:
        self.token_s = 0.0
        """Of prefill; 0: not known."""
        self.sent = 0
        """Requests without a first token."""
        self._sent: dict[int, _Sent] = {}
        self._numbers = itertools.count()
        self._ended_at = float("-inf")
        self._learnt_at = float("-inf")
        self._samples = 0
        self._told = Prefills()

    def expected_s(self, usual_s: float, now: float) -> float:
        """Seconds for a token's prefill. ``usual_s``: at most engines."""
        quicker = 0.0 < self.token_s * ALIKE < usual_s
        slower = self.token_s > usual_s * ALIKE and now - self._learnt_at < OLD_S
        return self.token_s if self._samples >= SAMPLES_MIN and (quicker or slower) else usual_s

    def told(self, sums: Prefills, now: float) -> None:
        """The engine's own sums are these now."""
        requests, seconds, tokens = (new - old for new, old in zip(sums, self._told, strict=True))
        self._told = sums
        if requests > 0 and seconds > 0 and tokens >= requests * TOKENS_MIN:
            self._learn(seconds / requests, tokens / requests, now)

    def queue_s(self, now: float) -> float:
        """Until what was sent there has been computed. What is late is expected to be as late again: an engine that
        hangs must not look idle. The requests behind a late one add to that, and never make up for it."""
        if self._sent:
            for number in [number for number, each in self._sent.items() if each.over_at <= now]:
                self._forget(number, self._sent[number].over_at)
        if not self._sent:
            return 0.0
        oldest, *behind = self._sent.values()
        begun = max(oldest.at, self._ended_at)  # one is computed after another
        return abs(oldest.expected_s - (now - begun)) + sum(each.expected_s for each in behind)

    def begin(self, now: float, expected_s: float, *, streams: bool = True) -> int:
        """A request is sent there; its number, for :meth:`end`. ``streams``: its first token will be seen."""
        number = next(self._numbers)
        over_at = float("inf") if streams else now + self.queue_s(now) + expected_s
        self._sent[number] = _Sent(now, expected_s, over_at)
        self.sent = len(self._sent)
        return number

    def end(self, number: int, now: float, tokens: int) -> None:
        """Its first token is here. ``tokens``: that had to be computed; 0: it has none, or has failed."""
        sent = self._sent.get(number)
        if sent is None:
            return
        alone = len(self._sent) == 1 and sent.at >= self._ended_at  # beside others it is not known who took how long
        self._forget(number, now)
        if alone and tokens >= TOKENS_MIN and sent.over_at == float("inf"):
            self._learn(now - sent.at, tokens, now)

    def _learn(self, seconds: float, tokens: float, now: float) -> None:
        token_s = seconds / tokens
        if token_s > self.token_s > 0.0:
            token_s = max(self.token_s, (seconds - STEP_S) / tokens)
        # Prompts of one batch each count its whole time, so a slow one says less than a quick one.
        known_s = self.token_s or token_s
        self.token_s = known_s + NEW * (min(token_s, ALIKE * known_s) - known_s)
        self._learnt_at = now
        self._samples += 1

    def _forget(self, number: int, now: float) -> None:
        del self._sent[number]
        self.sent = len(self._sent)
        self._ended_at = max(self._ended_at, now)
