"""The order in which movers take blocks, judged by the prefixes that are usable wherever they stop."""

import random

import pytest

from p2pkv.index.chain import Chain
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.index.prompt_walk import PromptWalk
from p2pkv.wire.limits import KEYS_MAX
from tests.unit.engine_shapes import BASE, SHAPES, blocks_of, hashes_of, hit_tokens, record


def listed(walk, layout, hashes):
    stripes = (stripe for prompt in walk.prompts(layout.namespace, hashes) for stripe in prompt.stripes(1))
    return [[(part.namespace, block) for part in stripe for block in part.hashes] for stripe in stripes]


@pytest.mark.parametrize("shape", SHAPES)
def test_every_stripe_extends_the_hit_whichever_sibling_is_given(shape):
    layouts = SHAPES[shape]
    order = PromptOrder()
    for tokens in 200, 500, 960:
        record(order, layouts, "a", tokens)
    for layout in layouts:
        moved = []
        for stripe in listed(PromptWalk(order, lambda: layouts), layout, hashes_of(layout, "a", 960)[-1:]):
            moved += stripe
            tokens = hit_tokens(layouts, "a", 960, set(moved))
            assert sorted(moved) == sorted(blocks_of(layouts, "a", tokens))
        assert tokens == 960


@pytest.mark.parametrize("shape", SHAPES)
def test_each_block_is_yielded_once_even_if_its_order_is_unknown(shape):
    layouts = SHAPES[shape]
    order = PromptOrder()
    record(order, layouts, "a", 1000)
    record(order, layouts, "b", 500)
    walk = PromptWalk(order, lambda: layouts)
    moved = []
    for layout in reversed(layouts):
        given = [block for name in "abc" for block in hashes_of(layout, name, 1000)]
        random.Random(1).shuffle(given)
        for page in given[:5], given:
            moved += [block for stripe in listed(walk, layout, page) for block in stripe]
    assert sorted(moved) == sorted(block for name in "abc" for block in blocks_of(layouts, name, 1000))


@pytest.mark.parametrize("field", ["tenant", "model", "revision", "lora", "cache_salt", "engine"])
def test_other_tenants_and_models_are_no_siblings(field):
    own, other = SHAPES["ranks"][:2]
    layouts = [own, other.replace(**{field: "other"})]
    order = PromptOrder()
    record(order, layouts, "a", 64)
    [prompt] = PromptWalk(order, lambda: layouts).prompts(own.namespace, hashes_of(own, "a", 64))
    assert [part.namespace for part in prompt.parts()] == [own.namespace]


def test_rank_that_only_stores_follows_the_rank_that_looks_up():
    layouts = SHAPES["ranks"]
    hashes = hashes_of(BASE, "a", 320)
    order = PromptOrder()
    record(order, layouts[:1], "a", 320)
    order.record_store(Chain.of(layouts[1].namespace, hashes[15:]), [])
    [prompt] = PromptWalk(order, lambda: layouts).prompts(layouts[1].namespace, hashes[-1:])
    assert prompt.parts() == [(layout.namespace, hashes) for layout in layouts]
    assert len(list(prompt.stripes(1000, bytes_max=8 * BASE.block_bytes))) == 10


def test_long_chat_is_one_prompt_in_either_direction():
    order = PromptOrder()
    hashes = hashes_of(BASE, "a", 32 * KEYS_MAX)
    for end in 10, KEYS_MAX, None:
        order.record(Chain.of(BASE.namespace, hashes[:end]))
    for given in hashes, hashes[::-1], hashes[-1:]:
        [prompt] = PromptWalk(order, list).prompts(BASE.namespace, given)
        assert prompt.chain.hashes == hashes
