"""Builds a prompt in which every block matters, and tells wrong KV from numerical noise. Performs no I/O.

One wrong block of an ordinary prompt changes the next token's log probabilities little more than rounding does. So each
segment of this prompt repeats its own phrase of random tokens, and a *probe* appends the start of one phrase. A trained
model completes the phrase, which it can do only with that segment's KV.
"""

from __future__ import annotations

import itertools
import math
import random
from collections.abc import Mapping, Sequence
from statistics import median
from typing import Final, NamedTuple

PHRASE_TOKENS: Final = 8
SEGMENT_TOKENS_MAX: Final = 64
PROBES_MAX: Final = 128
NOISE_FACTOR: Final = 4.0
"""The tolerance, as a multiple of the largest distance between two recomputes."""
TOLERANCE_MIN: Final = 0.05
UNRELATED_SHARE: Final = 0.5
"""The largest tolerance, as a share of the distance between the answers to unrelated probes."""
ENGINES_SHARE: Final = 0.03
"""The largest median distance between two engines that counts as noise, as a share of the same distance. Beyond it they
compute different things, for example with other weights, and must not use each other's KV."""
NOT_FINITE: Final = 100.0
"""The distance of an answer that has no finite log probability."""

Logprobs = Mapping[str, float]
"""The log probabilities of the most likely next tokens."""


def make_probes(tokens: int, block_tokens: int, token_ids: range, rng: random.Random) -> list[list[int]]:
    """Return one prompt per segment of a new prefix of ``tokens`` tokens. Each is the prefix and a partial phrase."""
    segment_tokens = max(2 * PHRASE_TOKENS, min(block_tokens, SEGMENT_TOKENS_MAX), math.ceil(tokens / PROBES_MAX))
    phrases = [rng.sample(token_ids, PHRASE_TOKENS) for _ in range(max(2, math.ceil(tokens / segment_tokens)))]
    prefix = [phrase[at % PHRASE_TOKENS] for phrase in phrases for at in range(segment_tokens)][:tokens]
    return [prefix + phrase[:-1] for phrase in phrases]


def distance(one: Logprobs, other: Logprobs) -> float:
    """Return the mean absolute difference of two answers' log probabilities, weighted by probability.

    A token that an answer does not list gets the highest value that it could have there, so that a tie at the end of
    the list makes no difference.
    """
    if not one or not other:
        return NOT_FINITE
    last, other_last = min(one.values()), min(other.values())
    pairs = [(one.get(token, last), other.get(token, other_last)) for token in {*one, *other}]
    highest = max(map(max, pairs))  # with --logprobs-mode raw_logits, the values can be large
    weights = [math.exp(a - highest) + math.exp(b - highest) for a, b in pairs]
    return sum(weight * abs(a - b) for weight, (a, b) in zip(weights, pairs, strict=True)) / sum(weights)


class Comparison(NamedTuple):
    """The distance between a hit and a recompute at the worst probe, and how much of it noise can explain."""

    difference: float
    tolerance: float
    too_noisy: bool  # the engine's own recomputes differ by a similar amount
    engines_differ: bool  # the two engines disagree even without the cache

    @property
    def equal(self) -> bool:
        """Whether the hit equals the recompute, apart from noise."""
        return self.difference <= self.tolerance


def compare(
    hits: Sequence[Sequence[Logprobs]], recomputes: Sequence[Sequence[Logprobs]], source: Sequence[Logprobs]
) -> Comparison:
    """Compare rounds of answers to the same probes.

    Args:
        hits: the reader's answers from the loaded KV. Wrong KV affects every round, and noise from batching does not.
        recomputes: the reader's answers from KV that it computed anew for each round.
        source: the answers of the engine that computed the loaded KV.
    """
    first = recomputes[0]
    difference = max(
        min(distance(hit[probe], recompute[probe]) for hit in hits for recompute in recomputes)
        for probe in range(len(first))
    )
    unrelated = median(itertools.starmap(distance, itertools.pairwise(first)))
    if (first_round := max(map(distance, hits[0], first))) > UNRELATED_SHARE * unrelated:
        difference = first_round  # too large for batching, and a busy engine may have replaced the wrong KV since
    own_noise = max((max(map(distance, first, other)) for other in recomputes[1:]), default=0.0)
    between = list(map(distance, first, source))
    engines_differ = median(between) > max(ENGINES_SHARE * unrelated, own_noise)
    noise = max(own_noise, 0.0 if engines_differ else max(between))
    tolerance = min(max(TOLERANCE_MIN, NOISE_FACTOR * noise), UNRELATED_SHARE * unrelated)
    return Comparison(difference, tolerance, difference <= 2 * own_noise, engines_differ)
