"""The measurement of one number of sessions, and how it compares with the objective."""

from __future__ import annotations

import math
from typing import Final

import msgspec

from p2pkv.bench.fleet.sizing import Sizing
from p2pkv.bench.harness.report import percentile, ratio

FAILED_SHARE_MAX: Final = 0.01
BLOCK_TOKENS: Final = 64
"""vLLM's default block size. No cache keeps a prompt's last, partial block."""


class Request(msgspec.Struct, frozen=True, array_like=True):
    """One request's result.

    Attributes:
        sent_at: seconds since the window's start.
        wait_s: the time until its first token, or until it failed or was given up.
        decode_s: the time from its first token to its last. None if it was not served.
        old_tokens: the prompt tokens that the session's previous turn had.
    """

    sent_at: float
    wait_s: float
    decode_s: float | None
    prompt_tokens: int
    cached_tokens: int
    old_tokens: int
    output_tokens: int


class Point(msgspec.Struct, frozen=True, kw_only=True):
    """One number of sessions on one system.

    Attributes:
        is_first: whether the sessions are those of the scenario's first point.
        cycle_s: the mean time between a user's requests on a fleet that keeps up.
        requests: those that were in flight at any time of the window.
        fill: the size of the open sessions at the end, over the fleet's host memory.
        gpu_tokens: the capacity of all engines' own KV caches, if the system ran here.
        cpu_busy: the busy share of this machine's CPUs, if the system ran here.
        cpu_s: the CPU time of the system's processes in the window, by role.
        causes: the computed tokens by cause, if the system counts them.
    """

    system: str
    scenario: str
    run: int
    sessions: int
    window_s: float
    cycle_s: float
    requests: list[Request]
    fill: float
    is_first: bool = False
    gpu_tokens: int | None = None
    cpu_busy: float | None = None
    cpu_s: dict[str, float] = {}
    causes: dict[str, int] = {}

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
        """Whether the user's engines failed. A client cannot distinguish an overload from a dead engine."""
        return self.cpu_busy is None and self.has_failed

    @property
    def ttft_p90_s(self) -> float:
        """The p90 TTFT. That of a failed request is infinite.

        A waiting user sends nothing, so a system could hide any number of starved sessions in the slowest tenth. A
        request therefore also counts for the turns that its user would have sent while it waited.
        """
        ttfts = []
        for request in self.requests:
            ttft_s = math.inf if request.decode_s is None else request.wait_s
            ttfts += [ttft_s] * (1 + int(request.wait_s / self.cycle_s))
        return percentile(ttfts, 90)

    @property
    def token_p90_s(self) -> float:
        """The time per output token that nine in ten requests meet."""
        times = [
            math.inf if request.decode_s is None else request.decode_s / (request.output_tokens - 1)
            for request in self.requests
        ]
        return percentile(times, 90)

    @property
    def recomputed_percent(self) -> float:
        """The share of the tokens that a session already had, and that an engine computed again."""
        old_tokens = 0
        recomputed = 0
        for request in self.requests:
            if request.decode_s is not None:
                cacheable = request.old_tokens // BLOCK_TOKENS * BLOCK_TOKENS
                old_tokens += cacheable
                recomputed += max(0, cacheable - request.cached_tokens)
        return 100 * ratio(recomputed, old_tokens)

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

    def strain(self, sizing: Sizing) -> float:
        """Return the worse of TTFT and time per token, as a multiple of its limit. Up to 1 meets the objective."""
        if not self.requests or self.has_failed:
            return math.inf
        return max(self.ttft_p90_s / sizing.ttft_s, self.token_p90_s * sizing.decode_per_s)

    def _decoding_s(self, request: Request) -> float:
        first_token_at = request.sent_at + request.wait_s
        ended_at = first_token_at + (request.decode_s or 0.0)
        return max(0.0, min(self.window_s, ended_at) - max(0.0, first_token_at))
