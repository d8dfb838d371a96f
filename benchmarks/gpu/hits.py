"""The parts that load one long prompt, or a prefix of it: ``hits``, ``busy`` and ``decoding``."""

from __future__ import annotations

import itertools
import math
import statistics
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from benchmarks.gpu.engines import Answer, Engine
from benchmarks.gpu.group import Group
from benchmarks.gpu.models import tokens
from benchmarks.gpu.rows import P2PKV, PLAIN, Gaps, Hit
from benchmarks.gpu.streams import decoding, gaps_during
from p2pkv.bench.report import percentile, rounded
from p2pkv.launch.child import ProcessFailed

REPEATS: Final = {1024: 21, 8192: 11, 32_768: 5, 98_304: 3}
"""The samples for each number of cached tokens. A short hit's overhead is only a few milliseconds."""
NEW_TOKENS: Final = 16
SETTLE_S: Final = 0.01
SAVE_S: Final = 0.15
"""The time after a prefill in which its last step's KV is saved: 1 GiB at 7 GB/s."""
PREFILL_TOKENS: Final = 3072
PREFILL_CLIENTS: Final = 2
"""Together, the prefills stay below a step's 8,192 tokens. vLLM would not look at the hit while they take them all."""
PREFILL_LEAD_S: Final = 0.04
BUSY_REPEATS: Final = 3
STREAMS: Final = 8
SAVED_TOKENS: Final = 8000
DECODING_REPEATS: Final = 2
UNREGISTER_S: Final = 1.5
REGISTER_BYTES_PER_S: Final = 3e9
"""The slowest registration that was measured. It sets how long decoding is watched after an agent's start."""
_seeds: Final = itertools.count()


def fresh(count: int) -> list[int]:
    """Return tokens that no engine has seen."""
    return tokens(count, ("fresh", next(_seeds)))


def ms(seconds: float) -> float | None:
    """Return a time in milliseconds, as a report has it."""
    return rounded(1000 * seconds)


def add_gaps(group: Group, system: str, case: str, gaps_s: Sequence[float]) -> None:
    """Add a row that summarizes gaps between tokens."""
    mean_ms = ms(statistics.fmean(gaps_s))
    group.add(Gaps, system, case, samples=len(gaps_s), mean_ms=mean_ms, longest_ms=ms(max(gaps_s)))


class LongPrompt:
    """A prompt that all engines of a group compute once."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._tokens = tokens(group.run.scaled(group.run.longest_tokens), "long")
        scaled = {group.run.scaled(length): repeats for length, repeats in REPEATS.items()}
        self._repeats = {length: repeats for length, repeats in scaled.items() if length <= len(self._tokens)}
        self._recompute_s: dict[tuple[str, int], float] = {}

    def fill(self) -> None:
        """Compute the prompt on each engine, and let it save the KV. Plain vLLM also times the shorter prefills."""
        for system, engine in self._group.working():
            with self._group.guard(system):
                if system == PLAIN:  # first, because these prompts would evict the long one
                    for length in list(self._repeats)[:-1]:
                        self._recompute_s[system, length] = engine.ask(fresh(length + NEW_TOKENS)).ttft_s
                self._recompute_s[system, len(self._tokens)] = engine.ask(self._tokens + fresh(NEW_TOKENS)).ttft_s
                for _ in range(2):
                    engine.step()
                    time.sleep(SAVE_S)

    def _prepare(self, system: str, engine: Engine, length: int) -> list[int]:
        """Leave a prefix only in host memory, or for plain vLLM in the GPU's cache. Return a prompt that extends it."""
        if system == PLAIN:
            engine.ask(self._tokens[:length] + fresh(1))
        else:
            engine.step()
            engine.reset_prefix_cache()
            engine.step()  # p2pkv verifies the weights in the first step after a reset
        prompt = self._tokens[:length] + fresh(NEW_TOKENS)
        time.sleep(SETTLE_S)
        return prompt

    def _sample(self, length: int, repeats: int, ask: Callable[[Engine, list[int]], Answer]) -> dict[str, list[Answer]]:
        answers = defaultdict(list)
        for repeat in range(repeats):
            for system, engine in self._group.working(repeat):
                with self._group.guard(system):
                    answers[system].append(ask(engine, self._prepare(system, engine, length)))
        return answers

    def _add_hit(self, system: str, case: str, length: int, answers: Sequence[Answer], **figures: object) -> None:
        times_s = _hit_times_s(answers, length)
        missed = [answer.cached for answer in answers if answer.cached < length]
        if missed:
            self._group.run.say(f"{system} found only {missed} of {length} tokens")
        self._group.add(
            Hit,
            system,
            case,
            samples=len(times_s),
            missed=len(missed),
            ttft_ms=ms(percentile(times_s, 50)),
            min_ms=ms(min(times_s, default=math.nan)),
            max_ms=ms(max(times_s, default=math.nan)),
            **figures,
        )

    def measure_hits(self, copy_bytes_per_s: float) -> None:
        """Measure hits of each length on idle engines, which take turns."""
        group = self._group
        for length, repeats in self._repeats.items():
            self._sample(length, 1, Engine.ask)  # compiles kernels
            answers = self._sample(length, repeats, Engine.ask)
            gpu_hit_s = percentile(_hit_times_s(answers.get(PLAIN, []), length), 50)
            copy_s = length * group.token_bytes / copy_bytes_per_s
            for system in answers:
                figures = {"recompute_ms": ms(self._recompute_s.get((system, length), math.nan))}
                if system != PLAIN:
                    overhead_s = percentile(_hit_times_s(answers[system], length), 50) - gpu_hit_s - copy_s
                    figures |= {"copy_gb_s": rounded(copy_bytes_per_s / 1e9), "copy_ms": ms(copy_s)}
                    figures |= {"overhead_ms": ms(overhead_s)}
                self._add_hit(system, f"{length} tokens", length, answers[system], **figures)

    def measure_busy(self) -> None:
        """Measure the longest hit while other requests' prefills occupy the whole GPU."""
        length = len(self._tokens)
        for system, answers in self._sample(length, BUSY_REPEATS, self._ask_beside_prefills).items():
            self._add_hit(system, f"{length} tokens beside prefills", length, answers)

    def _ask_beside_prefills(self, engine: Engine, prompt: list[int]) -> Answer:
        ending = threading.Event()

        def prefill() -> None:
            while not ending.is_set():
                engine.ask(fresh(self._group.run.scaled(PREFILL_TOKENS)))

        with ThreadPoolExecutor(PREFILL_CLIENTS) as pool:
            clients = [pool.submit(prefill) for _ in range(PREFILL_CLIENTS)]
            try:
                time.sleep(PREFILL_LEAD_S)
                answer = engine.ask(prompt)
            finally:
                ending.set()
            for client in clients:
                client.result()
        return answer

    def measure_decoding(self) -> None:
        """Measure the gaps in decoding: alone, beside the longest load, and beside a save."""
        group = self._group
        gaps_s: dict[tuple[str, str], list[float]] = defaultdict(list)
        for repeat in range(DECODING_REPEATS + 1):
            for system, engine in group.working(repeat):
                with group.guard(system):
                    for case, gaps in self._decode_beside_copies(system, engine).items():
                        if repeat > 0:  # the first one compiles kernels
                            gaps_s[case, system] += gaps
        for case, system in sorted(gaps_s):
            with group.guard(system):
                add_gaps(group, system, case, gaps_s[case, system])

    def _decode_beside_copies(self, system: str, engine: Engine) -> dict[str, list[float]]:
        loaded = self._prepare(system, engine, len(self._tokens))
        saved = fresh(self._group.run.scaled(SAVED_TOKENS))
        with decoding(engine, [fresh(32) for _ in range(STREAMS)]) as answers:
            began_s = time.perf_counter()
            time.sleep(SAVE_S)
            hit = engine.ask(loaded)
            time.sleep(3 * SETTLE_S)
            # The prefill's own step stalls decoding with every system, so only the time after it counts.
            prefilled_s = engine.ask(saved).arrivals_s[0]
            time.sleep(SAVE_S)
        if hit.cached < len(self._tokens):
            raise ProcessFailed(f"{engine.name} found only {hit.cached} of {len(self._tokens)} tokens")
        return {
            "alone": gaps_during(answers, began_s, hit.sent_s),
            "load": gaps_during(answers, hit.sent_s, hit.arrivals_s[0]),
            "save": gaps_during(answers, prefilled_s, prefilled_s + SAVE_S),
        }


def _hit_times_s(answers: Sequence[Answer], length: int) -> list[float]:
    return [answer.ttft_s for answer in answers if answer.cached >= length]


def measure_registration(group: Group) -> None:
    """Restart p2pkv's agent while its engine decodes, so that the engine drops one arena and registers another."""
    if P2PKV not in group.engines:
        return
    engine = group.engines[P2PKV]
    agent = engine.agent
    assert agent is not None
    with group.guard(P2PKV):
        with decoding(engine, [fresh(32)]) as answers:
            stopped_s = time.perf_counter()
            agent.stop()
            time.sleep(UNREGISTER_S)
            agent.restart()
            started_s = time.perf_counter()
            agent.wait_started()
            engine.child.wait_until(lambda: engine.metric("vllm:p2pkv_agent_connected") == 1, timeout_s=20)
            time.sleep(group.host_tokens * group.token_bytes / REGISTER_BYTES_PER_S)
            ended_s = time.perf_counter()
        if answers[0].arrivals_s[-1] < ended_s:
            raise ProcessFailed(f"{engine.name} ended its answer before the registration")
        add_gaps(group, P2PKV, "agent exit", gaps_during(answers, stopped_s, started_s))
        add_gaps(group, P2PKV, "registration", gaps_during(answers, started_s, ended_s))
        _require_fast_hit(group, engine)


def _require_fast_hit(group: Group, engine: Engine) -> None:
    """Show that the engine uses the new arena, and that its copies need no fallback."""
    prefix = fresh(group.run.scaled(8192))
    slow_before = slow_copies(engine)
    engine.ask(prefix + fresh(NEW_TOKENS))
    time.sleep(SAVE_S)
    engine.reset_prefix_cache()
    cached = engine.ask(prefix + fresh(NEW_TOKENS)).cached
    slow = slow_copies(engine) - slow_before
    if cached < len(prefix) or slow:
        raise ProcessFailed(f"after the agent's restart, a hit had {cached} tokens and {slow} slow copies")


def slow_copies(engine: Engine) -> int:
    """Return the number of copies that p2pkv has made by a fallback."""
    engine.step()  # vLLM exports a connector's metrics with a step's output
    return int(engine.metric("vllm:p2pkv_slow_copies_total"))
