"""The pool benchmark's workload, and its ability to notice a failure."""

from __future__ import annotations

from itertools import islice
from types import SimpleNamespace
from typing import Any

from p2pkv_benchmarks.pool.cost import FORWARDING, latency_row
from p2pkv_benchmarks.pool.workload import SYSTEM_BLOCKS, TURN_BLOCKS, Engine, block_of, conversations


def test_conversations_are_seeded_and_share_a_system_prompt() -> None:
    prompts = list(islice(conversations(1), 500))
    assert prompts == list(islice(conversations(1), 500))
    assert len({tuple(prompt[:SYSTEM_BLOCKS]) for prompt in prompts}) == 1
    assert sum(prompt[:-TURN_BLOCKS] in prompts for prompt in prompts) > 250


def test_a_hit_that_leaves_its_buffer_untouched_is_wrong() -> None:
    key = b"k" * 32
    contents = [block_of(key)]

    def get_into(keys: list[bytes], buffers: list[bytearray], deadline_ms: int) -> list[bool]:
        if contents:
            buffers[0][:] = contents.pop()
        return [True]

    cache: Any = SimpleNamespace(get_into=get_into)
    engine = Engine(cache)
    for wrong in (0, 1):
        engine.load([key])
        assert engine.wrong_blocks == wrong


def test_latency_row_shows_the_spread_between_parts_of_the_run() -> None:
    row = latency_row(FORWARDING, "probe", [1.0] * 400 + [3.0] * 100, [2.0] * 500)
    assert (row.p99_over, row.p99_over_min, row.p99_over_max) == (1.5, 0.5, 1.5)
