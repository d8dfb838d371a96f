"""A checkpoint passes its check only if every byte is that of its group, its position and its rank."""

import numpy as np
import pytest

from p2pkv.bench.fleet.client import random_prompt
from p2pkv.bench.fleet.kv import Context
from p2pkv_benchmarks.paced.checkpoints import StatePages, Tables, WindowPages
from p2pkv_benchmarks.paced.pages import Pages

BLOCK_TOKENS = 8
BLOCKS = 6
GROUPS = 3
WINDOW_TOKENS = 16
SPARE_PAGE = (GROUPS + 1) * BLOCKS
TOKENS = list(random_prompt("p", BLOCKS * BLOCK_TOKENS))
TABLES = Tables(
    checkpoints=[list(range(group, SPARE_PAGE, GROUPS + 1)) for group in range(GROUPS)],
    full=list(range(GROUPS, SPARE_PAGE, GROUPS + 1)),
)
each_kind = pytest.mark.parametrize("kind", ["window", "state"])


def computed(kind, step_ends, rank=0):
    """Return a KV cache that had other contents before these steps, and its checkpoint groups' pages."""
    random = np.random.default_rng(len(step_ends))
    words = random.integers(1 << 63, size=(SPARE_PAGE + 1, BLOCK_TOKENS, 2), dtype=np.uint64)
    pages = WindowPages(words, GROUPS, WINDOW_TOKENS) if kind == "window" else StatePages(words, GROUPS)
    context = Context()
    for end in step_ends:
        start = context.length
        Pages(words, rank).write(TABLES.full, context, TOKENS[start:end])
        pages.write(TABLES, start, end)
    return words, pages


@each_kind
@pytest.mark.parametrize("end", [1, 5, 8, 9, 24, 29])
def test_a_checkpoint_is_right_after_a_prefill_and_after_decode_steps(kind, end):
    for prompt_tokens in range(1, end + 1):
        _, pages = computed(kind, range(prompt_tokens, end + 1))
        assert pages.wrong_groups(TABLES, end) == []


@pytest.mark.parametrize(("kind", "blocks"), [("window", slice(2, 4)), ("state", slice(3, 4))])
@pytest.mark.parametrize("group", range(GROUPS))
def test_any_flipped_byte_is_found_in_its_group(kind, blocks, group):
    words, pages = computed(kind, [32])
    for page in TABLES.checkpoints[group][blocks]:
        page_bytes = words[page].view(np.uint8).reshape(-1)
        for offset in range(len(page_bytes)):
            page_bytes[offset] ^= 1
            assert pages.wrong_groups(TABLES, 32) == [group]
            page_bytes[offset] ^= 1


def test_pages_before_the_window_are_not_needed():
    words, pages = computed("window", [32])
    words[TABLES.checkpoints[0][:2]] = 0
    assert pages.wrong_groups(TABLES, 32) == []


@pytest.mark.parametrize(("stored", "expected"), [(24, 32), (31, 32), (33, 32), (28, 29), (30, 29)])
def test_the_state_of_another_position_is_wrong(stored, expected):
    _, pages = computed("state", [expected, 40])
    pages.export(TABLES.full, stored, 1, TABLES.checkpoints[1][3])
    assert pages.wrong_groups(TABLES, expected) == [1]


def test_an_exported_state_equals_that_of_a_step_that_ends_there():
    words, pages = computed("state", [24, 40])
    pages.export(TABLES.full, 24, 2, SPARE_PAGE)
    assert np.array_equal(words[SPARE_PAGE], words[TABLES.checkpoints[2][2]])


@each_kind
def test_the_pages_of_another_group_are_wrong(kind):
    _, pages = computed(kind, [32])
    first, second, third = TABLES.checkpoints
    assert pages.wrong_groups(Tables([second, first, third], TABLES.full), 32) == [0, 1]


@each_kind
def test_the_pages_of_another_rank_are_wrong(kind):
    words, pages = computed(kind, [32])
    other_words, _ = computed(kind, [32], rank=1)
    words[TABLES.checkpoints[2]] = other_words[TABLES.checkpoints[2]]
    assert pages.wrong_groups(TABLES, 32) == [2]
