"""What decides where a request goes: filters, scorers from 0 (worst) to 1 (best), and pickers. Pure."""

from __future__ import annotations

import random
import zlib
from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, Protocol
from weakref import WeakKeyDictionary

from p2pkv.agent.query import WEIGHTS
from p2pkv.scheduler.endpoint import Endpoint

SESSIONS_MAX: Final = 100_000
BEHIND: Final = 2.0
"""Requests that wait for a prefill, for each one that waits at an engine now: it, and one that comes meanwhile."""
DISPLACED: Final = 0.1
"""A pull makes a second copy, which pushes other blocks out; this share of them has to be computed again."""
RUNNING_SLACK: Final = 4
"""An engine may generate for so many requests more than the idlest before its cache stops deciding alone."""
RUNNING_TOKENS: Final = 32
"""Each one beyond slows every step of an answer, and weighs as the prefill of so many tokens."""
TIE_S: Final = 1e-6


class Request(NamedTuple):
    """What is known of a request.

    ``blocks``: of its prompt; 0: nothing is known of what is cached. ``session``: a hash of its id.
    """

    model: str
    tokens: int
    blocks: int = 0
    session: str = ""
    now: float = 0.0


class Candidate(NamedTuple):
    """An engine that could take it.

    ``local``: tokens of its prompt that are at its agent, and in which tiers the blocks lie. ``pulled``: tokens that
    its agent would get from others, and ``read_s``: the time for these and for its own disk. ``token_s``: of prefill.
    """

    endpoint: Endpoint
    local: int
    by_tier: tuple[int, int, int, int]
    pulled: int
    read_s: float
    queue_s: float
    prefill_s: float
    token_s: float

    @property
    def ttft_s(self) -> float:
        """Until its first token."""
        return self.queue_s + self.read_s + self.prefill_s


class Filter(Protocol):
    """Leaves engines out. One that leaves none has no effect on that request."""

    def keep(self, request: Request, engines: Sequence[Endpoint]) -> Sequence[Endpoint]: ...


class Scorer(Protocol):
    """Gives each candidate 0 to 1. If it has a method ``picked(request, candidate)``, it hears where requests go."""

    def score(self, request: Request, candidates: Sequence[Candidate]) -> list[float]: ...


class Picker(Protocol):
    """Puts candidates into the order in which they are tried."""

    def order(self, candidates: Sequence[Candidate], scores: Sequence[float]) -> list[Candidate]: ...


class DrainFilter:
    """Leaves out engines whose agent is being drained: their node is about to go."""

    def keep(self, request: Request, engines: Sequence[Endpoint]) -> Sequence[Endpoint]:
        return [each for each in engines if not each.draining]


class PredictedTtft:
    """The sooner its first token, the better; and the less has to be computed, because others wait for that, too.

    So it is quick where engines are idle, and saves their time where they are not.
    """

    def score(self, request: Request, candidates: Sequence[Candidate]) -> list[float]:
        behind = 1.0 + BEHIND * sum(each.endpoint.waiting for each in candidates) / len(candidates)
        running = [each.endpoint.running for each in candidates]
        free = min(running) + RUNNING_SLACK
        costs = [
            each.queue_s
            + each.read_s  # holds up nobody else
            + each.prefill_s * behind
            + each.pulled * each.token_s * DISPLACED * (behind - 1.0)
            + max(0.0, batch - free) * RUNNING_TOKENS * each.token_s
            + batch * TIE_S
            for each, batch in zip(candidates, running, strict=True)
        ]
        best = min(costs)
        return [best / cost for cost in costs]


class PrefixCache:
    """The share of the prompt that is there, by tier."""

    def score(self, request: Request, candidates: Sequence[Candidate]) -> list[float]:
        blocks = max(1, request.blocks)
        return [sum(w * n for w, n in zip(WEIGHTS, each.by_tier, strict=True)) / blocks for each in candidates]


class QueueDepth:
    """The fewer wait, the better."""

    def score(self, request: Request, candidates: Sequence[Candidate]) -> list[float]:
        return _fewest_first([each.endpoint.waiting for each in candidates])


class RunningRequests:
    """The fewer it has, running or waiting, the better."""

    def score(self, request: Request, candidates: Sequence[Candidate]) -> list[float]:
        return _fewest_first([each.endpoint.running + each.endpoint.waiting for each in candidates])


def _fewest_first(counts: Sequence[float]) -> list[float]:
    """1 for the least and 0 for the most, as llm-d scales them: its weights mean the same here."""
    least, most = min(counts), max(counts)
    return [1.0 - (each - least) / ((most - least) or 1.0) for each in counts]


class KvUtilisation:
    """The emptier its KV cache, the better."""

    def score(self, request: Request, candidates: Sequence[Candidate]) -> list[float]:
        return [max(0.0, 1.0 - each.endpoint.load.kv_usage) for each in candidates]


class NoHitLru:
    """A prompt that nobody has goes to whom such a one was sent least lately, so that new prefixes spread."""

    def __init__(self) -> None:
        self._used: WeakKeyDictionary[Endpoint, float] = WeakKeyDictionary()

    def score(self, request: Request, candidates: Sequence[Candidate]) -> list[float]:
        if len(candidates) < 2 or any(each.local for each in candidates):
            return [0.5] * len(candidates)
        ranks = sorted(candidates, key=lambda each: self._used.get(each.endpoint, float("-inf")))
        place = {each.endpoint.url: i for i, each in enumerate(ranks)}
        return [1.0 - place[each.endpoint.url] / (len(ranks) - 1) for each in candidates]

    def picked(self, request: Request, candidate: Candidate) -> None:
        if not candidate.local:
            self._used[candidate.endpoint] = request.now


class SessionAffinity:
    """A session stays where it was."""

    def __init__(self) -> None:
        self._at: OrderedDict[str, str] = OrderedDict()

    def score(self, request: Request, candidates: Sequence[Candidate]) -> list[float]:
        at = self._at.get(request.session) if request.session else None
        return [float(each.endpoint.url == at) for each in candidates]

    def picked(self, request: Request, candidate: Candidate) -> None:
        if request.session:
            self._at[request.session] = candidate.endpoint.url
            self._at.move_to_end(request.session)
            if len(self._at) > SESSIONS_MAX:
                self._at.popitem(last=False)


class LoraAffinity:
    """Adapters are spread, each over the same few engines."""

    def score(self, request: Request, candidates: Sequence[Candidate]) -> list[float]:
        served = [each.endpoint.models.get(request.model) for each in candidates]
        if not any(model is not None and model.parent for model in served):
            return [0.5] * len(candidates)
        return [zlib.crc32(f"{request.model} {each.endpoint.url}".encode()) / 0xFFFFFFFF for each in candidates]


class MaxScore:
    """The best first."""

    def order(self, candidates: Sequence[Candidate], scores: Sequence[float]) -> list[Candidate]:
        keyed = sorted(((-score, random.random(), i) for i, score in enumerate(scores)))
        return [candidates[i] for _, _, i in keyed]


class WeightedRandom:
    """By lot, the better the likelier."""

    def order(self, candidates: Sequence[Candidate], scores: Sequence[float]) -> list[Candidate]:
        keyed = sorted(((-(random.random() ** (1.0 / max(score, 1e-9))), i) for i, score in enumerate(scores)))
        return [candidates[i] for _, i in keyed]


class PowerOfTwo:
    """The better one of two that are drawn; then the others."""

    def order(self, candidates: Sequence[Candidate], scores: Sequence[float]) -> list[Candidate]:
        two = random.sample(range(len(candidates)), min(2, len(candidates)))
        two.sort(key=lambda i: -scores[i])
        others = sorted(set(range(len(candidates))).difference(two), key=lambda i: -scores[i])
        return [candidates[i] for i in (two[:1] + sorted([*two[1:], *others], key=lambda i: -scores[i]))]


PLUGINS: Final[dict[str, Callable[[], Any]]] = {
    "drain-filter": DrainFilter,
    "predicted-ttft": PredictedTtft,
    "prefix-cache": PrefixCache,
    "queue-depth": QueueDepth,
    "running-requests": RunningRequests,
    "kv-utilisation": KvUtilisation,
    "no-hit-lru": NoHitLru,
    "session-affinity": SessionAffinity,
    "lora-affinity": LoraAffinity,
    "max-score": MaxScore,
    "weighted-random": WeightedRandom,
    "power-of-two": PowerOfTwo,
}
