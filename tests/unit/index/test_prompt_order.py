"""Tests the record of which block precedes which."""

import weakref

from p2pkv.index.chain import Chain
from p2pkv.index.prompt_order import RANGES_MAX, PromptOrder


def chain(*blocks: int) -> Chain:
    return Chain.of(7, [block.to_bytes(8, "little") for block in blocks])


def test_part_is_completed_along_its_own_branch() -> None:
    order = PromptOrder()
    for prompt in chain(1, 2, 3), chain(1, 2, 4, 5), chain(1, 2, 3, 6):
        order.record(prompt)
    assert order.complete(chain(5, 9)).keys == chain(1, 2, 4, 5, 9).keys
    assert order.complete(chain(8, 9)).keys == chain(8, 9).keys


def test_lookup_corrects_a_position_and_a_store_does_not() -> None:
    order = PromptOrder()
    order.extend(chain(3, 4))
    order.record(chain(1, 2, 3, 4))
    order.extend(mixed := chain(9, 3, 4))
    assert order.complete(chain(4)).keys == chain(1, 2, 3, 4).keys and not order.agrees(mixed, 2)


def test_forgotten_start_shows_in_the_position() -> None:
    order = PromptOrder(recent_blocks=8)
    order.record(chain(*range(8)))
    order.extend(chain(*range(16)))
    assert order.complete(chain(12)).first == 8


def test_prompt_that_grows_by_single_blocks_keeps_few_ranges() -> None:
    order = PromptOrder()
    for block in range(300):
        order.extend(prompt := order.complete(chain(block, block + 1)))
    assert prompt.keys == chain(*range(301)).keys
    assert len(list(order.ranges_to(prompt.unpacked[-1]))) <= RANGES_MAX + 1


def test_cycle_of_keys_ends_the_search() -> None:
    order = PromptOrder()
    order.record(chain(1))
    order.record(chain(1, 2, 1))
    assert len(order.complete(chain(1))) == 2


def test_stored_batches_keep_few_ranges_and_their_own_branch() -> None:
    order = PromptOrder()
    batches = [order.record_store(chain(block + 1), chain(block).hashes) for block in range(300)]
    assert len(list(order.ranges_to(chain(300).unpacked[0]))) <= 2 * RANGES_MAX
    assert order.record_store(chain(999), chain(2).hashes).whole().keys == chain(0, 1, 2, 999).keys
    assert [batches[at].whole().keys for at in (4, 299)] == [chain(*range(end)).keys for end in (6, 301)]


def test_continued_store_learns_of_an_earlier_beginning() -> None:
    order = PromptOrder()
    order.record_store(chain(3, 4), [])
    order.record(chain(1, 2, 3, 4))
    assert order.record_store(chain(5), chain(4).hashes).whole().keys == chain(1, 2, 3, 4, 5).keys
    order.record_store(chain(13), [])
    assert order.record_store(chain(14), chain(12, 13).hashes).whole().keys == chain(12, 13, 14).keys


def test_stored_prompts_are_forgotten() -> None:
    order = PromptOrder(recent_blocks=8)
    first = weakref.ref(order.record_store(chain(*range(5)), []).prompt)
    assert first() is not None
    order.record_store(chain(*range(5, 10)), [])
    assert first() is None
