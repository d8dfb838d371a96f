"""The routing policies that ``p2pkv bench route`` compares. All of them see the router's prediction for each engine."""

from __future__ import annotations

import itertools
import zlib
from collections.abc import Callable
from typing import Final

from p2pkv.bench.harness.trace import Request
from p2pkv.scheduler.plugins import Candidate
from p2pkv.scheduler.plugins import Request as PluginRequest
from p2pkv.scheduler.policy.config_file import PickerConfig, Plugin, Profile, Reference
from p2pkv.scheduler.policy.pipeline import RoutingPolicy

OURS: Final = "ours"
OURS_NO_PULLS: Final = "ours, no pulls"
WEIGHTS: Final = "prefix and queue"

PickFunction = Callable[[Request, PluginRequest, list[Candidate]], Candidate]


def _round_robin() -> PickFunction:
    turn = itertools.count()
    return lambda request, query, candidates: candidates[next(turn) % len(candidates)]


def _least_loaded() -> PickFunction:
    return lambda request, query, candidates: min(candidates, key=lambda each: each.queue_s)


def _affinity() -> PickFunction:
    """Build a routing policy that picks an engine by hashing the prompt's second block. The first block is not used,
    because all prompts may share it.
    """
    return lambda request, query, candidates: candidates[
        zlib.crc32(str(request.chain[:2][-1]).encode()) % len(candidates)
    ]


def _tokens_by_batch() -> PickFunction:
    """Build the LMetric routing policy, which picks the engine with the lowest product of uncached prompt tokens and
    queued requests.
    """
    return lambda request, query, candidates: min(
        candidates, key=lambda each: ((query.tokens - each.local + 1) * (each.endpoint.waiting + 1), each.queue_s)
    )


def _by(policy: RoutingPolicy) -> PickFunction:
    def choose(request: Request, query: PluginRequest, candidates: list[Candidate]) -> Candidate:
        first = policy.order(query, candidates)[0]
        policy.picked(query, first)
        return first

    return choose


def weights() -> RoutingPolicy:
    """Build a routing policy with llm-d's scorer weights: 3 for the prefix cache scorer and 2 for the queue depth
    scorer.
    """
    names = {"prefix-cache": 3.0, "queue-depth": 2.0, "max-score": 1.0}
    profile = Profile("default", [Reference(name, weight) for name, weight in names.items()])
    return RoutingPolicy(
        PickerConfig([Plugin(name) for name in names], "llm-d.ai/v1", "EndpointPickerConfig", [profile])
    )


CHOOSERS: Final[dict[str, Callable[[], PickFunction]]] = {
    "round robin": _round_robin,
    "least loaded": _least_loaded,
    "affinity": _affinity,
    WEIGHTS: lambda: _by(weights()),
    "tokens x batch": _tokens_by_batch,
    OURS_NO_PULLS: lambda: _by(RoutingPolicy()),
    OURS: lambda: _by(RoutingPolicy()),
}
