"""Eviction from lower tiers and renewal under pressure, judged by the prefixes that hit."""

import threading

import pytest

from p2pkv.agent.placement.reuse_history import ReuseHistory
from p2pkv.agent.tiers.tier_order import Returns, TierOrder
from p2pkv.index.chain import Chain
from p2pkv.index.prefix import PrefixIndex
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.store.shared import renewal
from tests.cluster.agents import eventually
from tests.unit.engine_shapes import BASE, SHAPES, blocks_of, hashes_of, hit_tokens, record

TOKENS = 3840


async def use_ends(layouts, touch, **options):
    prompts = PromptOrder()
    order = TierOrder(prompts, touch, 600.0, lambda: layouts, **options)
    for prompt in "cold", "warm", "hot":
        record(prompts, layouts, prompt, TOKENS)
        for layout in layouts:
            order.on_used(layout.namespace, hashes_of(layout, prompt, TOKENS)[-4:])
    await order.stop()


@pytest.mark.parametrize("shape", SHAPES)
async def test_tier_evicts_the_ends_of_all_ranks_and_groups_together(shape):
    layouts = SHAPES[shape]
    touched = []
    await use_ends(layouts, lambda namespace, keys: touched.extend((namespace, key) for key in reversed(keys)))
    kept = set(touched[len(touched) // 2 :])
    assert hit_tokens(layouts, "hot", TOKENS, kept) == TOKENS
    assert hit_tokens(layouts, "warm", TOKENS, kept) >= 0.4 * TOKENS


@pytest.mark.parametrize("shape", ["ranks", "groups", "hybrid"])
async def test_full_renewal_queue_gives_up_whole_prompts_or_their_ends(shape, monkeypatch):
    layouts = SHAPES[shape]
    prompt_blocks = len(blocks_of(layouts, "any", TOKENS))
    monkeypatch.setattr(renewal, "QUEUED_MAX", prompt_blocks * 3 // 2)
    released = threading.Event()
    renewed = set()
    renewals = renewal.Renewals(lambda *block: released.wait(60) and renewed.add(block), fresh_s=600.0)
    await use_ends(layouts, renewals.add, beginnings_first=True)
    released.set()
    eventually(lambda: not renewals.busy)
    assert hit_tokens(layouts, "hot", TOKENS, renewed) == TOKENS
    assert hit_tokens(layouts, "warm", TOKENS, renewed) >= 0.4 * TOKENS
    assert renewals.dropped_blocks == 3 * prompt_blocks - len(renewed) >= prompt_blocks


def test_failed_renewal_is_counted_and_repeated_on_the_next_use_only(monkeypatch, caplog):
    monkeypatch.setattr(renewal, "RETRY_S", 0.0)
    attempts = []

    def renew(namespace, key):
        attempts.append(key)
        if len(attempts) <= renewal.ATTEMPTS_MAX:
            raise OSError("slow down")

    renewals = renewal.Renewals(renew, fresh_s=600.0)
    for _ in range(3):
        renewals.add(BASE.namespace, hashes_of(BASE, "a", 16))
        eventually(lambda: not renewals.busy)
    assert len(attempts) == renewal.ATTEMPTS_MAX + 1
    assert renewals.dropped_blocks == 1 and "slow down" in caplog.text


@pytest.mark.parametrize("shape", SHAPES)
async def test_a_return_in_one_sibling_marks_that_prefix_in_all(shape):
    layouts = SHAPES[shape]
    history = ReuseHistory(PrefixIndex(max_nodes=1))
    history.mark(Chain.of(layouts[-1].namespace, hashes_of(layouts[-1], "hot", TOKENS // 2)[-1:]))
    marked = set()
    returns = Returns(history.marked, lambda namespace, keys: marked.update((namespace, key) for key in keys))
    await use_ends(layouts, lambda namespace, keys: None, returns=returns)
    assert marked == set(blocks_of(layouts, "hot", TOKENS // 2))
