"""``p2pkv bench route``: ways to choose an engine, on a trace of requests, with the same arrivals for each.

A simulation: engines compute prompts one after another at one pace, keep what they have computed or pulled until it has
to go (LRU), and pull from each other. The router's own policies choose by the router's own code; all know at once who
holds what, or is about to. A block can be pulled once it has been computed. Generation is not simulated.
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

from p2pkv.bench import report, route_pick
from p2pkv.bench.progress import Progress
from p2pkv.bench.report import Claim, Report, Row, at_most
from p2pkv.bench.trace import Request, read
from p2pkv.errors import InvalidArgument
from p2pkv.scheduler.endpoint import Endpoint
from p2pkv.scheduler.load import Load
from p2pkv.scheduler.plugins import Candidate
from p2pkv.scheduler.plugins import Request as Asked
from p2pkv.scheduler.policy import PickerConfig, Plugin, Policy, Profile, Reference
from p2pkv.scheduler.predict import PrefixMatch, predict
from p2pkv.scheduler.reads import Rate, Reads

OURS: Final = "ours"
ALONE: Final = "ours, no pulls"
WEIGHTS: Final = "prefix and queue"


class Engines(NamedTuple):
    """What is simulated. ``cache_blocks``: of each. ``link_gb_s``: likewise, in 10^9 bytes."""

    replicas: int = 8
    tokens_per_s: float = 10_000.0
    token_bytes: int = 128 << 10
    cache_blocks: int = 2_000
    link_gb_s: float = 12.5
    block_tokens: int = 512


DEFAULT: Final = Engines()


class Routed(Row, frozen=True, kw_only=True):
    """One policy at one load. ``computed``: of all tokens that were asked for."""

    trace: str
    policy: str
    speed: float
    requests: int
    mean_s: float | None
    p50_s: float | None
    p99_s: float | None
    computed_percent: float | None


class _Engine:
    def __init__(self, number: int, engines: Engines) -> None:
        self.endpoint = Endpoint(f"http://engine-{number}", number + 2)
        self.endpoint.pace.token_s = 1.0 / engines.tokens_per_s
        self.endpoint.reads = Reads(Rate(engines.link_gb_s * 1e9))
        self.cache: OrderedDict[int, float] = OrderedDict()  # and from when on each is there
        self.free_at = 0.0
        self.waiting: deque[float] = deque()  # when each one's computing begins
        self.most = engines.cache_blocks

    def held(self, chain: Sequence[int]) -> int:
        """Blocks from the beginning that are here."""
        return next((i for i, block in enumerate(chain) if block not in self.cache), len(chain))

    def ready(self, chain: Sequence[int], held: int, now: float) -> int:
        """Of these, the ones that have been computed."""
        return bisect_right(chain, now, hi=held, key=self.cache.__getitem__)

    def keep(self, chain: Sequence[int], at: float) -> None:
        for block in reversed(chain):  # ends go first
            self.cache.setdefault(block, at)
            self.cache.move_to_end(block)
        while len(self.cache) > self.most:
            self.cache.popitem(last=False)


Chooser = Callable[[Request, Asked, list[Candidate], list[_Engine]], int]


def run(
    *,
    traces: Sequence[Path],
    speeds: Sequence[float] = (1.0, 2.0, 4.0),
    policies: Sequence[str] = (),
    engines: Engines = DEFAULT,
    quick: bool = False,
    progress: Progress | None = None,
) -> Report:
    """These policies, or all, at each speed of each trace.

    Raises:
        InvalidArgument: there is no trace, it cannot be read, or a policy is not known.
    """
    progress = progress or Progress()
    if not traces:
        raise InvalidArgument("there is no trace", hint="p2pkv record writes one; see docs/eviction.md.")
    names = list(dict.fromkeys(map(_named, policies))) or list(CHOOSERS)
    rows: list[Routed] = []
    claims: list[Claim] = [route_pick.measure()]
    for trace in traces:
        requests = read(trace)[: 500 if quick else None]
        title = trace.name.partition(".")[0]
        for speed in speeds:
            these = {}
            for name in names:
                progress.step(f"{trace.name}, {speed:g} x, {name}", 0, 1)
                these[name] = _row(title, name, speed, simulate(requests, speed, name, engines))
            rows += these.values()
            claims += _claims(title, speed, these)
    return report.make_report("route", rows, claims, quick=quick)


def _named(policy: str) -> str:
    """As it is typed: ``round-robin``, ``ours-no-pulls``."""
    typed = {re.sub(r"[\W_]+", "-", name): name for name in CHOOSERS}
    found = typed.get(re.sub(r"[\W_]+", "-", policy.strip().lower()))
    if found is None:
        raise InvalidArgument("there is no such policy", policy=policy, hint=f"There are {', '.join(typed)}.")
    return found


def _claims(trace: str, speed: float, rows: dict[str, Routed]) -> list[Claim]:
    others = [row for name, row in rows.items() if name not in (OURS, ALONE)]
    if OURS not in rows or not others:
        return []
    claims = []
    for what in "mean", "p99":
        times = [float(getattr(row, f"{what}_s") or 0.0) for row in (rows[OURS], *others)]
        text = f"{what} time to first token, of that of the best other policy"
        found = report.ratio(times[0], min(times[1:]))
        claims.append(at_most(f"route.{trace}.{speed:g}x.{what}", found, 1.0, "x", text))
    return claims


class Played(NamedTuple):
    """Seconds until each first token, and tokens that were computed, and asked for."""

    ttfts: list[float]
    computed: int
    asked: int


def simulate(requests: Sequence[Request], speed: float, name: str, engines: Engines) -> Played:
    """One policy of :data:`CHOOSERS`."""
    choose = CHOOSERS[name]()
    all_ = [_Engine(number, engines) for number in range(engines.replicas)]
    firsts: list[tuple[float, int, int, int]] = []  # when, of whom, its number there, tokens computed
    ttfts: list[float] = []
    computed = asked = 0
    pulls = name != ALONE
    for request in requests:
        now = request.at_s / speed
        while firsts and firsts[0][0] <= now:
            at, whose, sent, tokens = heapq.heappop(firsts)
            all_[whose].endpoint.pace.end(sent, at, tokens)
        total = len(request.chain) * engines.block_tokens
        held = [engine.held(request.chain) for engine in all_]
        for engine in all_:
            while engine.waiting and engine.waiting[0] <= now:
                engine.waiting.popleft()
            engine.endpoint.load = Load(waiting=len(engine.waiting))
        reach = max(each.ready(request.chain, n, now) for each, n in zip(all_, held, strict=True)) if pulls else 0
        nodes = {engine.endpoint.node: (n, (0, n, 0, 0)) for engine, n in zip(all_, held, strict=True)}
        match = PrefixMatch(reach, request.chain, engines.block_tokens, engines.token_bytes, nodes)
        question = Asked("m", total, len(request.chain), now=now)
        candidates = predict([engine.endpoint for engine in all_], question, match)
        number = choose(request, question, candidates, all_)
        picked, candidate = all_[number], candidates[number]
        # Whoever routes: agents pull where that is quicker.
        there = candidate.local + candidate.pulled
        begins = max(picked.free_at, now + candidate.read_s)
        compute = max(total - there, engines.block_tokens)
        ends = begins + compute / engines.tokens_per_s
        picked.free_at = ends
        picked.waiting.append(begins)
        sent = picked.endpoint.pace.begin(now, compute / engines.tokens_per_s)
        heapq.heappush(firsts, (ends, number, sent, 0))
        picked.keep(request.chain, ends)
        ttfts.append(ends - now)
        computed += compute
        asked += total
    return Played(ttfts, computed, asked)


def _row(trace: str, name: str, speed: float, played: Played) -> Routed:
    ttfts = played.ttfts
    return Routed(
        trace=trace,
        policy=name,
        speed=speed,
        requests=len(ttfts),
        mean_s=report.rounded(sum(ttfts) / len(ttfts)),
        p50_s=report.rounded(report.percentile(ttfts, 50)),
        p99_s=report.rounded(report.percentile(ttfts, 99)),
        computed_percent=report.rounded(100 * played.computed / played.asked),
    )


def _round_robin() -> Chooser:
    turn = itertools.count()
    return lambda request, asked, candidates, engines: next(turn) % len(engines)


def _least_loaded() -> Chooser:
    return lambda request, asked, candidates, engines: min(range(len(engines)), key=lambda i: engines[i].free_at)


def _affinity() -> Chooser:
    """By the prompt's beginning, beyond a first block that all may share."""
    return lambda request, asked, candidates, engines: zlib.crc32(str(request.chain[:2][-1]).encode()) % len(engines)


def _tokens_by_batch() -> Chooser:
    """What is left to compute, times the requests that are there (LMetric)."""

    def choose(request: Request, asked: Asked, candidates: list[Candidate], engines: list[_Engine]) -> int:
        def cost(i: int) -> tuple[float, float]:
            return (asked.tokens - candidates[i].local + 1) * (engines[i].endpoint.waiting + 1), engines[i].free_at

        return min(range(len(engines)), key=cost)

    return choose


def _by(policy: Policy) -> Chooser:
    def choose(request: Request, asked: Asked, candidates: list[Candidate], engines: list[_Engine]) -> int:
        first = policy.order(asked, candidates)[0]
        policy.picked(asked, first)
        return candidates.index(first)

    return choose


def weights() -> Policy:
    """As llm-d weighs them: the cached prefix three times, the queue twice."""
    names = {"prefix-cache": 3.0, "queue-depth": 2.0, "max-score": 1.0}
    profile = Profile("default", [Reference(name, weight) for name, weight in names.items()])
    return Policy(PickerConfig([Plugin(name) for name in names], "llm-d.ai/v1", "EndpointPickerConfig", [profile]))


CHOOSERS: Final[dict[str, Callable[[], Chooser]]] = {
    "round robin": _round_robin,
    "least loaded": _least_loaded,
    "affinity": _affinity,
    WEIGHTS: lambda: _by(weights()),
    "tokens x batch": _tokens_by_batch,
    ALONE: lambda: _by(Policy()),
    OURS: lambda: _by(Policy()),
}
