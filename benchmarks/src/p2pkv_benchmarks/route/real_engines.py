"""``p2pkv bench route --engines``: checks that the simulation ranks routing policies as real engines do.

The same small trace runs on real engines and in the simulation. The production router code picks the engine, and TTFT
is measured from the streamed response. The simulation's parameters, prefill rate and fetch throughput, are measured on
the engines first.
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
from p2pkv.bench.report import Report, Row, Target, at_most
from p2pkv.bench.trace import Request
from p2pkv.config import Config, Router
from p2pkv.errors import Unavailable
from p2pkv.index.vllm_hashes import pack_tokens
from p2pkv.scheduler.engines.client import FAILURES, EngineClient
from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.engines.fleet import Fleet
from p2pkv.scheduler.policy.pipeline import RoutingPolicy
from p2pkv.scheduler.requests.body import RequestBody
from p2pkv.scheduler.requests.routes import COMPLETIONS
from p2pkv.scheduler.requests.tokens import RequestTokenizer
from p2pkv.scheduler.routing.observer import Observer
from p2pkv.scheduler.routing.predict import NO_MATCH, PrefixMatch
from p2pkv.scheduler.routing.prompt_reader import cache_of
from p2pkv.scheduler.routing.ranking import EngineRanker
from p2pkv.scheduler.server.request import RoutedRequest
from p2pkv.scheduler.server.traffic import Traffic
from p2pkv_benchmarks.route.engine_model import SimulatedEngines
from p2pkv_benchmarks.route.policies import ROUTER, WEIGHTS, weights
from p2pkv_benchmarks.route.simulation import simulate

ROUND_ROBIN: Final = "round robin"
POLICIES: Final = (ROUND_ROBIN, WEIGHTS, ROUTER)
LOAD: Final = 0.6
"""Engine utilization to aim for when replaying the request trace. The request rate is derived from this value, assuming
that each distinct KV block is computed only once.
"""
ROUNDS: Final = 2
"""Number of times the request trace is replayed with each routing policy. The replays alternate between the policies.
"""
CONVERSATION_BLOCKS: Final = (1, 1, 2, 2, 6)
"""Length in blocks of each conversation's first prompt."""
TURNS: Final = 3
CALIBRATED_TOKENS: Final = 1_040
VISIBLE_TIMEOUT_S: Final = 30.0
TOKEN_IDS: Final = (3, 1_000)
"""Range of token IDs for prompts, low enough to be valid in every model's vocabulary."""
TIE_TOLERANCE: Final = 0.1
"""Relative difference in mean TTFT below which two policies count as tied."""


class ComparisonRow(Row, frozen=True, kw_only=True):
    """Result row for one routing policy's TTFT in seconds, on real engines and in the simulation."""

    policy: str
    requests: int
    real_mean_s: float | None
    real_p90_s: float | None
    simulated_mean_s: float | None
    simulated_p90_s: float | None


class CalibrationRow(Row, frozen=True, kw_only=True):
    """Result row for the measured engine parameters. ``pull_gb_s`` is in 10^9 bytes per second."""

    replicas: int
    block_tokens: int
    token_bytes: float
    prefill_tokens_s: float | None
    pull_gb_s: float | None


def small_trace(seed: int = 1) -> list[Request]:
    """Generate a trace of growing conversations of different lengths, with one request per second on average."""
    rng = random.Random(seed)
    number = itertools.count()
    conversations = [[next(number) for _ in range(blocks)] for blocks in CONVERSATION_BLOCKS]
    turns = [conversation for conversation in range(len(CONVERSATION_BLOCKS)) for _ in range(TURNS)]
    rng.shuffle(turns)
    requests, at_s = [], 0.0
    for conversation in turns:
        requests.append(Request(at_s, list(conversations[conversation])))
        conversations[conversation].append(next(number))
        at_s += rng.expovariate(1.0)
    return requests


def run(*, urls: Sequence[str], settings: Config, progress: Progress | None = None) -> Report:
    """Calibrate the engines, replay the trace with each policy, and simulate the same runs.

    Raises:
        Unavailable: an engine is unreachable, or its blocks do not appear in the cell's index.
    """
    rows, targets = asyncio.run(_run(urls, settings, progress or Progress()))
    return report.make_report("route", rows, targets, quick=False)


async def _run(urls: Sequence[str], settings: Config, progress: Progress) -> tuple[list[Row], list[Target]]:
    async with EngineClient() as client:
        observer = Observer(settings)
        fleet = Fleet(urls, client, node_stats=observer.node_stats)
        await observer.start()
        fleet.start()
        try:
            played = _EngineReplay(observer, fleet, client)
            await played.chooser(RoutingPolicy()).wait_informed()
            if len(fleet.usable("")) < max(2, len(fleet.all)):
                raise Unavailable(
                    "too few engines are reachable",
                    engines=", ".join(urls),
                    hint="Specify at least two running engines.",
                )
            engines, calibrated = await played.calibrate()
            progress.say(f"prefill {engines.tokens_per_s:,.0f} tokens/s per engine, fetch {engines.link_gb_s:.2f} GB/s")
            trace = small_trace()
            new = len({block for request in trace for block in request.chain})
            needed_s = new * engines.block_tokens / engines.tokens_per_s / engines.replicas
            speed = trace[-1].at_s * LOAD / needed_s
            real: dict[str, list[float]] = {name: [] for name in POLICIES}
            for turn, name in itertools.product(range(ROUNDS), POLICIES):
                times = await played.play(trace, speed, name, engines.block_tokens)
                progress.say(f"{name}, round {turn + 1} of {ROUNDS}: mean TTFT {statistics.fmean(times):.2f} s")
                real[name] += times
        finally:
            await fleet.stop()
            await observer.stop()
    rows: list[Row] = [calibrated]
    for name in POLICIES:
        simulated = (await asyncio.to_thread(simulate, trace, speed, name, engines)).ttfts  # it runs its own event loop
        rows.append(
            ComparisonRow(
                policy=name,
                requests=len(real[name]),
                real_mean_s=report.rounded(statistics.fmean(real[name])),
                real_p90_s=report.rounded(report.percentile(real[name], 90)),
                simulated_mean_s=report.rounded(statistics.fmean(simulated)),
                simulated_p90_s=report.rounded(report.percentile(simulated, 90)),
            )
        )
    return rows, [check_order([row for row in rows if isinstance(row, ComparisonRow)])]


def check_order(rows: Sequence[ComparisonRow]) -> Target:
    """Check that no pair of policies ranks differently on real engines than in the simulation."""
    wrong = 0
    for one, other in itertools.combinations(rows, 2):
        real = _order(one.real_mean_s, other.real_mean_s)
        wrong += real * _order(one.simulated_mean_s, other.simulated_mean_s) < 0
    return at_most("route.order", wrong, 0, "pairs", "policy pairs that mean TTFT ranks differently than simulated")


def _order(one: float | None, other: float | None) -> int:
    one, other = one or 0.0, other or 0.0
    return 0 if abs(one - other) <= TIE_TOLERANCE * max(one, other) else 1 if one > other else -1


class _EngineReplay:
    def __init__(self, observer: Observer, fleet: Fleet, client: EngineClient) -> None:
        self._observer, self._fleet, self._client = observer, fleet, client
        self._model = ""
        self._prompts = itertools.count(time.time_ns())  # unique seeds, so that no prompt is already cached

    def chooser(self, policy: RoutingPolicy) -> EngineRanker:
        return EngineRanker(self._observer, self._fleet, policy, RequestTokenizer(self._client))

    async def calibrate(self) -> tuple[SimulatedEngines, CalibrationRow]:
        """Measure the engines' prefill rate and KV fetch throughput. Each engine prefills a prompt, and a different
        engine then fetches the prompt's KV blocks.
        """
        all_engines = self._fleet.usable("")
        self._model = next(iter(all_engines[0].models))
        await asyncio.gather(
            *(self._measure_ttft(each, self._tokens([next(self._prompts)], 64)) for each in all_engines)
        )
        computed, pulled, match = [], [], NO_MATCH
        for i, engine in enumerate(all_engines):
            tokens = self._tokens([next(self._prompts)], CALIBRATED_TOKENS)
            computed.append(len(tokens) / await self._measure_ttft(engine, tokens))
            match = await self._wait_visible(engine, tokens)
            pulled.append(await self._measure_ttft(all_engines[i - 1], tokens))
        prefill_rate = statistics.median(computed)
        held = match.reach * match.block_tokens
        rest_s = (CALIBRATED_TOKENS - held) / prefill_rate
        pull_s = max(1e-3, statistics.median(pulled) - rest_s)
        pull_gb_s = held * match.token_bytes / pull_s / 1e9
        engines = SimulatedEngines(
            len(all_engines), prefill_rate, round(match.token_bytes), 1 << 20, pull_gb_s, match.block_tokens
        )
        calibrated = CalibrationRow(
            replicas=len(all_engines),
            block_tokens=match.block_tokens,
            token_bytes=match.token_bytes,
            prefill_tokens_s=report.rounded(prefill_rate),
            pull_gb_s=report.rounded(pull_gb_s),
        )
        return engines, calibrated

    async def play(self, trace: Sequence[Request], speed: float, name: str, block_tokens: int) -> list[float]:
        """Replay the trace with one routing policy, and return each request's TTFT in seconds."""
        chooser = self.chooser(weights() if name == WEIGHTS else RoutingPolicy())
        traffic = Traffic(chooser, self._client, self._observer, Router())
        salt, turn, began = next(self._prompts), itertools.count(), time.monotonic()

        async def one(request: Request) -> float:
            await asyncio.sleep(began + request.at_s / speed - time.monotonic())
            sent_at = time.monotonic()
            tokens = [token for block in request.chain for token in self._tokens([salt, block], block_tokens)]
            tokens += self._tokens([salt, -1], 16)
            if name == ROUND_ROBIN:
                all_engines = self._fleet.usable("")
                await self._measure_ttft(all_engines[next(turn) % len(all_engines)], tokens)
                return time.monotonic() - sent_at
            with RoutedRequest(traffic) as routed:
                routed.add(self._body(tokens))
                await routed.choose(COMPLETIONS, {})
                await self._measure_ttft(routed.order[0].endpoint, tokens, routed)
            return time.monotonic() - sent_at

        return await asyncio.gather(*map(one, trace))

    def _body(self, tokens: list[int]) -> bytes:
        return msgspec.json.encode({"model": self._model, "prompt": tokens, "max_tokens": 1, "stream": True})

    async def _measure_ttft(self, engine: Endpoint, tokens: list[int], routed: RoutedRequest | None = None) -> float:
        """Send a prompt to an engine, and return the TTFT in seconds."""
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
                    routed.on_response(answer.status)
                    routed.on_chunk(first)
                await answer.read()
        except FAILURES as error:
            raise Unavailable(
                "the completion request to an engine failed", engine=engine.url, reason=str(error)
            ) from error
        return took_s

    async def _wait_visible(self, engine: Endpoint, tokens: list[int]) -> PrefixMatch:
        """Wait until the cell's index lists a holder for the whole prompt, and return the match."""
        cache, until = (
            cache_of([engine], RequestBody(COMPLETIONS, "", self._body([]))),
            time.monotonic() + VISIBLE_TIMEOUT_S,
        )
        while time.monotonic() < until:
            found = self._observer.lookup(cache, pack_tokens(tokens))
            if found.keys and found.reach == len(found.keys):
                await asyncio.sleep(0.5)  # let the update reach the agents too
                return found
            await asyncio.sleep(0.05)
        hint = "Pass an agent of the engines' cell with --seed, and connect each engine to its agent (docs/engines.md)."
        raise Unavailable("the engine's computed blocks did not appear at any agent", engine=engine.url, hint=hint)

    @staticmethod
    def _tokens(of: list[int], count: int) -> list[int]:
        rng = random.Random(str(of))
        return [rng.randrange(*TOKEN_IDS) for _ in range(count)]
