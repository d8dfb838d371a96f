"""The router's plugin interface, and its built-in filters, scorers and pickers. This module performs no I/O.

A plugin implements one of the protocols :class:`Filter`, :class:`Preference`, :class:`Scorer` or :class:`Picker`. To
add a built-in plugin, define its class here and register it in :data:`PLUGINS`. The names in ``__all__`` are public.
"""

from __future__ import annotations

import random
import zlib
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, Final, NamedTuple, Protocol
from weakref import WeakKeyDictionary

import xxhash

from p2pkv.query.scoring import WEIGHTS
from p2pkv.scheduler.engines.endpoint import Endpoint

__all__ = [
    "PLUGINS",
    "WEIGHTS",
    "Candidate",
    "DrainFilter",
    "Endpoint",
    "Filter",
    "KvUtilisation",
    "LoraAffinity",
    "MaxScore",
    "NoHitLru",
    "Picker",
    "PowerOfTwo",
    "PredictedTtft",
    "Preference",
    "PrefixCache",
    "QueueDepth",
    "Request",
    "RunningRequests",
    "Scorer",
    "SessionAffinity",
    "WeightedRandom",
]

SESSIONS_MAX: Final = 100_000
BEHIND: Final = 2.0
"""Multiplier that converts an engine's queue length into the estimated number of requests that a new prefill delays.
For each queued request, one additional request is expected to arrive during the prefill.
"""
WAITING_SLACK: Final = 2
"""Number of requests, beyond those that wait at an engine, that extra work there is assumed to delay. Without this
limit, one engine's growing queue would make a move to an idle engine look ever more expensive.
"""
RUNNING_SLACK: Final = 4
"""Number of running requests by which an engine may exceed the least loaded engine before its routing score is
penalized.
"""
RUNNING_TOKENS: Final = 32
"""Routing cost of each excess running request on an engine, expressed as an equivalent number of prefill tokens. The
cost reflects that every running request slows each decode step.

The number of excess requests is ``running - least_running - RUNNING_SLACK``, where ``least_running`` is the lowest
count among the candidate engines.
"""
TIE_S: Final = 1e-6


class Request(NamedTuple):
    """The properties of an inference request that plugins can use.

    Attributes:
        tokens: the prompt's length, counted or estimated.
        blocks: the prompt's length in blocks, or 0 if nothing is known about its cached prefix.
        session: a hash of the session id, or "".
        now: the monotonic time of the routing decision, in seconds.
        headers: the request's HTTP headers, with lower-case names.
    """

    model: str
    tokens: int
    blocks: int = 0
    session: str = ""
    now: float = 0.0
    headers: Mapping[str, str] = MappingProxyType({})


def session_hash(session_id: str) -> str:
    """Return the value of :attr:`Request.session` for a session ID."""
    return xxhash.xxh3_64_hexdigest(session_id.encode(errors="replace"))


class Candidate(NamedTuple):
    """An engine that could serve a request, with the router's predictions for that engine. Times are in seconds.

    Attributes:
        local: the number of prompt tokens that are cached on the engine's node.
        by_tier: the number of cached prefix blocks in each of the node's tiers: HBM, DRAM, SSD, SHARED.
        pulled: the number of prompt tokens that the engine's agent would fetch from peers or shared storage.
        read_s: the time to fetch the ``pulled`` tokens and to read cached blocks from the node's own disk.
        queue_s: the time that the request would wait in the engine's queue.
        prefill_s: the time to prefill the remaining tokens.
        token_s: the engine's prefill time per token.
        move_s: the time that must be saved to justify copying the cached prefix to this engine.
        memory_s: the time until running requests have freed enough GPU memory for this one.
    """

    endpoint: Endpoint
    local: int
    by_tier: tuple[int, int, int, int]
    pulled: int
    read_s: float
    queue_s: float
    prefill_s: float
    token_s: float
    move_s: float = 0.0
    memory_s: float = 0.0

    @property
    def ttft_s(self) -> float:
        """The predicted time to first token (TTFT), in seconds."""
        return self.memory_s + self.queue_s + self.read_s + self.prefill_s


class Filter(Protocol):
    """A plugin that excludes engines from serving a request. If the plugin excludes every engine, its result is ignored
    for that request.
    """

    def keep(self, request: Request, engines: Sequence[Endpoint]) -> Sequence[Endpoint]: ...


class Preference(Protocol):
    """A plugin that selects the candidate engines to try first. The other candidates remain as fallbacks. An empty
    selection has no effect.
    """

    def prefer(self, request: Request, candidates: Sequence[Candidate]) -> Sequence[Candidate]: ...


class Scorer(Protocol):
    """A plugin that scores each candidate engine from 0 (worst) to 1 (best).

    If the plugin defines a method ``picked(request, candidate)``, the router calls that method whenever a request is
    sent to an engine.
    """

    def score(self, request: Request, candidates: Sequence[Candidate]) -> list[float]: ...


class Picker(Protocol):
    """A plugin that turns the candidates' scores into the order in which they are tried."""

    def order(self, candidates: Sequence[Candidate], scores: Sequence[float]) -> list[Candidate]: ...


class DrainFilter:
    """Excludes engines whose agent is draining, because their node is about to shut down."""

    def keep(self, request: Request, engines: Sequence[Endpoint]) -> Sequence[Endpoint]:
        return [each for each in engines if not each.draining]


class PredictedTtft:
    """Scores engines by predicted TTFT, plus the delay that the request's prefill causes for other requests.

    This minimizes latency while the engines are idle, and saves prefill work while they are busy.
    """

    def score(self, request: Request, candidates: Sequence[Candidate]) -> list[float]:
        # Averaged over only two engines, one engine's queue would raise the value of its cache as fast as its cost.
        waiting = [each.endpoint.waiting for each in candidates]
        usual = sum(waiting) / max(len(candidates), BEHIND + 1)
        unavoidable_s = min(each.prefill_s for each in candidates)
        least_move_s = min(candidate.move_s for candidate in candidates)
        running = [each.endpoint.running for each in candidates]
        unpenalized = min(running) + RUNNING_SLACK
        costs = [
            each.queue_s
            + each.memory_s
            + each.read_s  # does not delay other requests
            + each.prefill_s
            + (each.move_s - least_move_s)
            + unavoidable_s * BEHIND * usual
            + (each.prefill_s - unavoidable_s) * (BEHIND * min(usual, queued + WAITING_SLACK))
            + max(0.0, batch - unpenalized) * RUNNING_TOKENS * each.token_s
            + batch * TIE_S
            for each, queued, batch in zip(candidates, waiting, running, strict=True)
        ]
        best = min(costs)
        return [best / cost for cost in costs]


class PrefixCache:
    """Scores engines by the fraction of the prompt that their node has cached, weighted by tier."""

    def score(self, request: Request, candidates: Sequence[Candidate]) -> list[float]:
        blocks = max(1, request.blocks)
        return [sum(w * n for w, n in zip(WEIGHTS, each.by_tier, strict=True)) / blocks for each in candidates]


class QueueDepth:
    """Prefers the engines with the fewest waiting requests."""

    def score(self, request: Request, candidates: Sequence[Candidate]) -> list[float]:
        return fewest_first([each.endpoint.waiting for each in candidates])


class RunningRequests:
    """Prefers the engines with the fewest running and waiting requests."""

    def score(self, request: Request, candidates: Sequence[Candidate]) -> list[float]:
        return fewest_first([each.endpoint.running + each.endpoint.waiting for each in candidates])


def fewest_first(counts: Sequence[float]) -> list[float]:
    """Normalize counts to scores, from 1 for the smallest count to 0 for the largest. This matches llm-d's
    normalization, so scorer weights from llm-d configurations keep their meaning.
    """
    least, most = min(counts), max(counts)
    return [1.0 - (each - least) / ((most - least) or 1.0) for each in counts]


class KvUtilisation:
    """Prefers the engines with the lowest KV cache utilization."""

    def score(self, request: Request, candidates: Sequence[Candidate]) -> list[float]:
        return [max(0.0, 1.0 - each.endpoint.load.kv_usage) for each in candidates]


class NoHitLru:
    """For a prompt without a cache hit, prefers the engine that least recently received such a prompt. This spreads new
    prefixes across the engines.
    """

    def __init__(self) -> None:
        self._used: WeakKeyDictionary[Endpoint, float] = WeakKeyDictionary()

    def score(self, request: Request, candidates: Sequence[Candidate]) -> list[float]:
        if len(candidates) < 2 or any(each.local for each in candidates):
            return [0.5] * len(candidates)
        ranks = sorted(candidates, key=lambda each: self._used.get(each.endpoint, float("-inf")))
        place = {each.endpoint: i for i, each in enumerate(ranks)}
        return [1.0 - place[each.endpoint] / (len(ranks) - 1) for each in candidates]

    def picked(self, request: Request, candidate: Candidate) -> None:
        if not candidate.local:
            self._used[candidate.endpoint] = request.now


class SessionAffinity:
    """Prefers the engine that received the previous request of the same session."""

    def __init__(self) -> None:
        self._at: OrderedDict[str, str] = OrderedDict()

    def score(self, request: Request, candidates: Sequence[Candidate]) -> list[float]:
        at = self._at.get(request.session) if request.session else None
        return [float(each.endpoint.name == at) for each in candidates]

    def picked(self, request: Request, candidate: Candidate) -> None:
        if request.session:
            self._at[request.session] = candidate.endpoint.name
            self._at.move_to_end(request.session)
            if len(self._at) > SESSIONS_MAX:
                self._at.popitem(last=False)


class LoraAffinity:
    """Scores each engine by a hash of the LoRA adapter name and the engine URL, so that requests for an adapter go to
    the same few engines.
    """

    def score(self, request: Request, candidates: Sequence[Candidate]) -> list[float]:
        served = [each.endpoint.models.get(request.model) for each in candidates]
        if not any(model is not None and model.parent for model in served):
            return [0.5] * len(candidates)
        return [zlib.crc32(f"{request.model} {each.endpoint.url}".encode()) / 0xFFFFFFFF for each in candidates]


class MaxScore:
    """Orders candidates by descending score, and breaks ties at random."""

    def order(self, candidates: Sequence[Candidate], scores: Sequence[float]) -> list[Candidate]:
        keyed = sorted(((-score, random.random(), i) for i, score in enumerate(scores)))
        return [candidates[i] for _, _, i in keyed]


class WeightedRandom:
    """Orders candidate engines by weighted random sampling, with probabilities proportional to their scores. If all
    scores are 0, the order is uniformly random.
    """

    def order(self, candidates: Sequence[Candidate], scores: Sequence[float]) -> list[Candidate]:
        keyed = sorted(((random.expovariate(max(score, 1e-9)), i) for i, score in enumerate(scores)))
        return [candidates[i] for _, i in keyed]


class PowerOfTwo:
    """Orders candidates by the power-of-two-choices rule: the higher-scoring of two random candidates comes first, and
    all others follow by descending score.
    """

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
    "kv-utilization": KvUtilisation,
    "no-hit-lru": NoHitLru,
    "session-affinity": SessionAffinity,
    "lora-affinity": LoraAffinity,
    "max-score": MaxScore,
    "weighted-random": WeightedRandom,
    "power-of-two": PowerOfTwo,
}
