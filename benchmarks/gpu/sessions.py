"""Turns per second while host memory is short. All systems serve the same sessions in the same random order."""

from __future__ import annotations

import random
import statistics
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Final, NamedTuple

from benchmarks.gpu.engines import Engine
from benchmarks.gpu.group import HOST_TOKENS, Group
from benchmarks.gpu.models import tokens
from benchmarks.gpu.rows import Turns
from p2pkv.bench.report import percentile, rounded

GPU_TOKENS: Final = HOST_TOKENS * 2 // 3
FIRST_TOKENS: Final = (7000, 9000)
NEW_TOKENS: Final = 96
ANSWER_TOKENS: Final = 32
CLIENTS: Final = 4
SESSIONS: Final = {"above host memory": 20, "below GPU and host memory": 25}
"""With their turns, these take about 1.15 times the host memory, and 0.9 of both memories."""
WARM_UP_TURNS: Final = 30
COUNTED_TURNS: Final = 80


class Turn(NamedTuple):
    """A completed turn. ``known_tokens`` is what a cache without limits would have had."""

    known_tokens: int
    cached_tokens: int
    ttft_s: float
    ended_s: float


def turn_order(old_count: int, count: int) -> list[int]:
    """Return the sessions of all turns: each new one, and then random ones that have no turn in flight."""
    order = list(range(old_count, count))
    rng = random.Random(count)
    for _ in range(WARM_UP_TURNS + COUNTED_TURNS):
        order.append(rng.choice([session for session in range(count) if session not in order[-CLIENTS:]]))
    return order


def play(group: Group, engine: Engine, histories: list[list[int]], count: int) -> list[Turn]:
    """Add sessions to ``histories`` until it has ``count``, and play their turns."""
    order = turn_order(len(histories), count)
    for session in range(len(histories), count):
        length = random.Random(session).randint(*FIRST_TOKENS)
        histories.append(tokens(group.run.scaled(length), ("session", session)))
    locks = [threading.Lock() for _ in histories]

    def take_turn(number: int, session: int) -> Turn:
        with locks[session]:
            known_tokens = len(histories[session])
            prompt = histories[session] + tokens(group.run.scaled(NEW_TOKENS), ("turn", count, number))
            answer = engine.ask(prompt, group.run.scaled(ANSWER_TOKENS))
            histories[session] = prompt + answer.token_ids
        return Turn(known_tokens, answer.cached, answer.ttft_s, time.perf_counter())

    with ThreadPoolExecutor(CLIENTS) as pool:
        return list(pool.map(take_turn, range(len(order)), order))


def measure(group: Group) -> None:
    """Measure each system with the fewer sessions, and then add the others."""
    for system, engine in group.working():
        histories: list[list[int]] = []
        with group.guard(system):
            for case, count in SESSIONS.items():
                turns = sorted(play(group, engine, histories, count), key=lambda turn: turn.ended_s)
                counted = turns[-COUNTED_TURNS:]
                elapsed_s = turns[-1].ended_s - turns[-COUNTED_TURNS - 1].ended_s
                known = sum(turn.known_tokens for turn in counted)
                recomputed = sum(max(0, turn.known_tokens - turn.cached_tokens) for turn in counted)
                ttfts_ms = [1000 * turn.ttft_s for turn in counted]
                group.add(
                    Turns,
                    system,
                    case,
                    sessions=count,
                    over_host=rounded(count * known / len(counted) / group.host_tokens),
                    turns=len(counted),
                    turns_per_s=rounded(len(counted) / elapsed_s),
                    recomputed_percent=rounded(100 * recomputed / known),
                    ttft_mean_ms=rounded(statistics.fmean(ttfts_ms)),
                    ttft_p90_ms=rounded(percentile(ttfts_ms, 90)),
                )
