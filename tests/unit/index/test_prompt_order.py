"""Tests the record of which block precedes which."""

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
    order = PromptOrder(generation_blocks=8)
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
