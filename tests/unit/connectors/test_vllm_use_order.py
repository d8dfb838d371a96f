"""The order in which another shard lists its pages for a stop."""

from __future__ import annotations

from p2pkv.connectors.vllm.paged.use_order import IN_USE, UseOrder


def use(order: UseOrder, pages: list[int], step: int, first_block: int = 0) -> None:
    order.record((page, step, 16 * end) for end, page in enumerate(pages, first_block + 1))


def saved(order: UseOrder) -> list[int]:
    return order.pages()[::-1]


def test_reuse_of_a_duplicate_page_leaves_the_prompt_in_order() -> None:
    order = UseOrder()
    use(order, [0, 1], step=1)
    use(order, [10, 11], step=2)
    use(order, [20, 21, 22, 23], step=3)  # begins with the same two blocks
    use(order, [11, 10], IN_USE)
    assert saved(order) == [11, 10, 20, 21, 22, 23, 0, 1]


def test_long_answer_follows_its_prompt_which_precedes_a_later_short_request() -> None:
    order = UseOrder()
    use(order, [20, 21], IN_USE)
    use(order, [0, 1], step=5)
    use(order, [22], IN_USE, first_block=2)
    assert saved(order) == [20, 21, 22, 0, 1]
    use(order, [20, 21, 22], step=9)
    assert saved(order) == [20, 21, 22, 0, 1]
    use(order, [0, 1], IN_USE)
    assert saved(order) == [0, 1, 20, 21, 22]
