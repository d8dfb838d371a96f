"""``p2pkv bench route``: simulates routing policies on a request trace, with the same arrivals for each policy.

Simulated engines prefill one prompt at a time at a fixed rate, cache computed and fetched blocks with LRU eviction, and
fetch from each other. The router's own policies run the production code. Every policy knows immediately which engine
holds, or is about to hold, each block. A block can be fetched once it has been computed. Decoding is not simulated.
"""

from __future__ import annotations

import heapq
import itertools
import re
import zlib
from bisect import bisect_right
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from p2pkv.bench.harness import report
from p2pkv.bench.harness.progress import Progress
from p2pkv.bench.harness.report import Report, Row, Target, at_most
from p2pkv.bench.harness.trace import Request, read
from p2pkv.bench.route import pick_cost
from p2pkv.errors import InvalidArgument
from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.engines.load import EngineLoad
from p2pkv.scheduler.engines.read_rates import ReadRates, SourceSpeed
from p2pkv.scheduler.plugins import Candidate
from p2pkv.scheduler.plugins import Request as PluginRequest
from p2pkv.scheduler.policy.config_file import PickerConfig, Plugin, Profile, Reference
from p2pkv.scheduler.policy.pipeline import RoutingPolicy
from p2pkv.scheduler.routing.predict import PrefixMatch, predict

OURS: Final = "ours"
OURS_NO_PULLS: Final = "ours, no pulls"
WEIGHTS: Final = "prefix and queue"


class SimulatedEngines(NamedTuple):
    """Parameters of the simulated engines. ``cache_blocks`` and ``link_gb_s`` (10^9 bytes/s) are per engine."""

    replicas: int = 8
    tokens_per_s: float = 10_000.0
    token_bytes: int = 128 << 10
    cache_blocks: int = 2_000
    link_gb_s: float = 12.5
    block_tokens: int = 512


DEFAULT: Final = SimulatedEngines()


class RouteRow(Row, frozen=True, kw_only=True):
    """Result row for one routing policy's TTFT at one request rate. ``computed_percent`` is the percentage of prompt
    tokens that were prefilled instead of being served from cache.
    """

    trace: str
    policy: str
    speed: float
    requests: int
    mean_s: float | None
    p50_s: float | None
    p99_s: float | None
    computed_percent: float | None


class _SimulatedEngine:
    def __init__(self, number: int, engines: SimulatedEngines) -> None:
        self.endpoint = Endpoint(f"http://engine-{number}", number + 2)
        self.endpoint.pace.token_s = 1.0 / engines.tokens_per_s
        self.endpoint.reads = ReadRates(SourceSpeed(engines.link_gb_s * 1e9))
        self.cache: OrderedDict[int, float] = OrderedDict()  # block -> time at which it is available
        self.free_at = 0.0
        self.waiting: deque[float] = deque()  # prefill start time of each queued request
        self.capacity = engines.cache_blocks

    def held(self, chain: Sequence[int]) -> int:
        """Return the number of leading blocks of ``chain`` that this engine caches."""
        return next((i for i, block in enumerate(chain) if block not in self.cache), len(chain))

    def ready(self, chain: Sequence[int], held: int, now: float) -> int:
        """Return how many of the first ``held`` blocks of ``chain`` the simulated engine has finished computing at time
        ``now``.
        """
        return bisect_right(chain, now, hi=held, key=self.cache.__getitem__)

    def keep(self, chain: Sequence[int], at: float) -> None:
        for block in reversed(chain):  # so that the end of a chain is evicted first
            self.cache.setdefault(block, at)
            self.cache.move_to_end(block)
        while len(self.cache) > self.capacity:
            self.cache.popitem(last=False)


PickFunction = Callable[[Request, PluginRequest, list[Candidate], list[_SimulatedEngine]], int]


def run(
    *,
    traces: Sequence[Path],
    speeds: Sequence[float] = (1.0, 2.0, 4.0),
    policies: Sequence[str] = (),
    engines: SimulatedEngines = DEFAULT,
    quick: bool = False,
    progress: Progress | None = None,
) -> Report:
    """Simulate the given routing policies (all by default) on each trace at each speed.

    Raises:
        InvalidArgument: no trace is given, a trace is unreadable, or a policy is unknown.
    """
    progress = progress or Progress()
    if not traces:
        raise InvalidArgument("no trace was given", hint="Create one with p2pkv record; see docs/eviction.md.")
    names = list(dict.fromkeys(map(_resolve_policy, policies))) or list(CHOOSERS)
    rows: list[RouteRow] = []
    targets: list[Target] = [pick_cost.measure()]
    for trace in traces:
        requests = read(trace)[: 500 if quick else None]
        title = trace.name.partition(".")[0]
        for speed in speeds:
            these = {}
            for name in names:
                progress.step(f"{trace.name}, {speed:g} x, {name}", 0, 1)
                these[name] = _row(title, name, speed, simulate(requests, speed, name, engines))
            rows += these.values()
            targets += _check_targets(title, speed, these)
    return report.make_report("route", rows, targets, quick=quick)


def _resolve_policy(policy: str) -> str:
    """Resolve a policy's command-line spelling, such as ``round-robin`` or ``ours-no-pulls``, to its name."""
    typed = {re.sub(r"[\W_]+", "-", name): name for name in CHOOSERS}
    found = typed.get(re.sub(r"[\W_]+", "-", policy.strip().lower()))
    if found is None:
        raise InvalidArgument("unknown routing policy", policy=policy, hint=f"Choose from {', '.join(typed)}.")
    return found


def _check_targets(trace: str, speed: float, rows: dict[str, RouteRow]) -> list[Target]:
    others = [row for name, row in rows.items() if name not in (OURS, OURS_NO_PULLS)]
    if OURS not in rows or not others:
        return []
    targets = []
    for what in "mean", "p99":
        times = [float(getattr(row, f"{what}_s") or 0.0) for row in (rows[OURS], *others)]
        text = f"{what} TTFT vs. the best other policy"
        found = report.ratio(times[0], min(times[1:]))
        targets.append(at_most(f"route.{trace}.{speed:g}x.{what}", found, 1.0, "x", text))
    return targets


class SimulationResult(NamedTuple):
    """The result of one routing simulation: each request's TTFT in seconds, and the tokens computed and requested."""

    ttfts: list[float]
    computed: int
    requested: int


def simulate(requests: Sequence[Request], speed: float, name: str, engines: SimulatedEngines) -> SimulationResult:
    """Simulate a trace with the policy ``name`` from :data:`CHOOSERS`."""
    choose = CHOOSERS[name]()
    all_engines = [_SimulatedEngine(number, engines) for number in range(engines.replicas)]
    first_tokens: list[
        tuple[float, int, int, int]
    ] = []  # heap of (first token time, engine, request ID, tokens computed)
    ttfts: list[float] = []
    computed = requested = 0
    pulls = name != OURS_NO_PULLS
    for request in requests:
        now = request.at_s / speed
        while first_tokens and first_tokens[0][0] <= now:
            at, engine_index, sent, tokens = heapq.heappop(first_tokens)
            all_engines[engine_index].endpoint.pace.end(sent, at, tokens)
        total = len(request.chain) * engines.block_tokens
        held = [engine.held(request.chain) for engine in all_engines]
        for engine in all_engines:
            while engine.waiting and engine.waiting[0] <= now:
                engine.waiting.popleft()
            engine.endpoint.load = EngineLoad(waiting=len(engine.waiting))
        reach = (
            max(each.ready(request.chain, n, now) for each, n in zip(all_engines, held, strict=True)) if pulls else 0
        )
        nodes = {engine.endpoint.node: (n, (0, n, 0, 0)) for engine, n in zip(all_engines, held, strict=True)}
        match = PrefixMatch(reach, request.chain, engines.block_tokens, engines.token_bytes, nodes)
        query = PluginRequest("m", total, len(request.chain), now=now)
        candidates = predict([engine.endpoint for engine in all_engines], query, match)
        number = choose(request, query, candidates, all_engines)
        picked, candidate = all_engines[number], candidates[number]
        # Under every routing policy, agents fetch blocks when that is faster than recomputing them.
        cached = candidate.local + candidate.pulled
        begins = max(picked.free_at, now + candidate.read_s)
        compute = max(total - cached, engines.block_tokens)
        ends = begins + compute / engines.tokens_per_s
        picked.free_at = ends
        picked.waiting.append(begins)
        sent = picked.endpoint.pace.begin(now, compute / engines.tokens_per_s)
        heapq.heappush(first_tokens, (ends, number, sent, 0))
        picked.keep(request.chain, ends)
        ttfts.append(ends - now)
        computed += compute
        requested += total
    return SimulationResult(ttfts, computed, requested)


def _row(trace: str, name: str, speed: float, result: SimulationResult) -> RouteRow:
    ttfts = result.ttfts
    return RouteRow(
        trace=trace,
        policy=name,
        speed=speed,
        requests=len(ttfts),
        mean_s=report.rounded(sum(ttfts) / len(ttfts)),
        p50_s=report.rounded(report.percentile(ttfts, 50)),
        p99_s=report.rounded(report.percentile(ttfts, 99)),
        computed_percent=report.rounded(100 * result.computed / result.requested),
    )


def _round_robin() -> PickFunction:
    turn = itertools.count()
    return lambda request, query, candidates, engines: next(turn) % len(engines)


def _least_loaded() -> PickFunction:
    return lambda request, query, candidates, engines: min(range(len(engines)), key=lambda i: engines[i].free_at)


def _affinity() -> PickFunction:
    """Build a routing policy that picks an engine by hashing the prompt's second block. The first block is not used,
    because all prompts may share it.
    """
    return lambda request, query, candidates, engines: zlib.crc32(str(request.chain[:2][-1]).encode()) % len(engines)


def _tokens_by_batch() -> PickFunction:
    """Build the LMetric routing policy, which picks the engine with the lowest product of uncached prompt tokens and
    queued requests.
    """

    def choose(
        request: Request, query: PluginRequest, candidates: list[Candidate], engines: list[_SimulatedEngine]
    ) -> int:
        def cost(i: int) -> tuple[float, float]:
            return (query.tokens - candidates[i].local + 1) * (engines[i].endpoint.waiting + 1), engines[i].free_at

        return min(range(len(engines)), key=cost)

    return choose


def _by(policy: RoutingPolicy) -> PickFunction:
    def choose(
        request: Request, query: PluginRequest, candidates: list[Candidate], engines: list[_SimulatedEngine]
    ) -> int:
        first = policy.order(query, candidates)[0]
        policy.picked(query, first)
        return candidates.index(first)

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
