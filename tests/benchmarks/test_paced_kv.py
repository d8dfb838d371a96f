"""The paced model's output depends on its prompt and on every cached byte, and on nothing else."""

import numpy as np
import pytest

from p2pkv.bench.fleet import pace
from p2pkv.bench.fleet.client import random_prompt
from p2pkv.bench.fleet.kv import FIRST_ID, WORDS, Context, right_output
from p2pkv_benchmarks.paced.pages import Pages

PROMPT, TABLE = random_prompt("p", 150), list(range(19, -1, -1))
TOKENS, RIGHT = [FIRST_ID + each for each in PROMPT], right_output(PROMPT, 8)


@pytest.fixture
def words():
    Pages(filled := np.zeros((20, 8, 4), np.uint64)).write(TABLE, Context(), TOKENS)
    return filled


def output(words, cached):
    pages, text = Pages(words.copy()), ""
    pages.write(TABLE, context := pages.read(TABLE, cached), TOKENS[cached:])
    for _ in RIGHT:
        text += WORDS[context.sample() - FIRST_ID]
        pages.write(TABLE, context, [context.sample()])
    return text


@pytest.mark.parametrize("cached", [0, 1, 64, 131, 149])
def test_a_hit_of_any_length_gives_the_right_output(words, cached):
    assert output(words, cached) == RIGHT


@pytest.mark.parametrize("bit", [1, 128])
@pytest.mark.parametrize("page", [TABLE[3], TABLE[17]])
def test_any_flipped_byte_changes_the_output(words, page, bit):
    for at in range(len(raw := words[page].view(np.uint8).reshape(-1))):
        raw[at] ^= bit
        assert output(words, 144) != RIGHT
        raw[at] ^= bit


def test_swapped_pages_change_the_output(words):
    words[[10, 11]] = words[[11, 10]]
    assert output(words, 144) != RIGHT


def test_a_corrupted_context_gives_another_output():
    context = Context()
    context.extend(TOKENS)
    context.corrupt()
    text = ""
    for _ in RIGHT:
        text += WORDS[context.sample() - FIRST_ID]
        context.append(context.sample())
    assert text != RIGHT


@pytest.mark.parametrize(("writer", "reader"), [(0, 1), (1, 0), (1, 2), (1, 1)])
def test_only_a_ranks_own_shard_gives_the_right_digest(writer, reader):
    words = np.zeros((20, 8, 4), np.uint64)
    right = Context()
    Pages(words, writer).write(TABLE, right, TOKENS)
    read = Pages(words, reader).read(TABLE, len(TOKENS))
    assert (read.digest == right.digest) == (writer == reader)


@pytest.mark.parametrize(("tokens", "published_s"), [(11_584, 1.40), (29_952, 4.59)])
def test_the_pace_matches_the_published_prefills(tokens, published_s):
    steps = [(done, min(8_192, tokens - done)) for done in range(0, tokens, 8_192)]
    assert sum(pace.step_s([each]) for each in steps) == pytest.approx(published_s, rel=0.01)
