"""The measurement of one number of sessions, and how it compares with the objective."""

from __future__ import annotations

import enum
import math
from collections import Counter
from typing import Final, NamedTuple

import msgspec

from p2pkv.bench.fleet.sizing import Sizing
from p2pkv.bench.report import percentile, ratio

LATE_SHARE_MAX: Final = 0.1
FAILED_SHARE_MAX: Final = 0.01


class Follows(enum.Enum):
    """How a prompt relates to its user's previous one. The value names the cause if that prefix is recomputed."""

    APPENDS = "history"
    EDITS = "before_edit"
    STARTS_SESSION = "system_prompt"


class Tally(NamedTuple):
    """The requests that miss one limit of the objective, and the share of all requests that may."""

    late: int
    requests: int
    share_max: float

    @property
    def is_met(self) -> bool:
        """Whether there were requests, and few enough of them were late."""
        return self.requests > 0 and self.late <= self.share_max * self.requests


class Request(msgspec.Struct, frozen=True, array_like=True):
    """One request's result.

    Attributes:
        sent_at: seconds since the window's start.
        wait_s: the time until its first token, or until it failed or was given up.
        decode_s: the time from its first token to its last. None if it was not served.
        old_tokens: the prompt tokens that the user's previous prompt had.
        answer_tokens: the tokens after those that an engine has generated and computed.
        is_refused: whether it failed with status 429.
    """

    sent_at: float
    wait_s: float
    decode_s: float | None
    prompt_tokens: int
    cached_tokens: int
    old_tokens: int
    output_tokens: int
    answer_tokens: int = 0
    follows: Follows = Follows.APPENDS
    is_refused: bool = False


class Census(msgspec.Struct, frozen=True):
    """What a fleet's memory is spent on.

    Attributes:
        tiers: for each tier, the share of its capacity by the value of each ``uses.Use``.
        usable: the size of the needed blocks in all tiers, over the fleet's host memory.
    """

    tiers: dict[str, dict[str, float]]
    usable: float


class Point(msgspec.Struct, frozen=True, kw_only=True):
    """One number of sessions on one system.

    Attributes:
        is_first: whether the sessions are those of the scenario's first point.
        is_overload: whether they are twice the capacity.
        is_scheduled: whether turns followed a fixed schedule, and only the counts of tokens matter.
        block_tokens: the engines' block size. No cache keeps a prompt's last, partial block.
        cycle_s: the mean time between a user's requests on a fleet that keeps up.
        requests: those that were in flight at any time of the window.
        fill: the mean size of the open sessions, over the fleet's host memory.
        gpu_tokens: the capacity of all engines' own KV caches, if the system ran here.
        cpu_busy: the busy share of this machine's CPUs, if the system ran here.
        cpu_s: the CPU time of the system's processes in the window, by role.
        causes: the computed tokens by cause, if the system counts them.
        census: what the tiers held, if the scenario and the system can tell.
    """

    system: str
    scenario: str
    run: int
    sessions: int
    window_s: float
    cycle_s: float
    requests: list[Request]
    fill: float
    block_tokens: int
    is_first: bool = False
    is_overload: bool = False
    is_scheduled: bool = False
    gpu_tokens: int | None = None
    cpu_busy: float | None = None
    cpu_s: dict[str, float] = {}
    causes: dict[str, int] = {}
    census: Census | None = None

    @property
    def sweep(self) -> tuple[str, str, int]:
        """The scenario, system and run, which the points of one sweep share."""
        return self.scenario, self.system, self.run

    @property
    def failed(self) -> int:
        """The number of requests that failed or did not finish."""
        return sum(request.decode_s is None for request in self.requests)

    @property
    def has_failed(self) -> bool:
        """Whether more requests failed than the objective allows."""
        return self.failed > FAILED_SHARE_MAX * len(self.requests)

    @property
    def may_be_outage(self) -> bool:
        """Whether the user's engines failed. Unless they refuse requests, an overload looks like a dead engine."""
        unexplained = self.failed - sum(request.is_refused for request in self.requests)
        return self.cpu_busy is None and unexplained > FAILED_SHARE_MAX * len(self.requests)

    @property
    def ttft_p90_s(self) -> float:
        """The p90 TTFT."""
        return percentile(self._ttfts_s(), 90)

    @property
    def token_p90_s(self) -> float:
        """The time per output token that nine in ten requests meet."""
        return percentile(self._token_times_s(), 90)

    @property
    def reusable_tokens(self) -> int:
        """The prompt tokens that an unlimited cache of whole blocks would have had."""
        return sum(self._whole_blocks(request.old_tokens + request.answer_tokens) for request in self._served())

    @property
    def recomputed_tokens(self) -> Counter[str]:
        """The reusable tokens that an engine computed again, by the part of the prompt."""
        recomputed = Counter[str]()
        for request in self._served():
            answer_end = self._whole_blocks(request.old_tokens + request.answer_tokens)
            # A hybrid model's checkpoint lies before the previous prompt's last token.
            old_end = self._whole_blocks(request.old_tokens - 1) if request.answer_tokens else answer_end
            recomputed[request.follows.value] += max(0, old_end - request.cached_tokens)
            recomputed["answer"] += max(0, answer_end - max(old_end, request.cached_tokens))
        return +recomputed

    @property
    def recomputed_percent(self) -> float:
        """The share of the reusable tokens that an engine computed again."""
        return 100 * ratio(self.recomputed_tokens.total(), self.reusable_tokens)

    @property
    def tokens_per_s(self) -> float:
        """The fleet's output tokens per second within the window."""
        tokens = sum(
            request.output_tokens * self._decoding_s(request) / request.decode_s
            for request in self.requests
            if request.decode_s
        )
        return tokens / self.window_s

    @property
    def gpu_fill(self) -> float:
        """The mean share of the GPUs' KV caches that decoding requests hold."""
        token_seconds = sum(request.prompt_tokens * self._decoding_s(request) for request in self.requests)
        return ratio(token_seconds / self.window_s, self.gpu_tokens)

    def tallies(self, sizing: Sizing) -> list[Tally]:
        """Return the requests that miss the limits of TTFT, of decode speed and of failures."""
        ttfts_s = self._ttfts_s()
        late = sum(ttft_s > sizing.ttft_s for ttft_s in ttfts_s)
        slow = sum(token_s * sizing.decode_per_s > 1 for token_s in self._token_times_s())
        return [
            Tally(late, len(ttfts_s), LATE_SHARE_MAX),
            Tally(slow, len(self.requests), LATE_SHARE_MAX),
            Tally(self.failed, len(self.requests), FAILED_SHARE_MAX),
        ]

    def meets_objective(self, sizing: Sizing) -> bool:
        """Return whether the point meets every limit."""
        return all(tally.is_met for tally in self.tallies(sizing))

    def _ttfts_s(self) -> list[float]:
        """Return the TTFTs. That of a failed request is infinite.

        A waiting user sends nothing, so a system could hide any number of starved sessions in the slowest tenth. A
        request therefore also counts for the turns that its user would have sent while it waited.
        """
        ttfts_s = []
        for request in self.requests:
            ttft_s = math.inf if request.decode_s is None else request.wait_s
            ttfts_s += [ttft_s] * (1 + int(request.wait_s / self.cycle_s))
        return ttfts_s

    def _token_times_s(self) -> list[float]:
        return [
            math.inf if request.decode_s is None else request.decode_s / (request.output_tokens - 1)
            for request in self.requests
        ]

    def _served(self) -> list[Request]:
        return [request for request in self.requests if request.decode_s is not None]

    def _whole_blocks(self, tokens: int) -> int:
        return tokens // self.block_tokens * self.block_tokens

    def _decoding_s(self, request: Request) -> float:
        first_token_at = request.sent_at + request.wait_s
        ended_at = first_token_at + (request.decode_s or 0.0)
        return max(0.0, min(self.window_s, ended_at) - max(0.0, first_token_at))
