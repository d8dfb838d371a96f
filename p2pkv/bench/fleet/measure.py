"""Measures one system on all workloads."""

from __future__ import annotations

import bisect
import math
import random
import time
import urllib.error
import urllib.request
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from http.client import HTTPException
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from p2pkv.bench.fleet.aiperf import REQUEST_S, Frontend, Record, Replay, request_body
from p2pkv.bench.fleet.changes import Timeline
from p2pkv.bench.fleet.workloads import TOKEN_IDS, Phase, Shape
from p2pkv.bench.harness.progress import Progress
from p2pkv.errors import ConfigError, Unavailable
from p2pkv.launch.child import ProcessFailed

REPEATS_MAX: Final = 64
"""Number of times that a prompt is sent until a hit must have been reported. A load balancer may spread them."""
LISTING_S: Final = 10.0
RESPONSE_BYTES_MAX: Final = 16 << 20
HINTS: Final = {
    400: "--prompt-tokens and --output-tokens together must fit the model's context.",
    401: "Set OPENAI_API_KEY to the engines' API key.",
}
STALE_HINT: Final = "Restart the engines and their caches, or start a new table with another --seed."
UNEXPLAINED_SHARE_MAX: Final = 0.02
"""Share of a workload's distinct tokens that may be hits without having been computed, as random tokens coincide."""

_DIRECT: Final = urllib.request.build_opener(urllib.request.ProxyHandler({}))  # as AIPerf, ignore proxy settings
_T = TypeVar("_T")


class Sample(msgspec.Struct, frozen=True):
    """One run of one workload. ``cpu_s`` is the CPU time of the engines and caches, or None if it is unknown.
    ``causes`` has the computed tokens by cause, if the system counts them.
    """

    workload: str
    records: list[Record]
    cpu_s: float | None
    causes: dict[str, int] = {}


class Measurement(msgspec.Struct, frozen=True):
    """Everything that was measured for one system. ``timeline`` is the first run of the changes."""

    system: str
    shape: Shape
    samples: list[Sample]
    timeline: Timeline | None = None
    model: str = ""
    later_timelines: list[Timeline] = []


class _Usage(msgspec.Struct):
    prompt_tokens_details: dict[str, object] | None = None


class _Completion(msgspec.Struct):
    usage: _Usage


class _Model(msgspec.Struct):
    id: str


class _Models(msgspec.Struct):
    data: list[_Model]


def served_model(urls: Sequence[str], model: str, api_key: str) -> str:
    """Return ``model``, or the first model of the first URL if it is "".

    Raises:
        Unavailable: an engine does not respond.
        ConfigError: an engine does not list the model.
    """
    for url in urls:
        names = [each.id for each in _ask(f"{url}/v1/models", None, api_key, _Models).data]
        if (model := model or next(iter(names), "")) not in names:
            raise ConfigError("the engine does not serve the model", url=url, model=model, served=names[:10])
    return model


def warm_up(frontend: Frontend, shape: Shape) -> None:
    """Send each URL a prompt of the longest size, and check that the engines can be measured.

    Raises:
        Unavailable: an engine does not respond, or rejects the request.
        ConfigError: an engine does not report cached tokens, or has this seed's prompts cached already.
    """
    for number, url in enumerate(frontend.urls):
        prompt = random.Random(f"{shape.seed}/warm-up/{number}").choices(TOKEN_IDS, k=shape.prompt_tokens)
        body = msgspec.json.encode(request_body(frontend.model, prompt, shape.output_tokens))
        if _is_hit(url, body, frontend.api_key):
            raise ConfigError("prompts of an earlier run are still cached", url=url, hint=STALE_HINT)
        if not any(_is_hit(url, body, frontend.api_key) for _ in range(REPEATS_MAX)):
            hint = "Start vLLM with --enable-prompt-tokens-details, or SGLang with --enable-cache-report."
            raise ConfigError("the engine reports no cached tokens for a repeated prompt", url=url, hint=hint)


def _is_hit(url: str, body: bytes, api_key: str) -> bool:
    usage = _ask(f"{url}/v1/completions", body, api_key, _Completion).usage
    return bool((usage.prompt_tokens_details or {}).get("cached_tokens"))


def _ask(url: str, body: bytes | None, api_key: str, kind: type[_T]) -> _T:
    request = urllib.request.Request(url, body, {"content-type": "application/json"})
    if api_key:
        request.add_unredirected_header("authorization", f"Bearer {api_key}")
    try:
        with _DIRECT.open(request, timeout=REQUEST_S if body else LISTING_S) as response:
            return msgspec.json.decode(response.read(RESPONSE_BYTES_MAX), type=kind)
    except urllib.error.HTTPError as error:
        with error:
            reason = f"status {error.code}: {error.read(500).decode(errors='replace')!a}"
        hint = HINTS.get(error.code, "")
        raise Unavailable("the engine rejected a request", url=url, reason=reason, hint=hint) from error
    except (OSError, HTTPException, ValueError) as error:
        raise Unavailable("the engine did not complete a request", url=url, reason=error) from error


def replay_workloads(
    system: str,
    frontend: Frontend,
    shape: Shape,
    phases: Sequence[Phase],
    directory: Path,
    progress: Progress,
    cpu_seconds: Callable[[], float] | None = None,
    computed_tokens: Callable[[], Counter[str]] = Counter,
) -> list[Sample]:
    """Send every run of every workload. ``cpu_seconds`` returns the CPU time that the system has used so far, and
    ``computed_tokens`` its computed tokens by cause.

    Raises:
        ProcessFailed: AIPerf failed or stalled.
        ConfigError: the caches had prompts of an earlier run.
    """
    times, used = list[float](), list[float]()
    counts = [(-math.inf, computed_tokens())]
    total = sum(len(phase.chains) for phase in phases)
    with Replay(frontend, phases, shape, directory) as replay:

        def observe() -> bool:
            progress.step(f"{system}: requests", len(replay.records), total)
            times.append(time.time())
            used.append(cpu_seconds() if cpu_seconds else 0.0)
            computed = computed_tokens()
            counts.append((time.time(), computed))
            return False

        replay.follow(observe)
        records = replay.with_outputs()
        if replay.first_error:
            progress.say(f"warning: {system}: requests failed; the first error was: {replay.first_error[:500]!a}")
    if [each.number for each in records] != list(range(total)):
        raise ProcessFailed(f"AIPerf recorded {len(records)} of {total} requests", log=directory / "log")
    require_cold_start(phases, records, shape)
    samples = []
    for phase in phases:
        own, records = records[: len(phase.chains)], records[len(phase.chains) :]
        start, end = min(each.sent_at for each in own), max(each.ended_at for each in own)
        cpu_s = _interpolate(times, used, end) - _interpolate(times, used, start) if cpu_seconds else None
        if phase.workload:
            next_start = min((each.sent_at for each in records), default=math.inf)
            samples.append(Sample(phase.workload, own, cpu_s, increase(counts, start, next_start)))
    return samples


def increase(counts: Sequence[tuple[float, Counter[str]]], start: float, end: float) -> dict[str, int]:
    """Return the difference between the last readings before two times, largest first. Readings are (time, counters).

    Engines count tokens before computing them, so the last reading before a phase has nearly all of the previous one.
    """
    first, last = (counts[bisect.bisect(counts, at, key=lambda each: each[0]) - 1][1] for at in (start, end))
    return dict((last - first).most_common())


def require_cold_start(phases: Sequence[Phase], records: Sequence[Record], shape: Shape) -> None:
    """Check that some request has computed each part of the prompts. A failed request may have computed all of its own.

    Raises:
        ConfigError: parts were hits for every request.
    """
    sent, computed, remaining = defaultdict[str, set[int]](set), defaultdict[str, set[int]](set), iter(records)
    for phase in phases:
        for chain, record in zip(phase.chains, remaining, strict=False):
            sent[phase.content].update(chain)
            cached = 0 if record.ttft_s is None else record.cached_tokens
            computed[phase.content].update(chain[cached // shape.segment_tokens :])
    if any(len(computed[content]) < (1 - UNEXPLAINED_SHARE_MAX) * len(sent[content]) for content in sent):
        hint = f"{STALE_HINT} Decoders that report their prefillers' tokens as cached cannot be measured."
        raise ConfigError("the engines report hits for prompts that this run has not computed", hint=hint)


def _interpolate(times: list[float], values: list[float], at: float) -> float:
    right = min(max(bisect.bisect(times, at), 1), len(times) - 1)
    share = (at - times[right - 1]) / (times[right] - times[right - 1])
    return values[right - 1] + share * (values[right] - values[right - 1])
