"""``p2pkv bench route --engines``: the same small trace on real engines and simulated, to see whether the simulation
puts policies into the right order.

The router's own code chooses, and a streamed answer tells when its first token came. What the simulation has to know of
the engines is measured on them first: how quickly they prefill, and how quickly one gets what another one has.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import statistics
import time
from collections.abc import Sequence
from typing import Final

import msgspec

from p2pkv.bench import report
from p2pkv.bench.progress import Progress
from p2pkv.bench.report import Claim, Report, Row, at_most
from p2pkv.bench.route import OURS, WEIGHTS, Engines, simulate, weights
from p2pkv.bench.trace import Request
from p2pkv.config import Config, Router
from p2pkv.errors import Unavailable
from p2pkv.index.vllm_hashes import pack_tokens
from p2pkv.scheduler.choice import Chooser, cache_of
from p2pkv.scheduler.endpoint import Endpoint
from p2pkv.scheduler.engine_client import FAILURES, EngineClient
from p2pkv.scheduler.fleet import Fleet
from p2pkv.scheduler.observer import Observer
from p2pkv.scheduler.policy import Policy
from p2pkv.scheduler.predict import NOTHING, PrefixMatch
from p2pkv.scheduler.tokens import COMPLETIONS, Tokenizing
from p2pkv.scheduler.traffic import RoutedRequest, Traffic

ROUND_ROBIN: Final = "round robin"
POLICIES: Final = (ROUND_ROBIN, WEIGHTS, OURS)
LOAD: Final = 0.6
"""Of the engines' time, where everything cached is found."""
ROUNDS: Final = 2
"""Of each policy, in turn."""
TALKS: Final = (1, 1, 2, 2, 6)
"""Blocks of their first prompts."""
TURNS: Final = 3
CALIBRATED_TOKENS: Final = 1_040
KNOWN_S: Final = 30.0
TOKEN_IDS: Final = (3, 1_000)
"""Every model has these."""
SAME: Final = 0.1
"""Policies whose times differ by less are taken for equal."""


class Compared(Row, frozen=True, kw_only=True):
    """Seconds until the first token with one policy, on the engines and simulated."""

    policy: str
    requests: int
    real_mean_s: float | None
    real_p90_s: float | None
    simulated_mean_s: float | None
    simulated_p90_s: float | None


class Calibrated(Row, frozen=True, kw_only=True):
    """What was measured of the engines. ``pull_gb_s``: in 10^9 bytes."""

    replicas: int
    block_tokens: int
    token_bytes: float
    prefill_tokens_s: float | None
    pull_gb_s: float | None


def small_trace(seed: int = 1) -> list[Request]:
    """Talks that grow, of different lengths. A second is the time between two requests."""
    rng = random.Random(seed)
    number = itertools.count()
    talks = [[next(number) for _ in range(blocks)] for blocks in TALKS]
    turns = [talk for talk in range(len(TALKS)) for _ in range(TURNS)]
    rng.shuffle(turns)
    requests, at_s = [], 0.0
    for talk in turns:
        requests.append(Request(at_s, list(talks[talk])))
        talks[talk].append(next(number))
        at_s += rng.expovariate(1.0)
    return requests


def run(*, urls: Sequence[str], settings: Config, progress: Progress | None = None) -> Report:
    """Calibrate, play the trace with each policy, and simulate the same.

    Raises:
        Unavailable: an engine does not answer, or the cell does not tell what it has.
    """
    rows, claims = asyncio.run(_run(urls, settings, progress or Progress()))
    return report.make_report("route", rows, claims, quick=False)


async def _run(urls: Sequence[str], settings: Config, progress: Progress) -> tuple[list[Row], list[Claim]]:
    async with EngineClient() as client:
        observer = Observer(settings)
        fleet = Fleet(urls, client, vitals=observer.vitals)
        await observer.start()
        fleet.start()
        try:
            played = _Played(observer, fleet, client)
            await played.chooser(Policy()).wait_informed()
            if len(fleet.usable("")) < max(2, len(urls)):
                raise Unavailable("not all engines answer", engines=", ".join(urls), hint="Two are needed at least.")
            engines, calibrated = await played.calibrate()
            progress.say(f"{engines.tokens_per_s:,.0f} tokens a second each, pulls {engines.link_gb_s:.2f} GB/s")
            trace = small_trace()
            new = len({block for request in trace for block in request.chain})
            needed_s = new * engines.block_tokens / engines.tokens_per_s / engines.replicas
            speed = trace[-1].at_s * LOAD / needed_s
            real: dict[str, list[float]] = {name: [] for name in POLICIES}
            for turn, name in itertools.product(range(ROUNDS), POLICIES):
                times = await played.play(trace, speed, name, engines.block_tokens)
                progress.say(f"{name}, round {turn + 1} of {ROUNDS}: {statistics.fmean(times):.2f} s")
                real[name] += times
        finally:
            await fleet.stop()
            await observer.stop()
    rows: list[Row] = [calibrated]
    for name in POLICIES:
        simulated = simulate(trace, speed, name, engines).ttfts
        rows.append(
            Compared(
                policy=name,
                requests=len(real[name]),
                real_mean_s=report.rounded(statistics.fmean(real[name])),
                real_p90_s=report.rounded(report.percentile(real[name], 90)),
                simulated_mean_s=report.rounded(statistics.fmean(simulated)),
                simulated_p90_s=report.rounded(report.percentile(simulated, 90)),
            )
        )
    return rows, [claim([row for row in rows if isinstance(row, Compared)])]


def claim(rows: Sequence[Compared]) -> Claim:
    """Pairs of policies that the engines put into another order than the simulation."""
    wrong = 0
    for one, other in itertools.combinations(rows, 2):
        real = _order(one.real_mean_s, other.real_mean_s)
        wrong += real * _order(one.simulated_mean_s, other.simulated_mean_s) < 0
    return at_most("route.order", wrong, 0, "pairs", "policies in another order than simulated, by mean time")


def _order(one: float | None, other: float | None) -> int:
    one, other = one or 0.0, other or 0.0
    return 0 if abs(one - other) <= SAME * max(one, other) else 1 if one > other else -1


class _Played:
    def __init__(self, observer: Observer, fleet: Fleet, client: EngineClient) -> None:
        self._observer, self._fleet, self._client = observer, fleet, client
        self._model = ""
        self._prompts = itertools.count(time.time_ns())  # nobody has seen them

    def chooser(self, policy: Policy) -> Chooser:
        return Chooser(self._observer, self._fleet, policy, Tokenizing(self._client))

    async def calibrate(self) -> tuple[Engines, Calibrated]:
        """Each engine computes a prompt, and the next one pulls it."""
        all_ = self._fleet.usable("")
        self._model = next(iter(all_[0].models))
        await asyncio.gather(*(self._ask(each, self._tokens([next(self._prompts)], 64)) for each in all_))
        computed, pulled, match = [], [], NOTHING
        for i, engine in enumerate(all_):
            tokens = self._tokens([next(self._prompts)], CALIBRATED_TOKENS)
            computed.append(len(tokens) / await self._ask(engine, tokens))
            match = await self._known(engine, tokens)
            pulled.append(await self._ask(all_[i - 1], tokens))
        pace = statistics.median(computed)
        held = match.reach * match.block_tokens
        rest_s = (CALIBRATED_TOKENS - held) / pace
        pull_s = max(1e-3, statistics.median(pulled) - rest_s)
        pull_gb_s = held * match.token_bytes / pull_s / 1e9
        engines = Engines(len(all_), pace, round(match.token_bytes), 1 << 20, pull_gb_s, match.block_tokens)
        calibrated = Calibrated(
            replicas=len(all_),
            block_tokens=match.block_tokens,
            token_bytes=match.token_bytes,
            prefill_tokens_s=report.rounded(pace),
            pull_gb_s=report.rounded(pull_gb_s),
        )
        return engines, calibrated

    async def play(self, trace: Sequence[Request], speed: float, name: str, block_tokens: int) -> list[float]:
        """Seconds until the first token of each request."""
        traffic = Traffic(self.chooser(weights() if name == WEIGHTS else Policy()), Router())
        salt, turn, began = next(self._prompts), itertools.count(), time.monotonic()

        async def one(request: Request) -> float:
            await asyncio.sleep(began + request.at_s / speed - time.monotonic())
            asked_at = time.monotonic()
            tokens = [token for block in request.chain for token in self._tokens([salt, block], block_tokens)]
            tokens += self._tokens([salt, -1], 16)
            if name == ROUND_ROBIN:
                all_ = self._fleet.usable("")
                await self._ask(all_[next(turn) % len(all_)], tokens)
                return time.monotonic() - asked_at
            with RoutedRequest(traffic) as routed:
                routed.add(self._body(tokens))
                await routed.choose(COMPLETIONS, {})
                routed.go_to(routed.order[0])
                await self._ask(routed.order[0].endpoint, tokens, routed)
            return time.monotonic() - asked_at

        return await asyncio.gather(*map(one, trace))

    def _body(self, tokens: list[int]) -> bytes:
        return msgspec.json.encode({"model": self._model, "prompt": tokens, "max_tokens": 1, "stream": True})

    async def _ask(self, engine: Endpoint, tokens: list[int], routed: RoutedRequest | None = None) -> float:
        """Seconds until the first token."""
        data, began = self._body(tokens), time.monotonic()
        try:
            answer = await self._client.send(
                f"{engine.url}/v1/completions", data, [("content-type", "application/json")]
            )
            async with answer:
                answer.raise_for_status()
                first = await answer.content.readany()
                took_s = time.monotonic() - began
                if routed is not None:
                    routed.answered(answer.status)
                    routed.came(first)
                await answer.read()
        except FAILURES as error:
            raise Unavailable("an engine does not answer", engine=engine.url, reason=str(error)) from error
        return took_s

    async def _known(self, engine: Endpoint, tokens: list[int]) -> PrefixMatch:
        """Wait until the cell knows who has a prompt."""
        cache, until = cache_of([engine], {"model": self._model}), time.monotonic() + KNOWN_S
        while time.monotonic() < until:
            found = self._observer.look(cache, pack_tokens(tokens))
            if found.keys and found.reach == len(found.keys):
                await asyncio.sleep(0.5)  # the agents hear it at the same time
                return found
            await asyncio.sleep(0.05)
        hint = "Name an agent of the engines' cell with --seed, and attach the engines to theirs (docs/engines.md)."
        raise Unavailable("no agent has what an engine has computed", engine=engine.url, hint=hint)

    @staticmethod
    def _tokens(of: list[int], count: int) -> list[int]:
        rng = random.Random(str(of))
        return [rng.randrange(*TOKEN_IDS) for _ in range(count)]
