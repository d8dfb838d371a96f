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

from p2pkv.bench.fleet import kv
from p2pkv.bench.fleet.capacity.profile import Profile
from p2pkv.bench.fleet.client import random_prompt
from p2pkv.bench.fleet.sizing import FULL_OUTPUT_TOKENS, Sizing

OUTPUT_TOKENS_MIN: Final = 4
ANSWER_TOKENS_PER_S: Final = 45.0
"""The assumed decode speed, which spreads the users' first turns and sets a fixed schedule."""
SAMPLED_SESSIONS: Final = 400
_DRAWS: Final = ("cycle", "pause", "output", "state", "phase", "input", "first", "turns", "change", "extent")
_STEPS: Final = ((1 + math.sqrt(5)) / 2, *map(math.sqrt, (2, 3, 7, 13, 19, 21, 29, 53, 22)))


class Turn(NamedTuple):
    """One request.

    Attributes:
        answer: what a paced engine generates.
        pause_s: the time between its answer and the user's next request.
        last: whether the session ends with this turn.
    """

    session: str
    prompt: bytes
    answer: bytes
    pause_s: float
    last: bool

    @property
    def tokens(self) -> bytes:
        """The prompt and its answer."""
        return self.prompt + self.answer

    @property
    def cycle_s(self) -> float:
        """The time until the user's next request on a fleet that keeps up."""
        return len(self.answer) / ANSWER_TOKENS_PER_S + self.pause_s


class _State(NamedTuple):
    """A session before one of its turns. The prompt starts with ``kept_tokens`` of the previous prompt and answer."""

    kept_tokens: int
    prompt_tokens: int
    turns_left: int


class _Step(NamedTuple):
    """The lengths of one turn."""

    state: _State
    output_tokens: int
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
        system_tokens: the length of the system prompt.
        session_tokens: the mean size of an open session, as :meth:`size_of` counts it.
        cycle_s: the mean time between a user's requests on a fleet that keeps up.
    """

    def __init__(self, profile: Profile, sizing: Sizing, seed: str) -> None:
        self._profile = profile
        self._scale = sizing.scale
        self._seed = seed
        self._output_max = self._scaled(FULL_OUTPUT_TOKENS)
        self._prompt_max = sizing.prompt_tokens - max(OUTPUT_TOKENS_MIN, self._output_max)
        self._checkpoint_tokens = sizing.scaled_layout.checkpoint_tokens
        self.system_tokens = min(round(profile.system_tokens * self._scale), self._prompt_max // 2)
        sampled = [step for number in range(SAMPLED_SESSIONS) for step in self._first_session(number)]
        self._states = sorted((step.state for step in sampled), key=lambda state: state.prompt_tokens)
        self.session_tokens = fmean(self.size_of(step.state.prompt_tokens + step.output_tokens) for step in sampled)
        answer_s = fmean(profile.output_tokens) / ANSWER_TOKENS_PER_S
        self._cycles_s = [(pause_s + answer_s) * self._scale for pause_s in profile.pause_s]
        self._cycle_sums = list(itertools.accumulate(self._cycles_s))
        self.cycle_s = fmean(self._cycles_s)

    def size_of(self, tokens: int) -> int:
        """Return the cache that a session of this length needs beside the system prompt, with one checkpoint."""
        return tokens - self.system_tokens + self._checkpoint_tokens

    def user(self, number: int, content: str, system_prompt: bytes) -> User:
        """Return a user in the middle of a session. ``content`` determines its tokens, but no length or time."""
        state = self._states[int(next(self._shares("state", number)) * len(self._states))]
        steps = self._steps(number, state._replace(kept_tokens=self.system_tokens))
        # At any moment, a user is in a pause with a probability that is proportional to the pause's length.
        moment = next(self._shares("cycle", number)) * self._cycle_sums[-1]
        stratum = bisect.bisect_left(self._cycle_sums, moment)
        cycle_s = self._cycles_s[stratum]
        idle_s = next(self._shares("phase", number)) * cycle_s
        # The later pauses continue from this one. Otherwise, a second long pause would follow too soon.
        pause_shares = _shares_from("pause", (stratum + 0.5) / len(self._cycles_s))
        pauses = (_value_at(self._profile.pause_s, share) for share in pause_shares)
        turns = self._turns(number, content, system_prompt, steps, pauses)
        return User(next(turns), turns, idle_s, cycle_s - idle_s)

    def _turns(
        self, number: int, content: str, system_prompt: bytes, steps: Iterator[_Step], pauses: Iterator[float]
    ) -> Iterator[Turn]:
        history = system_prompt
        ended_sessions = 0
        for count, step in enumerate(steps):
            session = f"{content}-{number}-{ended_sessions}"
            kept_tokens = step.state.kept_tokens
            new_tokens = random_prompt(f"{session}-{count}", step.state.prompt_tokens - kept_tokens)
            prompt = history[:kept_tokens] + new_tokens
            answer = bytes(map(kv.WORDS.index, kv.right_output(prompt, step.output_tokens)))
            yield Turn(session, prompt, answer, next(pauses) * self._scale, step.last)
            history = prompt + answer
            ended_sessions += step.last

    def _first_session(self, number: int) -> Iterator[_Step]:
        for step in self._steps(number, None):
            yield step
            if step.last:
                return

    def _steps(self, number: int, open_session: _State | None) -> Iterator[_Step]:
        """Yield the lengths of a user's turns. A session ends early if it fills the context."""
        starts = self._starts(number)
        outputs = self._values("output", number, self._profile.output_tokens)
        inputs = self._values("input", number, self._profile.input_tokens)
        changes = self._shares("change", number)
        extents = self._shares("extent", number)
        state = open_session or next(starts)
        while True:
            output_tokens = max(OUTPUT_TOKENS_MIN, min(self._output_max, self._scaled(next(outputs))))
            history_tokens = state.prompt_tokens + output_tokens
            kept_tokens, new_history_tokens = self._change_history(history_tokens, next(changes), extents)
            prompt_tokens = new_history_tokens + self._scaled(next(inputs))
            is_last = state.turns_left <= 1 or prompt_tokens > self._prompt_max
            yield _Step(state, output_tokens, is_last)
            state = next(starts) if is_last else _State(kept_tokens, prompt_tokens, state.turns_left - 1)

    def _change_history(self, tokens: int, chance: float, extents: Iterator[float]) -> tuple[int, int]:
        """Return the tokens of a history that the next turn keeps, and the length of the history that it sends."""
        profile = self._profile
        if chance < profile.edit_rate:
            edited_tokens = math.ceil(tokens * _value_at(profile.edited_share, next(extents)))
            return max(self.system_tokens, tokens - edited_tokens), tokens
        if chance < profile.edit_rate + profile.compaction_rate:
            compacted_tokens = round(tokens * _value_at(profile.compacted_share, next(extents)))
            return self.system_tokens, max(self.system_tokens, compacted_tokens)
        return tokens, tokens

    def _starts(self, number: int) -> Iterator[_State]:
        turn_counts = self._values("turns", number, self._profile.turns)
        for first_tokens in self._values("first", number, self._profile.first_tokens):
            prompt_tokens = max(self.system_tokens + 1, min(self._scaled(first_tokens), self._prompt_max))
            yield _State(self.system_tokens, prompt_tokens, round(next(turn_counts)))

    def _scaled(self, tokens: float) -> int:
        return max(1, round(tokens * self._scale))

    def _values(self, draw: str, number: int, strata: Sequence[float]) -> Iterator[float]:
        return (_value_at(strata, share) for share in self._shares(draw, number))

    def _shares(self, draw: str, number: int) -> Iterator[float]:
        user_step = _STEPS[_DRAWS.index(draw)]
        return _shares_from(draw, random.Random(f"{self._seed}/{draw}").random() + number * user_step)


def _shares_from(draw: str, start: float) -> Iterator[float]:
    turn_step = _STEPS[_DRAWS.index(draw) - 1]
    return (position % 1 for position in itertools.count(start, turn_step))


def _value_at(strata: Sequence[float], share: float) -> float:
    return strata[int(share * len(strata))]
