"""The routing policies that ``p2pkv bench route`` compares. All of them see the router's prediction for each engine."""

from __future__ import annotations

import itertools
import zlib
from collections.abc import Callable, Sequence
from typing import Final

from p2pkv.scheduler.plugins import Candidate, Request, Scorer
from p2pkv.scheduler.policy.config_file import PickerConfig, Plugin, Profile, Reference
from p2pkv.scheduler.policy.pipeline import RoutingPolicy

ROUTER: Final = "p2pkv"
ROUTER_NO_PULLS: Final = "p2pkv, no pulls"
JSON_NAMES: Final = {ROUTER: "ours", ROUTER_NO_PULLS: "ours, no pulls"}
"""The released names of these policies, which JSON keeps and ``--policy`` accepts."""
WEIGHTS: Final = "prefix and queue"


class _RoundRobin:
    def __init__(self) -> None:
        self._turns = itertools.count()

    def score(self, request: Request, candidates: Sequence[Candidate]) -> list[float]:
        return _only(next(self._turns), candidates)


class _LeastLoaded:
    def score(self, request: Request, candidates: Sequence[Candidate]) -> list[float]:
        return [1.0 / (1.0 + each.queue_s) for each in candidates]


class _Affinity:
    def score(self, request: Request, candidates: Sequence[Candidate]) -> list[float]:
        return _only(zlib.crc32(request.session.encode()), candidates)


class _TokensByBatch:
    """The LMetric policy: the lowest product of uncached prompt tokens and requests at the engine."""

    def score(self, request: Request, candidates: Sequence[Candidate]) -> list[float]:
        return [
            1.0 / ((request.tokens - each.local + 1) * (each.endpoint.waiting + each.endpoint.running + 1))
            for each in candidates
        ]


def _only(number: int, candidates: Sequence[Candidate]) -> list[float]:
    return [float(at == number % len(candidates)) for at in range(len(candidates))]


def _scored_by(scorer: Scorer) -> RoutingPolicy:
    policy = RoutingPolicy()
    policy.scorers, policy.by_cache_and_load = [(scorer, 1.0)], False
    return policy


def weights() -> RoutingPolicy:
    """Build a routing policy with llm-d's scorer weights: 3 for the prefix cache scorer and 2 for the queue depth
    scorer.
    """
    names = {"prefix-cache": 3.0, "queue-depth": 2.0, "max-score": 1.0}
    profile = Profile("default", [Reference(name, weight) for name, weight in names.items()])
    return RoutingPolicy(
        PickerConfig([Plugin(name) for name in names], "llm-d.ai/v1", "EndpointPickerConfig", [profile])
    )


CHOOSERS: Final[dict[str, Callable[[], RoutingPolicy]]] = {
    "round robin": lambda: _scored_by(_RoundRobin()),
    "least loaded": lambda: _scored_by(_LeastLoaded()),
    "affinity": lambda: _scored_by(_Affinity()),
    WEIGHTS: weights,
    "tokens x batch": lambda: _scored_by(_TokensByBatch()),
    ROUTER_NO_PULLS: RoutingPolicy,
    ROUTER: RoutingPolicy,
}
