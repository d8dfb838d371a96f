"""Plain vLLM's prefills and decode steps, beside those of the simulated GPU that other benchmarks use."""

from __future__ import annotations

import statistics
import time
from typing import Final

from benchmarks.gpu.engines import Engine
from benchmarks.gpu.group import Group
from benchmarks.gpu.models import tokens
from benchmarks.gpu.rows import PLAIN, Step
from benchmarks.gpu.streams import decoding, gaps_during
from p2pkv.bench.fleet.pace import step_s
from p2pkv.bench.report import rounded

MODEL: Final = "qwen3-32b"
GPU_TOKENS: Final = 122_880
STEP_TOKENS: Final = 2048
"""As on the simulated GPU."""
PREFILLS: Final = ((0, 512, 3), (0, 2048, 3), (0, 8192, 5), (0, 32_768, 1), (32_768, 2048, 1))
"""Cached tokens, new tokens and samples. Later prefills and the decode steps reuse these prompts."""
DECODES: Final = ((1, 32_768), (5, 8192), (1, 128), (32, 128), (64, 128))
"""Requests, and the tokens of each prompt."""
DECODE_S: Final = 0.6


def _prompt(length: int, index: int) -> list[int]:
    return tokens(length, ("steps", length, index))


def _prefill(group: Group, engine: Engine, earlier: int, new: int, samples: int) -> None:
    prompts = [_prompt(earlier, 0) + _prompt(new, index) for index in range(samples)]
    answers = [engine.ask(prompt) for prompt in prompts]
    cached = answers[0].cached
    total = earlier + new
    chunks = [(start, min(STEP_TOKENS, total - start)) for start in range(cached, total, STEP_TOKENS)]
    group.add(
        Step,
        PLAIN,
        f"prefill of {new} after {earlier}",
        requests=1,
        earlier_tokens=cached,
        new_tokens=total - cached,
        steps=len(chunks),
        measured_ms=rounded(1000 * statistics.median(answer.ttft_s for answer in answers)),
        simulated_ms=rounded(1000 * sum(step_s([chunk]) for chunk in chunks)),
    )


def _decode(group: Group, engine: Engine, requests: int, length: int) -> None:
    with decoding(engine, [_prompt(length, index) for index in range(requests)]) as answers:
        began_s = time.perf_counter()
        time.sleep(DECODE_S)
    middle_s = began_s + DECODE_S / 2
    generated = sum(arrival_s < middle_s for answer in answers for arrival_s in answer.arrivals_s)
    earlier = length + generated // requests
    group.add(
        Step,
        PLAIN,
        f"decode of {requests} after {length}",
        requests=requests,
        earlier_tokens=earlier,
        new_tokens=1,
        steps=1,
        measured_ms=rounded(1000 * statistics.fmean(gaps_during(answers, began_s, began_s + DECODE_S))),
        simulated_ms=rounded(1000 * step_s([(earlier, 1)] * requests)),
    )


def measure(group: Group) -> None:
    """Measure the prefills, and then the decode steps."""
    scaled = group.run.scaled
    for system, engine in group.working():
        with group.guard(system):
            for earlier, new, samples in PREFILLS:
                _prefill(group, engine, scaled(earlier), scaled(new), samples)
            for requests, length in DECODES:
                _decode(group, engine, requests, scaled(length))
