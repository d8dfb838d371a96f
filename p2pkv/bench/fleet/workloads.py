"""Generates what each of the benchmark's users sends, from a seed or by scaling a trace down.

A user is an endless sequence of turns, and has one session at a time. All lengths are proportional to the longest
prompt. At its default, the generated sessions resemble those of the public agentic trace at a quarter of their size.
"""

from __future__ import annotations

import itertools
import math
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from p2pkv.bench import trace
from p2pkv.bench.fleet.client import random_prompt
from p2pkv.bench.report import percentile
from p2pkv.bench.sessions import with_sessions
from p2pkv.errors import InvalidArgument

PROMPT_TOKENS_MIN: Final = 192
SHORT_PROMPT_TOKENS: Final = 3_072
TOKENS_MAX: Final = 200_000_000
"""Limit on the longest prompts of all users together. A scenario holds about ten of each in memory."""
PAUSE_MAX: Final = 3.0
"""The longest pause, in mean pauses. A longer one would take up most of a scenario."""
SUB_AGENTS: Final = 6
SUB_AGENT_TURNS: Final = 2


@dataclass(frozen=True)
class Shape:
    """The parameters of the workloads.

    Attributes:
        cache_tokens: the number of tokens that the host memory caches of all nodes hold together.
        prompt_tokens: the length of the longest prompt.
        concurrency: the number of users.
        working_set: the longest prompts of all users under tight memory, as a multiple of the caches' size.
        scenario_s: the time that a scenario takes on a fleet that keeps up.
    """

    cache_tokens: int = 2_000_000
    prompt_tokens: int = 40_000
    output_tokens: int = 40
    concurrency: int = 24
    runs: int = 3
    seed: int = 1
    traces: tuple[str, ...] = ()
    working_set: float = 1.5
    scenario_s: float = 25.0

    def __post_init__(self) -> None:
        if self.prompt_tokens < PROMPT_TOKENS_MIN or self.cache_tokens < 2 * self.prompt_tokens:
            hint = f"--prompt-tokens must be at least {PROMPT_TOKENS_MIN}, and --cache-tokens at least twice as large."
            raise InvalidArgument("the workload is too small", hint=hint)
        if not 0 < self.working_set < math.inf:
            raise InvalidArgument("--working-set must be a positive number")
        if max(self.concurrency * self.prompt_tokens, self.working_set * self.cache_tokens) > TOKENS_MAX:
            hint = f"Keep --concurrency * --prompt-tokens and --working-set * --cache-tokens below {TOKENS_MAX:,}."
            raise InvalidArgument("the workload is too large", hint=hint)


def sizes(cache_tokens: int | None, prompt_tokens: int | None, *, paced: bool) -> tuple[int, int]:
    """Return both sizes of a :class:`Shape`, with defaults. The context of the user's model may be short."""
    prompts = Shape.cache_tokens // Shape.prompt_tokens
    if prompt_tokens is None:
        fitting = min(Shape.prompt_tokens, (cache_tokens or Shape.cache_tokens) // prompts)
        prompt_tokens = max(SHORT_PROMPT_TOKENS, fitting if paced else 0)
    return prompts * prompt_tokens if cache_tokens is None else cache_tokens, prompt_tokens


class Turn(NamedTuple):
    """One request.

    Attributes:
        pause: the time between the previous answer and this request, in mean pauses.
        new_tokens: the tokens that even an unlimited, shared cache would not have.
        last: whether the session ends with this turn.
        forks: the turns of sub-agents, which start after this turn's answer. The user waits for all of them.
    """

    session: str
    pause: float
    prompt: bytes
    new_tokens: int
    last: bool = False
    forks: Sequence[Sequence[Turn]] = ()


User = Iterator[Turn]


def agent(shape: Shape, content: str, number: int, users: int) -> User:
    """Yield the turns of coding agents: a common system prompt, a large context, and many small additions.

    Users start at evenly spread points of their first sessions, so that new sessions begin at a steady rate.
    """
    rng, longest = random.Random(f"{content}/{number}"), shape.prompt_tokens
    for count in itertools.count():
        session = f"{content}-{number}-{count}"
        context = random_prompt(session, int(rng.uniform(0.15, 0.55) * longest))
        start = Turn(session, _pause(rng), random_prompt(content, longest // 20) + context, len(context))
        turns = [start, *_continue(start, rng.randint(19, 59), shape, rng)]
        yield from _ending(turns[0 if count else len(turns) * number // users :])


def with_sub_agents(turn: Turn, shape: Shape) -> Turn:
    """Return a turn after which sub-agents each continue its prompt. They send their parent's session ID."""
    rng = random.Random(turn.prompt[-64:])
    forks = [_continue(turn, SUB_AGENT_TURNS, shape, rng) for _ in range(SUB_AGENTS)]
    return turn._replace(forks=[[each._replace(pause=0.0) for each in fork] for fork in forks])


def stranger(shape: Shape, content: str, number: int, _users: int) -> User:
    """Yield prompts that have nothing in common."""
    rng = random.Random(f"{content}/{number}")
    for count in itertools.count():
        session, tokens = f"{content}-{number}-{count}", int(rng.uniform(0.025, 0.175) * shape.prompt_tokens)
        yield Turn(session, _pause(rng), random_prompt(session, tokens), tokens, last=True)


class Trace:
    """A trace's sessions, scaled so that nine in ten prompts fit the longest prompt. The others are left out.

    Raises:
        InvalidArgument: the file cannot be read.
    """

    def __init__(self, path: Path, shape: Shape) -> None:
        requests = with_sessions(trace.read(path))
        blocks = min(shape.prompt_tokens, int(percentile([len(each.chain) for each in requests], 90)))
        sessions: dict[int, list[trace.Request]] = {}
        for request in (each for each in requests if len(each.chain) <= blocks):
            sessions.setdefault(trace.session_of(request), []).append(request)
        if not sessions:
            raise InvalidArgument("the trace's prompts have more blocks than --prompt-tokens", path=path)
        self._sessions, self._block_tokens = list(sessions.values()), shape.prompt_tokens // blocks
        gaps = [b.at_s - a.at_s for each in self._sessions for a, b in itertools.pairwise(each) if b.at_s > a.at_s]
        self._pause_s = median(gaps or [1.0]) / math.log(2)  # as if exponential: a trace's mean is mostly outliers

    def user(self, _shape: Shape, content: str, number: int, users: int) -> User:
        """Yield the turns of one user's share of the sessions. Once all are used, they repeat with other tokens."""
        order = random.Random(content).sample(self._sessions, len(self._sessions))
        for place in itertools.count(number, users):
            lap, index = divmod(place, len(order))
            requests = order[index][0 if place >= users else len(order[index]) * number // users :]
            blocks, previous_s = dict[int, bytes](), requests[0].at_s - self._pause_s
            for request in requests:
                new = [each for each in request.chain if each not in blocks]
                blocks |= {each: random_prompt(f"{content}/{lap}/{each}", self._block_tokens) for each in new}
                pause, previous_s = min(PAUSE_MAX, (request.at_s - previous_s) / self._pause_s), request.at_s
                prompt, last = b"".join(map(blocks.__getitem__, request.chain)), request is requests[-1]
                yield Turn(f"{content}-{place}", pause, prompt, len(new) * self._block_tokens, last)


def _pause(rng: random.Random) -> float:
    return min(PAUSE_MAX, rng.expovariate(1.0))


def _continue(turn: Turn, count: int, shape: Shape, rng: random.Random) -> list[Turn]:
    """Return up to ``count`` turns that each extend the previous prompt, as long as they fit."""
    turns = []
    for _ in range(count):
        added = math.ceil(min(0.1, 0.0016 + rng.expovariate(1 / 0.0175)) * shape.prompt_tokens)
        if len(turn.prompt) + added > shape.prompt_tokens:
            break
        turns.append(
            turn := Turn(turn.session, _pause(rng), turn.prompt + random_prompt(str(rng.random()), added), added)
        )
    return turns


def _ending(turns: Sequence[Turn]) -> list[Turn]:
    return [*turns[:-1], turns[-1]._replace(last=True)]
