"""Throughput without hits. The systems take turns over several rounds, each with new prompts."""

from __future__ import annotations

import math
import statistics
import time
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, NamedTuple

from benchmarks.gpu.engines import SERVED_NAME, Engine
from benchmarks.gpu.group import Group
from benchmarks.gpu.models import tokens
from benchmarks.gpu.rows import PLAIN, Throughput
from p2pkv.bench.report import rounded
from p2pkv.launch.child import ProcessFailed

SETTLE_S: Final = 0.05
"""The pause in which an engine completes its saves, before the next engine's turn."""


class Load(NamedTuple):
    """The requests of one round."""

    case: str
    requests: int
    prompt_tokens: int
    answer_tokens: int
    clients: int


LOADS: Final = (Load("short prompts", 128, 256, 64, clients=64), Load("long prompts", 6, 8192, 16, clients=3))


def serve(engine: Engine, load: Load, prompts: Sequence[list[int]]) -> float:
    """Return the time in which an engine serves the prompts. Answers are not streamed, so the client is nearly idle."""
    request = {"model": SERVED_NAME, "max_tokens": load.answer_tokens, "temperature": 0, "ignore_eos": True}

    def complete(prompt: list[int]) -> Any:
        return engine.call("POST", "/v1/completions", request | {"prompt": prompt})["usage"]

    with ThreadPoolExecutor(load.clients) as pool:
        began_s = time.perf_counter()
        usages = list(pool.map(complete, prompts))
        elapsed_s = time.perf_counter() - began_s
    for usage in usages:
        has_hit = (usage.get("prompt_tokens_details") or {}).get("cached_tokens")
        if has_hit or usage["completion_tokens"] != load.answer_tokens:
            raise ProcessFailed(f"{engine.name} did not compute a whole request: {usage}")
    engine.step()
    time.sleep(SETTLE_S)
    return elapsed_s


def measure(group: Group) -> None:
    """Measure each load. A smaller round comes first, and is not counted."""
    scaled = group.run.scaled
    for full in LOADS:
        load = full._replace(prompt_tokens=scaled(full.prompt_tokens), answer_tokens=scaled(full.answer_tokens))
        times_s: dict[str, list[float]] = defaultdict(list)
        for number in range(group.run.rounds + 1):
            count = load.requests if number else load.clients
            prompts = [tokens(load.prompt_tokens, (load.case, number, index)) for index in range(count)]
            for system, engine in group.working(number):
                with group.guard(system):
                    times_s[system].append(serve(engine, load, prompts))
        group.run.say(
            f"{load.case}, seconds by round: { ({key: list(map(rounded, times_s[key])) for key in times_s}) }"
        )
        for system, _ in group.working():
            own_s = times_s[system][1:]
            group.run.say(f"{system}, {load.case}, seconds by round: {[rounded(each) for each in own_s]}")
            pairs = zip(times_s[PLAIN][1:], own_s, strict=False)
            losses = [100 * (1 - plain / own) for plain, own in pairs] or [math.nan]
            median_s = statistics.median(own_s)
            group.add(
                Throughput,
                system,
                load.case,
                rounds=len(own_s),
                requests_per_s=rounded(load.requests / median_s),
                spread_percent=rounded(100 * (max(own_s) - min(own_s)) / median_s),
                loss_percent=rounded(statistics.median(losses)),
                loss_min_percent=rounded(min(losses)),
                loss_max_percent=rounded(max(losses)),
            )
