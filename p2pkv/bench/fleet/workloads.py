"""Generates the fleet benchmark's requests from a seed, or by scaling a trace down.

A prompt is a chain of segments. Equal segment numbers stand for equal tokens, as the hash IDs of a trace do. All sizes
follow from the fleet's cache size and the longest prompt, so the workloads keep their shape on any hardware.
"""

from __future__ import annotations

import itertools
import math
import random
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Final, NamedTuple

from p2pkv.bench.harness import trace
from p2pkv.bench.harness.progress import Progress
from p2pkv.bench.harness.sessions import with_sessions
from p2pkv.bench.harness.trace import Request
from p2pkv.errors import InvalidArgument

SEGMENTS_MAX: Final = 192
"""Number of segments in the longest prompt."""
LONG_SEGMENTS: Final = 128
TOKEN_IDS: Final = range(300, 1_000)
"""Token IDs that every model's vocabulary has."""
TRACE_OVER_CACHE: Final = 1.5
"""The default for the distinct tokens of a trace, as a multiple of the fleet's cache size."""
LONG_OVER_CACHE: Final = 0.625
"""The same for the repeated long prompts. They fit the fleet's caches together, but not those of one node."""
LONG_CONCURRENCY: Final = (16, 32)
LONG_REQUESTS_MIN: Final = 96
TURNS_MAX: Final = 12
TOKENS_MAX: Final = 500_000_000
"""Limit on the prompt tokens of one replay, which are written to a file and held in AIPerf's memory."""

Session = list[Request]


@dataclass(frozen=True)
class Shape:
    """The parameters of the workloads.

    Attributes:
        cache_tokens: the number of tokens that the host memory caches of all nodes hold together.
        prompt_tokens: the length of the longest prompt.
        concurrency: the number of requests in flight during a trace.
        traces: files that replace the generated traces.
        working_set: the distinct tokens of each trace, as a multiple of ``cache_tokens``.
    """

    cache_tokens: int = 65_536
    prompt_tokens: int = 3_072
    output_tokens: int = 8
    concurrency: int = 4
    runs: int = 3
    seed: int = 1
    traces: tuple[str, ...] = ()
    working_set: float = TRACE_OVER_CACHE

    def __post_init__(self) -> None:
        if self.prompt_tokens < SEGMENTS_MAX or self.cache_tokens < 2 * self.prompt_tokens:
            hint = f"--prompt-tokens must be at least {SEGMENTS_MAX}, and --cache-tokens at least twice as large."
            raise InvalidArgument("the workload is too small", hint=hint)
        if not 0 < self.working_set < math.inf:
            raise InvalidArgument("--working-set must be a positive number")
        limit = int(TOKENS_MAX / 20 / max(1.0, self.working_set / TRACE_OVER_CACHE))
        if self.cache_tokens * self.runs > limit:  # by default, each token is sent about 15 times
            hint = f"Keep --cache-tokens times --runs below {limit:,}, and shrink the caches to match."
            raise InvalidArgument("the workload is too large", hint=hint)

    @property
    def segment_tokens(self) -> int:
        """The number of tokens in one segment."""
        return self.prompt_tokens // SEGMENTS_MAX

    @property
    def cache_segments(self) -> int:
        """The fleet's cache size in segments."""
        return self.cache_tokens // self.segment_tokens


class Phase(NamedTuple):
    """Requests that are sent in order, with a fixed number in flight. Phases with different ``content`` share no
    prefix. A phase without a ``workload`` only fills the caches.
    """

    workload: str
    content: str
    concurrency: int
    chains: Sequence[Sequence[int]]


def phases(shape: Shape) -> list[Phase]:
    """Return every run of every workload, in the order in which they are sent. Say on standard error how much of
    each trace is replayed.

    Raises:
        InvalidArgument: a trace cannot be read.
    """
    traces = {path: trace.read(Path(path)) for path in shape.traces}
    recorded = {path: _sessions_of(requests) for path, requests in traces.items()}
    names = [Path(path).name.partition(".")[0] for path in recorded]
    if len(set(names) - {"", *(f"long-{each}" for each in LONG_CONCURRENCY)}) < len(names):
        raise InvalidArgument("a trace has no name, or that of another workload", hint="Rename the file.")
    found, requests_of = [], dict(zip(names, traces.values(), strict=True))
    for run in range(shape.runs):
        rng = random.Random(f"{shape.seed}/{run}")
        sources = {name: iter(rng.sample(each, len(each))) for name, each in zip(names, recorded.values(), strict=True)}
        generated = {"agentic": _generate(_agent_session, rng), "conversation": _generate(_chat_session, rng)}
        for name, sessions in (sources or generated).items():
            chosen = _take(sessions, shape.working_set * shape.cache_segments)
            chains = _interleave(chosen, shape.concurrency, rng)
            if sources and not run:
                Progress().say(_coverage(name, requests_of[name], chains, shape))
            found.append(Phase(name, f"{shape.seed}/{run}/trace/{name}", shape.concurrency, chains))
        found += _long_prompts(shape, f"{shape.seed}/{run}/long", rng)
    return found


def steady_agents(shape: Shape, length: int, run: int) -> Phase:
    """Return an agentic workload that is ``length`` times as long as the usual one, with as many live sessions."""
    rng = random.Random(content := f"{shape.seed}/{run}/steady")
    sessions = _take(_generate(_agent_session, rng), length * TRACE_OVER_CACHE * shape.cache_segments)
    chains = _interleave(sessions, shape.concurrency, rng, length)
    return Phase("change", content, shape.concurrency, chains)


def prompts(phase: Phase, shape: Shape) -> Iterator[list[int]]:
    """Yield the token IDs of each of a phase's requests."""
    segments: dict[int, list[int]] = {}
    for chain in phase.chains:
        for number in chain:
            if number not in segments:
                rng = random.Random(f"{phase.content}/{number}")
                segments[number] = rng.choices(TOKEN_IDS, k=shape.segment_tokens)
        yield [token for number in chain for token in segments[number]]


def _generate(make: Callable[[random.Random, Iterator[int]], Session], rng: random.Random) -> Iterator[Session]:
    numbers = itertools.count(SEGMENTS_MAX)  # lower numbers are system prompts
    while True:
        yield make(rng, numbers)


def _agent_session(rng: random.Random, numbers: Iterator[int]) -> Session:
    """Return the turns of a coding agent: a large context, and many small additions in bursts."""
    added = [rng.randint(32, 80), *(rng.randint(2, 8) for _ in range(rng.randint(3, TURNS_MAX - 1)))]
    return _session(16, added, numbers, lambda: rng.lognormvariate(0.0, 1.0))


def _chat_session(rng: random.Random, numbers: Iterator[int]) -> Session:
    """Return the turns of a chat. More than half of all chats end after one turn."""
    added = [rng.randint(16, 80)]
    while rng.random() < 0.45 and len(added) < TURNS_MAX:
        added.append(rng.randint(8, 32))
    return _session(4, added, numbers, lambda: rng.expovariate(1.0))


def _session(system: int, added: Sequence[int], numbers: Iterator[int], pause: Callable[[], float]) -> Session:
    chain, now, turns = list(range(system)), 0.0, []
    for count in added:
        if len(chain) + count > SEGMENTS_MAX:
            break
        chain = [*chain, *itertools.islice(numbers, count)]
        turns.append(Request(now, chain))
        now += pause()
    return turns


def _sessions_of(requests: Sequence[Request]) -> list[Session]:
    """Split a trace into sessions of at most ``TURNS_MAX`` turns, and cut each prompt to ``SEGMENTS_MAX`` blocks."""
    sessions: dict[int, Session] = {}
    for request in with_sessions(requests):
        if len(turns := sessions.setdefault(trace.session_of(request), [])) < TURNS_MAX:
            turns.append(request._replace(chain=request.chain[:SEGMENTS_MAX]))
    return list(sessions.values())


def _coverage(name: str, requests: Sequence[Request], chains: Sequence[Sequence[int]], shape: Shape) -> str:
    """Describe which part of a trace one run replays, and why the rest is left out."""
    text = f"trace {name}: the first run replays {len(chains):,} of {len(requests):,} requests"
    cuts = f"Sessions are cut to {TURNS_MAX} turns, and prompts to {SEGMENTS_MAX} blocks."
    fill = len(set[int]().union(*chains)) / shape.cache_segments
    if fill >= shape.working_set:
        return f"{text}, which is enough for {shape.working_set:.0%} of --cache-tokens. {cuts}"
    return f"warning: {text}, which fill {fill:.0%} of --cache-tokens instead of {shape.working_set:.0%}. {cuts}"


def _take(sessions: Iterator[Session], segments: float) -> list[Session]:
    """Return the first sessions that together have ``segments`` distinct segments, or all if they have fewer."""
    taken, seen = [], set[int]()
    for session in sessions:
        taken.append(session)
        seen.update(*(request.chain for request in session))
        if len(seen) >= segments:
            break
    return taken


def _interleave(sessions: Sequence[Session], concurrency: int, rng: random.Random, length: int = 1) -> list[list[int]]:
    """Start the sessions at random times, and return their prompts in the order of arrival.

    A client waits for each response. AIPerf sends the prompts independently, so a turn is moved back until its
    predecessor has probably ended.
    """
    durations = [each[-1].at_s - each[0].at_s for each in sessions if len(each) > 1]
    window_s = 2 * length * (fmean(durations) if durations else 1.0)
    arrivals = []
    for number, session in enumerate(sessions):
        offset_s = rng.uniform(0.0, window_s) - session[0].at_s
        arrivals += [(request.at_s + offset_s, number, request.chain) for request in session]
    pending = deque(sorted(arrivals, key=lambda arrival: arrival[0]))
    recent, chains = deque[int](maxlen=2 * concurrency), []
    while pending:
        at = next((at for at, (_, number, _) in enumerate(pending) if number not in recent), 0)
        _, number, chain = pending[at]
        del pending[at]
        recent.append(number)
        chains.append(chain)
    return chains


def _long_prompts(shape: Shape, content: str, rng: random.Random) -> list[Phase]:
    """Return a phase that sends each document once, and phases that ask new questions about random documents."""
    numbers = itertools.count()
    count = max(2, round(LONG_OVER_CACHE * shape.cache_segments / LONG_SEGMENTS))
    documents = [list(itertools.islice(numbers, LONG_SEGMENTS)) for _ in range(count)]
    found = [Phase("", content, shape.concurrency, [[*each, next(numbers)] for each in documents])]
    for concurrency in LONG_CONCURRENCY:
        chains = [[*each, next(numbers)] for each in rng.choices(documents, k=max(LONG_REQUESTS_MIN, 4 * count))]
        found.append(Phase(f"long-{concurrency}", content, concurrency, chains))
    return found
