"""Generates users in their steady state, as if they had been working for a long time.

A point has only a few hundred requests, and the distributions have long tails. Independent draws would therefore make
the load differ between points. Each draw instead advances by an irrational step per user and per turn, so that any
range of users covers a distribution evenly. Draws depend on the seed alone, and are the same for every system.
"""

from __future__ import annotations

import bisect
import itertools
import math
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Final, NamedTuple

from p2pkv.bench.fleet.capacity.profile import Profile
from p2pkv.bench.fleet.sizing import FULL_OUTPUT_TOKENS, Sizing
from p2pkv.bench.paced.client import random_prompt

OUTPUT_TOKENS_MIN: Final = 4
ANSWER_TOKENS_PER_S: Final = 45.0
"""The assumed decode speed before the first request. It only spreads the users' first turns."""
SAMPLED_SESSIONS: Final = 400
_DRAWS: Final = ("cycle", "pause", "output", "state", "phase", "added", "first", "turns")
_STEPS: Final = ((1 + math.sqrt(5)) / 2, *map(math.sqrt, (2, 3, 7, 13, 19, 21, 29)))


class Turn(NamedTuple):
    """One request.

    Attributes:
        pause_s: the time between its answer and the user's next request.
        last: whether the session ends with this turn.
    """

    session: str
    prompt: bytes
    output_tokens: int
    pause_s: float
    last: bool


@dataclass
class User:
    """A user, who has one open session at a time.

    Attributes:
        history: the latest turn that was answered.
        idle_s: how long before the user joined that turn was sent.
        due_s: the time until the next turn. It passes only while a point runs.
    """

    history: Turn
    turns: Iterator[Turn]
    idle_s: float
    due_s: float


class Population:
    """The users of one seed.

    Attributes:
        session_tokens: the mean size of an open session.
        cycle_s: the mean time between a user's requests on a fleet that keeps up.
    """

    def __init__(self, profile: Profile, sizing: Sizing, seed: str) -> None:
        self._profile = profile
        self._scale = sizing.scale
        self._seed = seed
        self._output_max = self._scaled(FULL_OUTPUT_TOKENS)
        self._prompt_max = sizing.prompt_tokens - max(OUTPUT_TOKENS_MIN, self._output_max)
        sampled = [next(self._sessions(number)) for number in range(SAMPLED_SESSIONS)]
        states = [(lengths, position) for lengths in sampled for position in range(len(lengths))]
        self._states = sorted(states, key=lambda state: state[0][state[1]])
        self.session_tokens = fmean(lengths[position] for lengths, position in states)
        answer_s = fmean(profile.output_tokens) / ANSWER_TOKENS_PER_S
        self._cycles_s = [(pause_s + answer_s) * self._scale for pause_s in profile.pause_s]
        self._cycle_sums = list(itertools.accumulate(self._cycles_s))
        self.cycle_s = fmean(self._cycles_s)

    def user(self, number: int, content: str) -> User:
        """Return a user in the middle of a session. ``content`` determines its tokens, but no length or time."""
        lengths, position = self._states[int(next(self._shares("state", number)) * len(self._states))]
        turns = self._turns(number, content, lengths[position:])
        # At any moment, a user is in a pause with a probability that is proportional to the pause's length.
        moment = next(self._shares("cycle", number)) * self._cycle_sums[-1]
        cycle_s = self._cycles_s[bisect.bisect_left(self._cycle_sums, moment)]
        idle_s = next(self._shares("phase", number)) * cycle_s
        return User(next(turns), turns, idle_s, cycle_s - idle_s)

    def _turns(self, number: int, content: str, open_session: list[int]) -> Iterator[Turn]:
        outputs = self._values("output", number, self._profile.output_tokens)
        pauses = self._values("pause", number, self._profile.pause_s)
        for count, lengths in enumerate(itertools.chain([open_session], self._sessions(number))):
            session = f"{content}-{number}-{count}"
            tokens = random_prompt(session, lengths[-1])
            for length in lengths:
                output_tokens = max(OUTPUT_TOKENS_MIN, min(self._output_max, self._scaled(next(outputs))))
                yield Turn(session, tokens[:length], output_tokens, next(pauses) * self._scale, length == lengths[-1])

    def _sessions(self, number: int) -> Iterator[list[int]]:
        """Yield the prompt lengths of each of a user's sessions. A session ends early if it fills the context."""
        additions = self._values("added", number, self._profile.added_tokens)
        turn_counts = self._values("turns", number, self._profile.turns)
        for first in self._values("first", number, self._profile.first_tokens):
            lengths = [min(self._scaled(first), self._prompt_max)]
            for _ in range(round(next(turn_counts)) - 1):
                length = lengths[-1] + self._scaled(next(additions))
                if length > self._prompt_max:
                    break
                lengths.append(length)
            yield lengths

    def _scaled(self, tokens: float) -> int:
        return max(1, round(tokens * self._scale))

    def _values(self, draw: str, number: int, strata: Sequence[float]) -> Iterator[float]:
        return (strata[int(share * len(strata))] for share in self._shares(draw, number))

    def _shares(self, draw: str, number: int) -> Iterator[float]:
        index = _DRAWS.index(draw)
        start = random.Random(f"{self._seed}/{draw}").random() + number * _STEPS[index]
        return (position % 1 for position in itertools.count(start, _STEPS[index - 1]))
