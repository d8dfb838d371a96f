"""Decides for each request whether a prefiller or the decoder computes its prompt. This module performs no I/O.

The router chooses what delays all requests the least in total. A prefill at the decoder stalls every request that is
decoding there. A prefiller has its own queue, and its KV blocks must be moved. See ``docs/router-disaggregation.md``.

The costs omit how long a cache read delays other requests.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final, NamedTuple

from p2pkv.scheduler.engines.prefill_rate import REST_TOKENS, STEP_S
from p2pkv.scheduler.plugins import BEHIND, Candidate, Request
from p2pkv.scheduler.policy.profiles import Threshold
from p2pkv.scheduler.routing.predict import PrefixMatch

FREE_TOKENS: Final = 512
"""Number of prompt tokens that a decoder computes without stalling other requests. A decode step is bound by memory
bandwidth, so it has compute to spare.
"""


class Transfer(StrEnum):
    """How a decoder gets the KV blocks that a prefiller has computed. The values are metric labels."""

    NIXL = "nixl"
    BOOTSTRAP = "bootstrap"
    CELL = "cell"


class Reason(StrEnum):
    """Why a prefiller or the decoder computes a prompt. The values are metric labels."""

    COST = "cost"
    THRESHOLD = "threshold"
    REQUIRED = "required"
    UNSUPPORTED = "unsupported"
    UNAVAILABLE = "unavailable"
    FAILED = "failed"


class Handoff(NamedTuple):
    """A prefill on another engine than the decoder.

    Attributes:
        prefiller: the prefiller, with the prediction for the prompt there.
        decoder: the decoder, with the prediction for the rest of the request once the prefiller has responded.
    """

    prefiller: Candidate
    decoder: Candidate
    transfer: Transfer

    @property
    def ttft_s(self) -> float:
        """The predicted TTFT. The decoder works off its queue during the prefill."""
        decoder_wait_s = self.decoder.memory_s + self.decoder.queue_s
        return max(self.prefiller.ttft_s, decoder_wait_s) + self.decoder.read_s + self.decoder.prefill_s

    @property
    def delay_s(self) -> float:
        """The predicted TTFT, plus the time for which the request delays others."""
        prefiller = self.prefiller
        return self.ttft_s + prefiller.prefill_s * BEHIND * prefiller.endpoint.waiting + _interference_s(self.decoder)


def local_delay_s(decoder: Candidate) -> float:
    """Return the predicted TTFT if the decoder computes the prompt, plus the time for which that delays others."""
    return decoder.ttft_s + _interference_s(decoder)


def _interference_s(decoder: Candidate) -> float:
    """Return the total time for which a prefill stalls a decoder's other requests, including the next one."""
    stalled = 1.0 + decoder.endpoint.running + BEHIND * decoder.endpoint.waiting
    return stalled * max(0.0, decoder.prefill_s - FREE_TOKENS * decoder.token_s)


def plan_handoff(
    prefiller: Candidate, decoder: Candidate, request: Request, match: PrefixMatch, transfer: Transfer
) -> Handoff:
    """Predict what remains for a decoder after a prefiller has computed a prompt."""
    tokens, read_s = request.tokens, STEP_S
    if transfer is Transfer.CELL:  # the cell holds whole blocks only
        blocks = tokens // match.block_tokens if match.checkpoint is None else match.checkpoint
        tokens, read_s = blocks * match.block_tokens, read_s + prefiller.endpoint.publish_s
    moved = max(0, tokens - decoder.local)
    read_s += decoder.endpoint.reads.peers.seconds(match.read_bytes(decoder.endpoint, moved // match.block_tokens))
    prefill_s = max(request.tokens - decoder.local - moved, REST_TOKENS) * decoder.token_s
    return Handoff(prefiller, decoder._replace(pulled=moved, read_s=read_s, prefill_s=prefill_s), transfer)


def prefers_handoff(handoff: Handoff, decoder: Candidate, request: Request, threshold: Threshold | None) -> bool:
    """Return whether a handoff is better than a prefill at the decoder: by a fixed threshold, or else by cost."""
    if threshold is None:
        return handoff.delay_s < local_delay_s(decoder)
    return request.tokens >= threshold.prompt_tokens and request.tokens - decoder.local >= threshold.uncached_tokens
