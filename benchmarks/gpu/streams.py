"""Keeps requests decoding while something else is measured."""

from __future__ import annotations

import contextlib
import itertools
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from benchmarks.gpu.engines import REQUEST_S, Answer, Engine

TOKENS_MAX: Final = 5000
SETTLED_TOKENS: Final = 12


@contextlib.contextmanager
def decoding(engine: Engine, prompts: Sequence[list[int]]) -> Iterator[list[Answer]]:
    """Yield once all prompts are decoding, and abort them on exit. The list has their answers after the exit."""
    ending = threading.Event()
    settled = [threading.Event() for _ in prompts]
    answers: list[Answer] = []

    def stream(prompt: list[int], has_settled: threading.Event) -> Answer:
        def is_done(answer: Answer) -> bool:
            if len(answer.arrivals_s) == SETTLED_TOKENS:
                has_settled.set()
            return ending.is_set()

        try:
            return engine.ask(prompt, TOKENS_MAX, until=is_done, return_token_ids=False)
        finally:
            has_settled.set()

    with ThreadPoolExecutor(len(prompts)) as pool:
        futures = [pool.submit(stream, *each) for each in zip(prompts, settled, strict=True)]
        try:
            for event in settled:
                event.wait(REQUEST_S)
            yield answers
        finally:
            ending.set()
        answers += [future.result() for future in futures]


def gaps_during(answers: Sequence[Answer], start_s: float, end_s: float) -> list[float]:
    """Return the gaps between tokens that begin before ``end_s``, and lie mostly after ``start_s``."""
    pairs = [pair for answer in answers for pair in itertools.pairwise(answer.arrivals_s)]
    return [later - earlier for earlier, later in pairs if earlier < end_s and (earlier + later) / 2 > start_s]
