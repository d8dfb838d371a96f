"""Tests of tracking an engine's HBM blocks from its KV events, and of grouping them into chunks."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from p2pkv.agent.kv_events.engine_blocks import EngineBlocks
from p2pkv.agent.kv_events.format import AllBlocksCleared, BlockRemoved, BlockStored, Event

SIZE, CHUNK = 4, 16
PROMPTS = [[f"{kind}{i}" for i in range(14)] for kind in "abc"]
PROMPTS += [PROMPTS[0][:n] + [f"{n}-{i}" for i in range(14 - n)] for n in (2, 4, 5, 9)]


def block_hash(prompt: list[str], number: int) -> int:
    """Return the hash of a prompt's block, which covers all preceding blocks."""
    return hash(("", *prompt[: number + 1])) & (1 << 64) - 1


def stored(prompt: list[str], first: int, end: int) -> BlockStored:
    tokens = [1000 * number + i for number in range(first, end) for i in range(SIZE)]
    return BlockStored(
        block_hashes=[block_hash(prompt, number) for number in range(first, end)],
        parent_block_hash=block_hash(prompt, first - 1) if first else None,
        token_ids=tokens,
        block_size=SIZE,
        medium="GPU",
        group_idx=0,
    )


def removed(*blocks: int) -> BlockRemoved:
    return BlockRemoved(block_hashes=list(blocks), medium="GPU", group_idx=0)


def chunks(blocks: set[int]) -> set[int]:
    """Return the hashes of the chunks whose blocks are all present."""
    each = CHUNK // SIZE
    return {
        block_hash(prompt, end - 1)
        for prompt in PROMPTS
        for end in range(each, len(prompt) + 1, each)
        if blocks.issuperset(block_hash(prompt, number) for number in range(end - each, end))
    }


def follow(held: set[int], events: list[Event]) -> None:
    """Apply events like a consumer that does not count duplicate copies."""
    for event in events:
        if isinstance(event, BlockStored):
            assert not held.intersection(event.block_hashes)
            assert len(event.token_ids) == SIZE * len(event.block_hashes)
            held.update(event.block_hashes)
        else:
            assert isinstance(event, BlockRemoved) and held.issuperset(event.block_hashes)
            held.difference_update(event.block_hashes)


def evicted(here: Counter[int], rng: random.Random, *, ends_first: bool) -> list[int]:
    """Evict up to six random blocks. With ``ends_first``, children go before their parents, as in real engines."""
    gone = []
    for _ in range(rng.randint(1, 6)):
        parents = {block_hash(prompt, i - 1) for prompt in PROMPTS for i in range(1, 14) if here[block_hash(prompt, i)]}
        free = [block for block in here.elements() if not ends_first or here[block] > 1 or block not in parents]
        if free:
            gone.append(rng.choice(free))
            here[gone[-1]] -= 1
    return gone


@pytest.mark.parametrize("ends_first", [True, False])
@pytest.mark.parametrize("seed", range(8))
def test_tracked_blocks_follow_random_stores_and_evictions(seed: int, ends_first: bool) -> None:
    """Includes duplicate blocks. A chunk may be missed, but an absent chunk is never reported."""
    rng, engine, here = random.Random(seed), EngineBlocks(CHUNK), Counter[int]()
    held, known = set[int](), set[int]()
    for _ in range(300):
        if rng.random() < 0.4:
            prompt = rng.choice(PROMPTS)
            first = next((i for i in range(14) if not here[block_hash(prompt, i)]), 14) if rng.random() < 0.8 else 0
            end = rng.randint(first, 14)
            events: list[Event] = [stored(prompt, first, end)] if end > first else []
            here.update(block_hash(prompt, number) for number in range(first, end))
        elif rng.random() < 0.02:
            events = [AllBlocksCleared()]
            here.clear()
        else:
            events = [removed(block) for block in evicted(here, rng, ends_first=ends_first)]
        follow(held, engine.apply(events, ts=1.0))
        assert held == set(here.elements()) and len(engine) == len(held)
        known = (known | engine.added.keys()) - engine.removed.keys()
        engine.added.clear()
        engine.removed.clear()
        assert known == engine.chunks.keys() <= chunks(held)
        assert not ends_first or known == chunks(held)


def test_chunk_blocks_are_found_across_events() -> None:
    engine = EngineBlocks(CHUNK)
    engine.apply([stored(PROMPTS[0], 0, 6), stored(PROMPTS[0], 6, 8)], 1.0)
    places = engine.places(block_hash(PROMPTS[0], 7), CHUNK)
    assert places is not None
    assert [place.run.hashes[place.number] for place in places] == [block_hash(PROMPTS[0], i) for i in range(4, 8)]
    assert engine.places(block_hash(PROMPTS[0], 7), 3 * CHUNK) is None and engine.places(5, CHUNK) is None


def test_blocks_with_unknown_parent_form_no_chunk() -> None:
    engine = EngineBlocks(CHUNK)
    engine.apply([stored(PROMPTS[0], 4, 14)], 1.0)
    assert len(engine) == 10 and not engine.chunks
    engine.apply([stored(PROMPTS[0], 0, 14)], 2.0)
    assert engine.chunks.keys() == {block_hash(PROMPTS[0], i) for i in (3, 7, 11)}


def test_repeated_hit_reports_are_not_counted_as_copies() -> None:
    engine = EngineBlocks(CHUNK)
    for ts in (0.0, 1.0, 100.0, 101.0, 102.0):
        engine.apply([stored(PROMPTS[0], 0, 4)], ts)
    engine.apply([removed(block_hash(PROMPTS[0], 3))], 103.0)
    assert len(engine) == 3 and not engine.chunks


def test_late_single_block_repeat_counts_as_copy() -> None:
    engine = EngineBlocks(CHUNK)
    engine.apply([stored(PROMPTS[0], 0, 4)], 0.0)
    engine.apply([stored(PROMPTS[0], 0, 1)], 100.0)
    assert engine.apply([removed(block_hash(PROMPTS[0], 0))], 101.0) == []
    assert len(engine) == 4


def test_mid_prompt_copies_count_in_full_report_mode() -> None:
    engine = EngineBlocks(CHUNK)
    engine.apply([stored(PROMPTS[0], 0, 4)], 0.0)
    engine.apply([stored(PROMPTS[0], 0, 3), stored(PROMPTS[0], 3, 4)], 100.0)
    engine.apply([stored(PROMPTS[0], 0, 3)], 101.0)
    assert engine.apply([removed(block_hash(PROMPTS[0], 3))], 102.0) == []
    assert engine.apply([removed(block_hash(PROMPTS[0], 2))], 103.0) != []


def test_irregular_events_have_no_tokens() -> None:
    """Sliding-window groups report fewer blocks than tokens, and draft models report tokens as pairs."""
    engine = EngineBlocks(CHUNK)
    few, pairs, none = stored(PROMPTS[0], 0, 4), stored(PROMPTS[1], 0, 4), stored(PROMPTS[2], 0, 4)
    few.token_ids.pop()
    pairs.token_ids = [(1, 2)] * 16  # type: ignore[list-item]
    none.block_size = 0
    new = engine.apply([few, pairs, none, stored([], 0, 0), removed(5)], 1.0)
    assert [event.token_ids for event in new if isinstance(event, BlockStored)] == [[], []]
    assert len(engine.chunks) == 2
